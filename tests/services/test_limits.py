"""Limits that all replicas share, as callers set, hold and see them."""

from __future__ import annotations

import asyncio
import urllib.error

import pytest
import tenure
from prometheus_client import CollectorRegistry
from tenure.v1 import limit_pb2

from sidecar.core.commands import HoldSharedLimit, Request, SetLevel, SetSharedLimit, Stamp, TakeFromLimit
from sidecar.core.jobs.limits.limit_queues import TAKERS
from sidecar.core.kernel.levels import LEVEL
from sidecar.core.machine import Machine
from sidecar.server.limit_metrics import LimitMetrics
from tests.services.api import DEADLINE_S, refused
from tests.services.cluster import Cluster
from tests.services.work import apply, definition, explain, machine, trigger, worker
from tests.support.waiting import eventually


async def limits(cluster: Cluster, tenant: str = "default") -> list[limit_pb2.Limit]:
    listed = await cluster.stubs().limit.ListLimits(limit_pb2.ListLimitsRequest(tenant=tenant), timeout=DEADLINE_S)
    return list(listed.limits)


async def test_limits_are_set_seen_and_removed(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().limit
    wanted = limit_pb2.Bounds(runs_at_once=2, starts_per_minute=60)
    for tenant in ("default", ""):
        request = limit_pb2.SetLimitRequest(tenant=tenant, name="openai", bounds=wanted, actor="ann", reason="tier 1")
        await stub.SetLimit(request, timeout=DEADLINE_S)
    own, of_all = await limits(cluster)
    assert (own.tenant, own.name, own.bounds, own.actor, own.reason) == ("default", "openai", wanted, "ann", "tier 1")
    assert (of_all.tenant, of_all.bounds) == ("", wanted)
    assert [limit.tenant for limit in await limits(cluster, "other")] == [""], "a tenant does not see another's limits"
    for tenant in ("default", ""):
        await stub.SetLimit(limit_pb2.SetLimitRequest(tenant=tenant, name="openai", actor="ann"), timeout=DEADLINE_S)
    assert not await limits(cluster)


async def test_metrics_report_limit_usage() -> None:
    machine = Machine()
    registry = CollectorRegistry()
    shown = LimitMetrics(registry, lambda: machine)
    for command in (
        SetLevel(level=LEVEL, release="0", actor="ann"),
        SetSharedLimit(tenant="t", name="openai", actor="ann", requests_max=60),
        TakeFromLimit(tenant="t", name="openai", request="r", requests=6, tokens=0, wait_max_ms=0),
        HoldSharedLimit(tenant="t", name="only held", held_by="a", for_ms=9),
    ):
        machine.apply(Stamp(0, 0), Request(command=command))
    shown.refresh()
    labels = {"tenant": "t", "limit": "openai"}
    assert registry.get_sample_value("tenure_shared_limit_used_ratio", {**labels, "of": "requests"}) == 0.1
    assert registry.get_sample_value("tenure_shared_limit_held", labels) == 0
    assert registry.get_sample_value("tenure_shared_limit_held", {**labels, "limit": "only held"}) is None


async def test_occurrence_waiting_for_limit_is_explained(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs()
    hold = limit_pb2.HoldLimitRequest(tenant="default", name="openai", for_ms=60_000, reason="429")
    await stubs.limit.HoldLimit(hold, timeout=DEADLINE_S)
    (limit,) = await limits(cluster)
    assert 0 < limit.held_for_ms <= 60_000 and limit.held_reason == "429" and limit.held_by
    shorter = limit_pb2.HoldLimitRequest(tenant="default", name="openai", for_ms=10, reason="shorter")
    await stubs.limit.HoldLimit(shorter, timeout=DEADLINE_S)
    assert (await limits(cluster))[0].held_reason == "429"
    too_long = limit_pb2.HoldLimitRequest(tenant="default", name="openai", for_ms=2 * 86_400_000)
    assert "86400000" in (await refused(stubs.limit.HoldLimit(too_long, timeout=DEADLINE_S))).message
    await apply(stubs, definition("digest", limits=["openai"]))
    async with worker(stubs, ["digest"]) as agent:
        await trigger(stubs, "digest")
        assert "it waits for the limit openai: held by" in (await explain(stubs, "digest")).explanation
        await stubs.limit.HoldLimit(limit_pb2.HoldLimitRequest(tenant="default", name="openai"), timeout=DEADLINE_S)
        assert (await agent.push("run_assigned")).run.job == "digest"
    many = definition("many", limits=[f"limit-{number}" for number in range(9)])
    assert "jobs[0].spec.limits" in (await refused(apply(stubs, many))).message


@pytest.mark.gate
async def test_client_takes_from_limit_and_reports_overload(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().limit
    bounds = limit_pb2.Bounds(requests_per_minute=12, tokens_per_minute=9_000)
    request = limit_pb2.SetLimitRequest(tenant="default", name="openai", bounds=bounds, actor="ann")
    await stub.SetLimit(request, timeout=DEADLINE_S)
    async with tenure.connect(cluster[0].socket) as client:
        async with client.limit("openai", tokens=4_000):
            (limit,) = await limits(cluster)
        assert limit.used == limit_pb2.Bounds(requests_per_minute=1, tokens_per_minute=4_000)
        with pytest.raises(tenure.LimitReached, match="9001 tokens are more than"):
            await client.limit("openai").take(tokens=9_001)
        with pytest.raises(tenure.LimitReached, match="no room"):
            await client.limit("openai").take(tokens=9_000, wait=1)
        with pytest.raises(tenure.NotNow):
            async with client.limit("db"):
                raise tenure.NotNow("too many", after=0.3)
        with pytest.raises(urllib.error.HTTPError):
            async with client.limit("api"):
                raise urllib.error.HTTPError("https://api.test", 429, "slow down", {"Retry-After": "60"}, None)  # type: ignore[arg-type]
        assert (await limits(cluster))[0].held_for_ms > 1_000
        await client.limit("api").hold(90)
        held = (await limits(cluster))[1]
        assert (held.name, held.held_reason) == ("db", "too many")
        await client.limit("db").take()
        assert not (await limits(cluster))[1].held_for_ms, "it was open by then"

        def in_a_thread() -> None:
            with tenure.connect_sync(cluster[0].socket) as client, client.limit("db"):
                client.limit("db").hold(30)

        await asyncio.to_thread(in_a_thread)
        assert (await limits(cluster))[1].held_for_ms


async def test_repeated_take_from_limit_counts_once_despite_shorter_timeout(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().limit
    named = {"tenant": "default", "name": "once"}
    bounds = limit_pb2.Bounds(requests_per_minute=600)
    await stub.SetLimit(limit_pb2.SetLimitRequest(**named, bounds=bounds, actor="ann"), timeout=DEADLINE_S)
    request = limit_pb2.TakeFromLimitRequest(**named, requests=1, wait_ms=3_600_000, request_id="same")
    for timeout in (DEADLINE_S + 5, DEADLINE_S):
        await stub.TakeFromLimit(request, timeout=timeout)
    assert (await limits(cluster))[0].used.requests_per_minute == 1
    request.requests = 2
    assert (await refused(stub.TakeFromLimit(request, timeout=DEADLINE_S))).reason == "REQUEST_ID_REUSED"


def priorities(cluster):
    return sorted(row.priority for row in machine(cluster).collect_state()[TAKERS])


async def test_requests_wait_in_the_cluster_with_the_priority_of_their_job(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    done = []
    await apply(stubs, definition("task", priority=7), definition("thread", priority=8))
    await stubs.limit.SetLimit(
        limit_pb2.SetLimitRequest(name="api", trusted_tenants=["other"], actor="ann"), timeout=DEADLINE_S
    )
    await stubs.limit.HoldLimit(
        limit_pb2.HoldLimitRequest(tenant="other", name="api", for_ms=600_000), timeout=DEADLINE_S
    )
    async with tenure.connect(cluster[0].socket) as client:

        @client.job("task")
        async def task(run):
            done.extend(await asyncio.gather(*(client.limit("api", priority=p).take(wait=900) for p in (None, 0))))

        @client.job("thread")
        def thread(run):
            with tenure.connect_sync(cluster[0].socket) as own, own.limit("api", wait=900):
                done.append(None)

        working = asyncio.create_task(client.work(slots=2))
        leaving = asyncio.create_task(client.limit("api", priority=-3).take(wait=900))
        for job in ("task", "thread"):
            await trigger(stubs, job)
        await eventually(lambda: priorities(cluster) == [-3, 0, 7, 8])
        leaving.cancel()
        await eventually(lambda: priorities(cluster) == [0, 7, 8])
        assert not done
        await stubs.limit.HoldLimit(limit_pb2.HoldLimitRequest(name="api"), timeout=DEADLINE_S)
        await eventually(lambda: len(done) == 3)
        client.stop_work()
        await working


async def test_queued_take_fails_with_its_reason(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stub = cluster.stubs().limit
    bounds = {"tokens_per_minute": 1_200}
    await stub.SetLimit(limit_pb2.SetLimitRequest(name="api", bounds=bounds, actor="ann"), timeout=DEADLINE_S)
    async with tenure.connect(cluster[0].socket) as client:
        await client.limit("api").take(tokens=1)
        large = asyncio.create_task(client.limit("api").take(tokens=1_200, wait=900))
        await eventually(lambda: priorities(cluster))
        with pytest.raises(tenure.LimitReached, match="others are ahead"):
            await client.limit("api").take(tokens=1, wait=0.1)
        await stub.SetLimit(
            limit_pb2.SetLimitRequest(name="api", bounds={"tokens_per_minute": 9}, actor="ann"), timeout=DEADLINE_S
        )
        with pytest.raises(tenure.LimitReached, match="1200 tokens are more than"):
            await large
