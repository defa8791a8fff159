"""A release's features apply only when a person finishes the upgrade, or a day later. From then on an older node
stops and harms nothing, and nodes repair each other's state."""

from __future__ import annotations

import asyncio
import os
import sys
from pathlib import Path

import grpc.aio
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from scripts import releases
from scripts.releases import Release, level_of
from sidecar.core.kernel.levels import LEVEL, RELEASES
from tests.cli.agent import agent
from tests.support.waiting import eventually
from tests.upgrade.cluster import CALL_S, NOW, STOP_S, Cluster, cluster, results

pytestmark = pytest.mark.process

DAMAGED = str(Path(__file__).with_name("damaged.py"))
FINISH = ("cluster", "upgrade", "--finish", "--reason", "all is well")


async def test_an_upgrade_is_finished_when_no_node_is_behind(tmp_path: Path) -> None:
    old = releases.get(releases.LATEST)
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        await asyncio.wait_for(nodes.sidecars["n1"].until_ready(level_of(old.name)), STOP_S)
        status, said = await command(nodes, "cluster", "upgrade")
        assert status == 0 and f"of release {old.name}" in said, said
        await exchange(nodes, "n1")
        await exchange(nodes, "n2")
        status, said = await command(nodes, *FINISH)
        assert status == 1 and f"n3 ({old.name}, level" in said, said
        assert await stopped_workers(nodes, "before", 2) == [True] * 2
        await nodes.agree()

        await exchange(nodes, "n3")
        assert (await nodes.status("n1")).way_back.startswith(f"nodes can be rolled back to release {old.name} until ")
        status, said = await command(nodes, *FINISH)
        assert status == 0 and f"every node needs release {RELEASES[LEVEL]} or later" in said, said
        assert await stopped_workers(nodes, "after", 4) == [True] * 4
        await nodes.agree()
        assert {(await nodes.status(node)).feature_level.level for node in nodes.nodes} == {LEVEL}
        status, said = await command(nodes, *FINISH)
        assert status == 0, said
        assert (await nodes.status("n1")).way_back == f"nodes can run release {RELEASES[LEVEL]} or a later one"

        await nodes.stop("n3")
        await check_old_release_exits(nodes, "n3")
        await damaged_and_repaired(nodes, "n3", tmp_path / "damage")  # on the same data folder


async def test_old_release_exits_without_harming_the_data(tmp_path: Path) -> None:
    """A single node has no peer that could repair it."""
    old = releases.get(releases.LATEST)
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start("n1", old)
        await asyncio.wait_for(nodes.sidecars["n1"].until_ready(level_of(old.name)), STOP_S)
        await store(nodes, "before")
        await exchange(nodes, "n1")
        status, said = await command(nodes, *FINISH)
        assert status == 0, said
        await store(nodes, "after")

        await nodes.sidecars["n1"].kill()
        await check_old_release_exits(nodes, "n1")
        await nodes.start("n1", NOW)
        assert (await nodes.status("n1")).feature_level.level == LEVEL
        assert await results(nodes.address("n1"), ["before", "after"]) == {"before": "before", "after": "after"}


async def store(nodes: Cluster, key: str) -> None:
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S) as client:
        attempt = await client.begin(key)
        assert isinstance(attempt, tenure.Attempt)
        await attempt.complete(key.encode())


async def check_old_release_exits(nodes: Cluster, node: str) -> None:
    late = await nodes.launch(node, releases.get(releases.LATEST))
    await eventually(lambda: not late.running, STOP_S, "the older node stops")
    assert late.exit_status not in (0, None), late.log_tail(20)
    assert f"release {RELEASES[LEVEL]}" in late.log_tail(1), late.log_tail(20)


async def damaged_and_repaired(nodes: Cluster, node: str, sign: Path) -> None:
    """Start a node, damage its state, and wait until it has got the others'."""
    await nodes.start(node, NOW, (sys.executable, DAMAGED, str(sign)))
    await nodes.agree()
    await asyncio.to_thread(sign.touch)
    # Nodes that have nothing to decide compare nothing.
    async with tenure.connect(nodes.address("n1"), ttl_ms=1_000):
        for said in ("the state of this node differs", "matches the majority's again"):
            await eventually(lambda: said in nodes.sidecars[node].log_tail(1_000), STOP_S, said)  # noqa: B023
    await nodes.agree()


async def command(nodes: Cluster, *arguments: str, release: Release = NOW) -> tuple[int, str]:
    """Run a release's command line against n1, and return its exit status and output."""
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", *arguments, "--address", nodes.address("n1"),
        env=os.environ | release.environment | {"COLUMNS": "200"},
        stdout=asyncio.subprocess.PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    said, _ = await asyncio.wait_for(process.communicate(), STOP_S)
    return process.returncode or 0, said.decode()


async def exchange(nodes: Cluster, node: str) -> None:
    await nodes.stop(node)
    await nodes.start(node, NOW)


async def stopped_workers(nodes: Cluster, job: str, count: int) -> list[bool]:
    """Stop ``count`` workers during a run of a job with two attempts. Return for each whether the run is retried."""
    address = nodes.address("n1")
    async with tenure.connect(address) as client, agent(address) as worker:
        await client.apply_job(
            job,
            owner="tests",
            runbook_url="https://runbooks.test/job",
            attempts_max=2,
            retry_initial=0.1,
            retry_max=0.1,
        )
        await client.trigger_job(job)
        retried = []
        async with grpc.aio.insecure_channel(address) as channel:
            for _ in range(count):
                run = await worker.claim(job)
                request = job_pb2.FailRunRequest(
                    tenant=worker.tenant, session_id=worker.session, run_id=run.run_id, token=run.token,
                    error="stopped", retryable=True, worker_stopped=True,
                )  # fmt: skip
                retried.append((await job_pb2_grpc.JobServiceStub(channel).FailRun(request, timeout=CALL_S)).retrying)
        return retried
