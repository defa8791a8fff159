"""Today's client continues an older client's occurrence, and no effect or step happens twice."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path

import grpc.aio
import pytest
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from scripts import releases
from tests.services.work import BY
from tests.upgrade.cluster import NOW, STOP_S, cluster
from tests.upgrade.fleet import JOB, RESULTS, fleet_of, start, start_worker
from tests.upgrade.test_replay import trigger_all

pytestmark = pytest.mark.process


async def test_current_client_keeps_idempotency_key_from_release_0_1(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.1.0"))
        await fleet.trigger()
        first = await old.report()
        new = await fleet.worker(NOW)
        await old.kill()
        assert await new.report() == first | {"attempt": 2}


@pytest.mark.parametrize("release", ["0.2.0", "0.9.0"])
async def test_decorator_replays_keyed_run_once_effect(release: str, tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        one = await fleet.worker(releases.get(release))
        await fleet.trigger()
        first = await one.report()
        two = await fleet.worker(NOW)
        for name, result in RESULTS.items():
            assert await one.do(f"keyed_once {name}") == {"result": result, "calls": 1}
        await one.kill()
        assert await two.report() == first | {"attempt": 2}
        for name, result in RESULTS.items():
            assert await two.do(f"keyed {name}") == {"result": result, "calls": 0}
        two.send("return")
        await fleet.outcome("succeeded")


async def test_decorator_does_not_repeat_run_once_effect(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.3.0"))
        await fleet.trigger()
        await old.report()
        assert await old.do("once plain") == {"result": RESULTS["plain"], "calls": 1}
        await old.kill()
        new = await fleet.worker(NOW)
        assert (await new.report())["attempt"] == 2
        assert await new.do("effect plain") == {"error": "RecordUnknown", "calls": 0}
        new.send("return")
        assert (await fleet.outcome("unknown")).reason == "effect_in_doubt"

        async with grpc.aio.insecure_channel(fleet.address) as channel:
            stub = dedup_pb2_grpc.DedupServiceStub(channel)
            listing = dedup_pb2.ListRecordsRequest(tenant="default", state=dedup_pb2.RECORD_STATE_UNKNOWN)
            (held,) = (await stub.ListRecords(listing, timeout=STOP_S)).records
            same_work = dedup_pb2.ResolveRecordRequest(
                tenant="default", key=held.key, attempt=1, resolution=dedup_pb2.RESOLUTION_COMPLETED, **BY
            )
            await stub.ResolveRecord(same_work, timeout=STOP_S)
        assert (await new.report())["attempt"] == 3
        assert await new.do("effect plain") == {"result": RESULTS["plain"], "calls": 0}
        new.send("return")
        await fleet.outcome("succeeded")


async def test_steps_stored_on_release_0_2_survive_the_upgrade(tmp_path: Path) -> None:
    """That sidecar has no step store, so a client of 0.9.0 stores steps as records."""
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        await start(nodes, releases.get("0.2.0"))
        await trigger_all(nodes, (JOB,))
        for client, calls in ((releases.get("0.9.0"), 1), (NOW, 0)):
            worker = await start_worker(stack, nodes.address("n1"), client)
            await worker.report()
            for name, result in RESULTS.items():
                assert await worker.do(f"step {name}") == {"result": result, "calls": calls}
            await worker.kill()
            if calls:
                await nodes.stop("n1")
                await start(nodes, NOW)
