"""A burst of jobs on a real sidecar, with one broken replica beside healthy ones."""

from __future__ import annotations

import asyncio
from collections import Counter
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc, overview_pb2, overview_pb2_grpc

from tests.end_to_end.test_protected_jobs import clients_of, node_in
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOBS = [f"customer-{number}" for number in range(30)]


async def test_broken_replica_loses_no_job_and_is_named(tmp_path: Path) -> None:
    node = node_in(tmp_path / "node")
    failures = Counter[str]()
    done = set[str]()
    may_finish = asyncio.Event()

    async def broken(run: tenure.Run) -> None:
        failures[run.job] += 1
        raise OSError("No space left on device")

    async def healthy(run: tenure.Run) -> None:
        await may_finish.wait()
        done.add(run.job)

    async with clients_of(node) as (operator, _), node.channel() as channel, AsyncExitStack() as stack:
        jobs = job_pb2_grpc.JobServiceStub(channel)
        overviews = overview_pb2_grpc.OverviewServiceStub(channel)
        for name in JOBS:
            await operator.apply_job(name, owner="team", runbook_url="https://runbooks.test/job")
        for handler in (broken, healthy, healthy):
            client = await stack.enter_async_context(tenure.connect(node.address, agent=handler.__name__))
            client.job("customer-*")(handler)
            stack.push_async_callback(asyncio.wait_for, asyncio.create_task(client.work(slots=2)), 30)
            stack.callback(client.stop_work)
        stack.callback(may_finish.set)

        async def all_serve() -> bool:
            return (
                await jobs.GetJob(job_pb2.GetJobRequest(tenant="default", name=JOBS[0]), timeout=30)
            ).job.workers == 3

        await eventually(all_serve)
        for name in JOBS:
            await jobs.TriggerJob(
                job_pb2.TriggerJobRequest(tenant="default", name=name, actor="ann", reason="burst"), timeout=30
            )
        await eventually(lambda: len(failures) >= 5)

        overview = await overviews.GetOverview(overview_pb2.GetOverviewRequest(), timeout=30)
        assert not overview.sick_replicas, "no failed work has succeeded elsewhere yet"
        request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=JOBS[-1])
        assert "are backing off" in (await jobs.ExplainOccurrence(request, timeout=30)).explanation

        may_finish.set()
        await eventually(lambda: done == set(JOBS), timeout_s=90)
        assert failures.total() < len(JOBS) / 2

        async def is_named() -> bool:
            overview.CopyFrom(await overviews.GetOverview(overview_pb2.GetOverviewRequest(), timeout=30))
            return [each.text for each in overview.attention] == ["1 replica failing or stuck"]

        await eventually(is_named)
        [sick] = overview.sick_replicas
        assert (sick.replica.agent, sick.handler, sick.backing_off) == ("broken", "customer-*", True)
        assert "No space" in sick.error and "No space" not in sick.explanation
        request.due_wall_ms = 1_000
        unrelated = await jobs.ExplainOccurrence(request, timeout=30)
        assert f"{sick.explanation} (latest error: {sick.error})" in unrelated.explanation


async def test_broken_replica_beside_a_busy_one_spares_the_queue(tmp_path: Path) -> None:
    node = node_in(tmp_path / "node")
    queued = set(JOBS[:12])
    lost, done = set[str](), set[str]()
    is_busy, may_finish = asyncio.Event(), asyncio.Event()

    async def broken(run: tenure.Run) -> None:
        if run.attempt == 3:
            lost.add(run.job)
        raise OSError("No space left on device")

    async def healthy(run: tenure.Run) -> None:
        done.add(run.job)

    async def export(run: tenure.Run) -> None:
        is_busy.set()
        await may_finish.wait()

    async with clients_of(node) as (operator, _), node.channel() as channel, AsyncExitStack() as stack:
        jobs = job_pb2_grpc.JobServiceStub(channel)

        async def trigger(name: str) -> None:
            await operator.apply_job(name, owner="team", runbook_url="https://runbooks.test/job")
            request = job_pb2.TriggerJobRequest(tenant="default", name=name, actor="ann", reason="burst")
            await jobs.TriggerJob(request, timeout=30)

        async def rest_is_held_back() -> bool:
            assert queued - lost, "the broken replica has failed the whole queue"
            request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=max(queued - lost))
            return "are backing off" in (await jobs.ExplainOccurrence(request, timeout=30)).explanation

        await trigger("export")
        for handler in (healthy, broken):
            client = await stack.enter_async_context(tenure.connect(node.address, agent=handler.__name__))
            client.job("customer-*")(handler)
            client.job("export")(export)
            stack.push_async_callback(asyncio.wait_for, asyncio.create_task(client.work(slots=1)), 30)
            stack.callback(client.stop_work)
            stack.callback(may_finish.set)
            await eventually(is_busy.is_set)
        for name in queued:
            await trigger(name)

        await eventually(lambda: bool(lost), timeout_s=240)
        await eventually(rest_is_held_back)
        may_finish.set()
        await eventually(lambda: done | lost == queued, timeout_s=90)
        assert len(lost) <= 3
