"""Decorated effects beside clients of release 0.3.0, which know nothing of recorded paths."""

from __future__ import annotations

from pathlib import Path

import grpc.aio
import pytest
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from chaos.sim import releases
from tests.services.work import BY
from tests.upgrade.cluster import NOW, STOP_S
from tests.upgrade.fleet import BLOCKER, JOB, RESULTS, Fleet, Worker, fleet_of

pytestmark = pytest.mark.process

PERFORMED, REPLAYED = ({"result": RESULTS["plain"], "calls": calls} for calls in (1, 0))


async def idle_old_worker(fleet: Fleet) -> Worker:
    """Start a worker of release 0.3.0 while all others are busy, and return it once it has served a run."""
    old = await fleet.worker(releases.get("0.3.0"))
    await fleet.trigger(BLOCKER)
    assert (await old.report())["job"] == BLOCKER
    old.send("return")
    return old


async def test_only_current_client_continues_after_decorated_effect(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        first = await fleet.worker(NOW)
        await fleet.trigger()
        await first.report()
        assert await first.do("effect plain") == PERFORMED
        await idle_old_worker(fleet)
        await fleet.apply(JOB, starting_deadline=1)
        await first.kill()
        held = await fleet.outcome("unknown")
        assert (held.reason, held.attempt) == ("key_format", 1)

        await fleet.apply(JOB)
        await fleet.client.retry_job(held)
        second = await fleet.worker(NOW)
        assert (await second.report())["attempt"] == 2
        assert await second.do("effect plain") == REPLAYED


async def test_decorator_does_not_repeat_run_once_effect(tmp_path: Path) -> None:
    async with fleet_of(NOW, tmp_path) as fleet:
        old = await fleet.worker(releases.get("0.3.0"))
        await fleet.trigger()
        await old.report()
        assert await old.do("once plain") == PERFORMED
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
        assert await new.do("effect plain") == REPLAYED
        new.send("return")
        await fleet.outcome("succeeded")
