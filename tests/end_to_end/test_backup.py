"""A cluster is saved while it works, and a new one is made of the backup: with real processes, and both alive."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
from pathlib import Path

import pytest
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, job_pb2, job_pb2_grpc, lease_pb2

from sidecar.dev.ports import free_ports
from tests.end_to_end.operating import DEADLINE_S, PATIENT, command, connect, new_token
from tests.services.work import definition
from tests.support.sidecars import Process, all_ready, one, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


class Ledger:
    """Refuses a token that is lower than one it has seen, as whatever agents write to must."""

    def __init__(self) -> None:
        self.highest = 0

    def write(self, token: int) -> bool:
        accepted = token >= self.highest
        self.highest = max(self.highest, token)
        return accepted


async def begin_run(process: Process, client: tenure.Client, job: str) -> None:
    """Start a run of a new job, and never report it."""
    async with process.channel() as channel:
        stub = job_pb2_grpc.JobServiceStub(channel)
        applied = job_pb2.ApplyJobsRequest(jobs=[definition(job)], actor="ann", reason="new")
        await stub.ApplyJobs(applied, timeout=DEADLINE_S)
        triggered = job_pb2.TriggerJobRequest(tenant="default", name=job, actor="ann", reason="now")
        await stub.TriggerJob(triggered, timeout=DEADLINE_S)
        claim = job_pb2.ClaimRunRequest(tenant="default", session_id=client.session_id, jobs=[job])
        assert (await stub.ClaimRun(claim, timeout=DEADLINE_S)).HasField("run")


async def test_restored_cluster_tokens_fence_out_old_cluster(tmp_path: Path) -> None:
    (tmp_path / "old").mkdir()
    (tmp_path / "new").mkdir()
    old = three(tmp_path / "old", **PATIENT)
    new = three(tmp_path / "new", cluster_id="c2", bootstrap="false", **PATIENT)
    clients = contextlib.AsyncExitStack()
    try:
        for process in old.values():
            process.start()
        await all_ready(list(old.values()))
        holder = await clients.enter_async_context(connect(old["n1"]))
        ledger = Ledger()
        await begin_run(old["n1"], holder, "bill")
        accepted: list[bool] = []

        async def write() -> None:
            """On and on: nobody tells the old cluster that it is over."""
            while True:
                accepted.append(ledger.write(await new_token(holder)))

        writing = asyncio.create_task(write())
        await eventually(lambda: accepted)
        saved = tmp_path / "backup"
        await command("backup", "save", saved, address=f"unix:{old['n2'].socket}")
        assert saved.stat().st_mode & 0o777 == 0o600
        at_save = json.loads(await command("backup", "verify", saved, "--json"))
        assert [at_save[name] for name in ("cluster_id", "jobs", "runs", "tenants")] == ["c1", 1, 1, ["default"]]
        for process in new.values():
            await command("backup", "restore", saved, **process.settings)
            process.start()
        await all_ready(list(new.values()))
        assert all(accepted)
        successor = await clients.enter_async_context(connect(new["n3"]))
        token = await new_token(successor)
        assert at_save["last_token"] < ledger.highest < token < 2**53
        assert ledger.write(token)
        before = len(accepted)
        await eventually(lambda: len(accepted) > before + 20 or writing.done(), DEADLINE_S)
        assert not any(accepted[before:])
        writing.cancel()
        await asyncio.wait([writing])
        assert ledger.write(await new_token(successor))
        address = f"unix:{new['n1'].socket}"
        assert "restored from a backup of" in await command("switch", "ls", address=address)
        assert "tenure job resolve default/bill" in await command("job", "held", address=address)
        again = await command("backup", "restore", saved, status=1, **(new["n1"].settings | {"cluster_id": "c3"}))
        assert "in use by another process" in again
    finally:
        await clients.aclose()
        for process in (*old.values(), *new.values()):
            process.kill()


async def test_surviving_minority_can_seed_new_cluster(tmp_path: Path) -> None:
    old = three(tmp_path, **PATIENT)
    again = one(tmp_path, cluster_id="c2", node_id="n4")
    again.settings |= {"data_dir": tmp_path / "n4", "peers": f"n4=127.0.0.1:{free_ports(1)[0]}"}
    try:
        for process in old.values():
            process.start()
        await all_ready(list(old.values()))
        async with connect(old["n1"]) as client:
            await begin_run(old["n1"], client, "bill")
            old["n2"].kill()
            old["n3"].kill()
            address = f"unix:{old['n1'].socket}"
            saved = tmp_path / "rest"
            await command("backup", "save", saved, status=4, address=address)
            assert not any(name.startswith("rest") for name in os.listdir(tmp_path))
            await command("backup", "save", saved, "--local", address=address)
            old["n1"].kill()
        await command("backup", "restore", saved, **again.settings)
        again.start()
        await again.ready()
        assert "tenure job resolve default/bill" in await command("job", "held", address=f"unix:{again.socket}")
    finally:
        for process in (*old.values(), again):
            process.kill()


@pytest.mark.parametrize("size", [1, 3])
async def test_local_backup_right_after_a_crash_has_the_committed_log(size: int, tmp_path: Path) -> None:
    nodes = [one(tmp_path)] if size == 1 else list(three(tmp_path, **PATIENT).values())
    survivor = nodes[0]
    batches, batch_size = 95, 100  # This log takes much longer to apply than a call takes to arrive.
    try:
        for process in nodes:
            process.start()
        await all_ready(nodes)
        async with survivor.channel() as channel:
            for batch in range(batches):
                jobs = [definition(f"j{batch}-{number}") for number in range(batch_size)]
                applied = job_pb2.ApplyJobsRequest(jobs=jobs, actor="ann", reason="new")
                await job_pb2_grpc.JobServiceStub(channel).ApplyJobs(applied, timeout=DEADLINE_S)
        for process in nodes:
            process.kill()
        survivor.start()
        await survivor.listening()
        async with survivor.channel() as channel:
            request = cluster_pb2.SaveBackupRequest(consistency=lease_pb2.CONSISTENCY_LOCAL)
            call = cluster_pb2_grpc.ClusterServiceStub(channel).SaveBackup(request, timeout=DEADLINE_S)
            (tmp_path / "rest").write_bytes(b"".join([part.data async for part in call]))
        saved = json.loads(await command("backup", "verify", tmp_path / "rest", "--json"))["jobs"]
        # One of three nodes may not have stored that the last write is committed.
        assert saved >= (batches if size == 1 else batches - 1) * batch_size
    finally:
        for process in nodes:
            process.kill()
