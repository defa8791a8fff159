"""Keys and waits on real nodes that fail, with a handler that counts. test_contract.py has the cases without faults."""

from __future__ import annotations

import asyncio
import sys
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, dedup_pb2, dedup_pb2_grpc

from tests.client.sidecar_helpers import MANUAL, options, working
from tests.support import sidecars

pytestmark = pytest.mark.process

PATIENT = {"timeout": 60, "connect_timeout": 60}


async def test_keys_and_waits_survive_loss_of_every_node(folder: Path) -> None:
    nodes = list(sidecars.three(folder).values())
    runs = Counter[int]()
    async with AsyncExitStack() as stack:
        for node in nodes:
            node.start()
            stack.callback(node.kill)
        await sidecars.all_ready(nodes)
        worker = await stack.enter_async_context(tenure.connect([node.address for node in nodes], **PATIENT))
        worker.job("order")(lambda run: runs.update([run.json()]) or run.json())
        await worker.apply_job("order", **MANUAL)
        webs = [await stack.enter_async_context(tenure.connect(n.address, session=False, **PATIENT)) for n in nodes]

        async def trigger_everywhere() -> list[tenure.OccurrenceInfo]:
            calls = (web.trigger_job("order", key=f"o{n}", payload=n) for n in range(5) for web in webs)
            return await asyncio.gather(*calls)

        first = await trigger_everywhere()
        assert len({each.ref for each in first}) == sum(not each.repeated for each in first) == 5
        waits = asyncio.gather(*(web.wait_for_result("order", key="o4", timeout=None) for web in webs))
        await trigger_everywhere()  # the waits have reached their nodes by the time that this returns
        for node in nodes:
            node.kill()
        for node in nodes:
            node.start()
        await sidecars.all_ready(nodes)
        assert [(each.ref, each.repeated) for each in await trigger_everywhere()] == [(one.ref, True) for one in first]
        async with working(worker):
            assert await asyncio.wait_for(waits, 60) == [4, 4, 4]
            # The triggers were concurrent, so the awaited occurrence need not be the last in the queue.
            await asyncio.wait_for(asyncio.gather(*map(worker.wait_for_result, first)), 60)
    assert runs == dict.fromkeys(range(5), 1)


async def test_busy_job_loses_no_awaited_result(client: tenure.Client) -> None:
    @client.job("busy")
    async def handler(run: tenure.Run) -> int:
        return run.json()

    await client.apply_job("busy", **options(history_count=1, overlap_policy="allow", concurrent_max=100))
    async with working(client, slots=100):
        triggered = await asyncio.gather(*(client.trigger_job("busy", payload=n) for n in range(200)))
        assert await asyncio.gather(*map(client.wait_for_result, triggered)) == list(range(200))
    assert len(await client.occurrences("busy")) == 1


async def restart_from_snapshot(sidecar: sidecars.Process) -> None:
    """Make the node lose its cache of the occurrences that have just left the history."""
    async with sidecar.channel() as channel:
        await cluster_pb2_grpc.ClusterServiceStub(channel).TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=60)
    sidecar.terminate()
    assert await sidecar.ended() == 0
    sidecar.start()


async def test_forgotten_occurrence_is_not_started_again(sidecar: sidecars.Process) -> None:
    runs: list[str] = []
    await sidecar.ready()
    async with tenure.connect(sidecar.address, **PATIENT) as client:
        client.job("brief")(lambda run: runs.append(run.run_id))
        await client.apply_job("brief", **options(history_count=1))
        async with working(client):
            for key in ("ann@example.org", "bob@example.org"):
                await client.wait_for_result(await client.trigger_job("brief", key=key))
    async with tenure.connect(sidecar.address, session=False, **PATIENT) as web:
        waiting = asyncio.create_task(web.wait_for_result(await web.trigger_job("brief", key="unserved")))
        async with sidecar.channel() as channel:
            request = dedup_pb2.ListRecordsRequest(tenant="default", prefix="trigger/brief/")
            records = (await dedup_pb2_grpc.DedupServiceStub(channel).ListRecords(request, timeout=60)).records
            assert len(records) == 3 and "example.org" not in str(records), "viewers can list records"
        await restart_from_snapshot(sidecar)
        repeat = await web.trigger_job("brief", key="ann@example.org")
        assert (repeat.state, repeat.reason) == ("forgotten", "succeeded") and repeat.ended_wall_ms
        with pytest.raises(tenure.ResultNotKept, match=r"ended at .*: succeeded.*no longer kept"):
            await web.wait_for_result("brief", key="ann@example.org")
        await web.delete_job("brief")
        with pytest.raises(tenure.OccurrenceCancelled):
            await waiting
    command = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "sidecar", "job", "trigger", "brief", "--key", "ann@example.org", "--reason", "x",
        "--wait", "--address", sidecar.address, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    output, _ = await command.communicate()
    assert b"nothing new was started" in output and b"no longer kept" in output and command.returncode == 3
    assert len(runs) == 2


@pytest.mark.parametrize("repeats", [120, 2_000])
async def test_evicted_failure_is_still_a_failure(folder: Path, repeats: int) -> None:
    def refuse(run: tenure.Run) -> None:
        raise tenure.Permanent("余额不足" * repeats + f"?api_key={'q' * 400} no such customer")

    sidecar = sidecars.one(folder, limits_occurrences_max=1, feature_level_max=10)
    sidecar.start()
    async with AsyncExitStack() as stack:
        stack.callback(sidecar.kill)
        await sidecar.ready()
        async with tenure.connect(sidecar.address, **PATIENT) as client:
            client.job("ticket")(refuse)
            await client.apply_job("ticket", **options())
            async with working(client):
                for key in ("first", "second"):
                    with pytest.raises(tenure.OccurrenceFailed, match=r"余额不足[^q]*no such customer"):
                        await client.wait_for_result(await client.trigger_job("ticket", key=key))
            await restart_from_snapshot(sidecar)
            repeat = await client.trigger_job("ticket", key="first")
            assert (repeat.state, repeat.reason) == ("forgotten", "failed (the error is not retryable)")
            with pytest.raises(tenure.OccurrenceFailed, match="left the history"):
                await client.wait_for_result(repeat)


async def test_results_beyond_the_limit_are_kept(folder: Path) -> None:
    sidecar = sidecars.one(folder, limits_job_bytes_max=500_000)
    sidecar.start()
    async with AsyncExitStack() as stack:
        stack.callback(sidecar.kill)
        await sidecar.ready()
        client = await stack.enter_async_context(tenure.connect(sidecar.address, **PATIENT))
        client.job("big")(lambda run: "x" * run.json())
        await client.apply_job("big", **options())
        async with working(client):
            sizes = {"a": 200_000, "b": 200_000, "c": 200_000, "d": 600_000}
            for key, size in sizes.items():
                await client.wait_for_result(await client.trigger_job("big", key=key, payload=size))
            for key, size in sizes.items():
                assert await client.wait_for_result("big", key=key) == "x" * size
