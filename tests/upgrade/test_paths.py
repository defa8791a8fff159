"""Decorated effects beside clients and sidecars of release 0.3.0, which know nothing of recorded paths."""

from __future__ import annotations

import json
from contextlib import AsyncExitStack
from pathlib import Path

import grpc.aio
import pytest
import tenure
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from chaos.sim import releases
from scripts.relays import relay_environment
from tests.services.work import BY
from tests.support.sidecars import start_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, cluster
from tests.upgrade.fleet import BLOCKER, JOB, RESULTS, Fleet, Worker, fleet_of
from tests.upgrade.test_finish import FINISH, command, exchange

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


async def test_a_decorated_effect_needs_the_finished_upgrade(tmp_path: Path) -> None:
    """The worker stays connected throughout, behind a relay, so it must learn of the new level from a push."""
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        nodes.with_relays = True
        await nodes.start("n1", releases.get("0.3.0"))

        async def has_level_3() -> bool:
            return (await nodes.status("n1")).feature_level.level == 3

        await eventually(has_level_3, STOP_S)
        await exchange(nodes, "n1")
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        relay = await start_relay("r1", nodes.folder, environment)
        stack.push_async_callback(relay.kill)
        client = await stack.enter_async_context(tenure.connect(nodes.address("n1")))
        fleet = Fleet(nodes, relay.address, client, stack)
        worker = await fleet.worker(NOW)
        await fleet.client.apply_job(JOB, owner="tests", runbook_url="https://runbooks.test/job", attempts_max=1)
        await fleet.client.trigger_job(JOB)
        await worker.report()
        assert (await worker.do("effect plain"))["calls"] == 0
        worker.send("return")
        assert "upgrade" in (await fleet.outcome("failed")).error

        key = json.loads((await command(nodes, "explain", JOB, "--json"))[1])["occurrences"][0]["idempotency_key"]
        status, output = await command(nodes, "job", "retry", JOB, "--from-step", f"{key}-step", "--dry-run")
        assert status == 1 and "the upgrade is not finished" in output, output

        await fleet.apply(JOB)
        for arguments in (FINISH, ("job", "retry", JOB, "--reason", "the upgrade is finished")):
            status, output = await command(nodes, *arguments)
            assert status == 0, output
        assert (await worker.report())["attempt"] == 2
        assert await worker.do("effect plain") == PERFORMED
        await idle_old_worker(fleet)
        assert (await worker.do("fail"))["attempt"] == 3
        assert await worker.do("effect plain") == REPLAYED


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
