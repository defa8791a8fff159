"""Keys, follow-ups and long deferrals on three nodes, with days between the calls and a restart in the middle."""

import asyncio
from collections import Counter
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta

import pytest
import tenure

from tests.end_to_end.operating import DEADLINE_S, PATIENT, TTL_MS, command
from tests.support import clock_jumps
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

OWN = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}


@asynccontextmanager
async def serving(cluster, tenant="default", **handlers):
    address = cluster.nodes[0].address
    agent = tenure.Agent("shop", address=address, tenant=tenant, ttl_ms=TTL_MS, timeout=DEADLINE_S)
    for name, handler in handlers.items():
        agent.job(name)(handler)
    async with agent.lifespan():
        yield agent


async def test_other_tenants_results_shorten_no_key(tmp_path):
    received = Counter()

    async def charge(order: str) -> str:
        received["charge", order] += 1
        return "receipt"

    async def export(number: int) -> bytes:
        received["export", number] += 1
        return bytes(100_000)

    async def invoice(run):
        received["invoice", run.payload] += 1

    async def pay(agent):
        assert await agent.idempotent(key=str)(charge)("17") == "receipt"
        return await agent.trigger_job("invoice", key="order-17", payload="17")

    async with clock_jumps.running(
        tmp_path, **PATIENT, tenants="default,other", limits_record_bytes_max=2_000_000
    ) as cluster:
        async with serving(cluster, "other") as other:
            with pytest.raises(tenure.LimitReached, match="eighth"):
                for number in range(30):
                    await other.idempotent(key=str)(export)(number)
        async with serving(cluster, invoice=invoice) as agent:
            await agent.apply_job("invoice", **OWN, history_count=1)
            await agent.wait_for_result(await pay(agent))
            await agent.wait_for_result(await agent.trigger_job("invoice", key="short", retention_ms=60_000))
            await agent.wait_for_result(await agent.trigger_job("invoice", payload="last"))

        await cluster.advance(hours=29 * 24)
        async with serving(cluster, "other") as other:
            with pytest.raises(tenure.LimitReached):
                await other.idempotent(key=str)(export)(100)
        await cluster.restart()
        async with serving(cluster, "other") as other:
            assert await other.idempotent(key=str)(export)(0) == bytes(100_000)
        async with serving(cluster, invoice=invoice) as agent:
            assert (await pay(agent)).repeated
            assert not (await agent.trigger_job("invoice", key="short")).repeated
    assert received["charge", "17"] == received["invoice", b"17"] == received["export", 0] == 1


async def test_trigger_during_a_run_is_followed_by_one_run(tmp_path):
    document = {"version": 1}
    indexed = []
    may_finish = asyncio.Event()

    async def reindex(run):
        indexed.append(document["version"])
        await may_finish.wait()

    async with clock_jumps.running(tmp_path, **PATIENT) as cluster, serving(cluster, reindex=reindex) as agent:
        await agent.apply_job("reindex", **OWN)
        await agent.trigger_job("reindex")
        await eventually(lambda: indexed, DEADLINE_S)
        document["version"] = 2
        follow_up = await agent.trigger_job("reindex", must_run=True)
        for node in cluster.nodes[1:]:
            node.kill()
            node.start()
            await node.ready()
        document["version"] = 3
        assert (await agent.trigger_job("reindex")).ref == follow_up.ref
        arguments = ("job", "trigger", "reindex", "--reason", "test")
        assert "skipped" in await command(*arguments, address=cluster.nodes[0].address, status=1)
        may_finish.set()
        await agent.wait_for_result(follow_up)
    assert indexed == [1, 3]


async def test_daily_job_waits_two_hours_for_its_purchase(tmp_path):
    bought = []
    ready = []

    @tenure.effect
    async def buy() -> str:
        bought.append("batch")
        return "batch"

    async def nightly(run):
        batch = await buy()
        if not ready:
            raise tenure.NotNow("the batch is running", after="2h")
        return batch

    async def find(agent, state):
        return [each for each in await agent.occurrences("nightly") if each.state == state]

    async with clock_jumps.running(tmp_path, **PATIENT) as cluster:
        async with serving(cluster, nightly=nightly) as agent:
            await agent.apply_job(
                "nightly", **OWN, schedule="every 24h", start=datetime.now(UTC) + timedelta(seconds=5)
            )
            await eventually(lambda: find(agent, "retrying"), DEADLINE_S)
            (waiting,) = await find(agent, "retrying")
        await cluster.restart()
        await cluster.advance(hours=3)
        ready.append(True)
        async with serving(cluster, nightly=nightly) as agent:
            assert await agent.wait_for_result(waiting) == "batch"
    assert bought == ["batch"]
