"""Helpers that fail many jobs at once, and wait until the overview shows it."""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any

from tenure.v1 import job_pb2, overview_pb2, overview_pb2_grpc

from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, open_session
from tests.services.cluster import Cluster
from tests.services.work import apply, definition, machine, trigger
from tests.support.waiting import eventually

BATCH = 50


def provider_errors(count: int, prefix: str = "digest-") -> dict[str, str]:
    """Return job names with errors that differ only in ids, numbers and the job's name."""
    return {
        f"{prefix}{at:04}": f"APIError: 503 for {prefix}{at:04} after {at / 10} s (request req_{at * 7919:x}9f)"
        for at in range(count)
    }


async def fail_jobs(cluster: Cluster, errors: Mapping[str, str], tenant: str = "other", **spec: Any) -> None:
    """Create the jobs, and fail one triggered occurrence of each with its error."""
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    names = list(errors)
    agent = Agent(stubs.job, await open_session(stubs, tenant=tenant, ttl_ms=600_000), tenant, stubs.dedup)

    async def fail_one(name: str) -> None:
        await trigger(stubs, name, tenant)
        await agent.fail(await agent.claim(name), errors[name], retryable=False)

    for start in range(0, len(names), BATCH):
        batch = names[start : start + BATCH]
        await apply(stubs, *(definition(name, tenant, **spec) for name in batch), actor="ann")
        await asyncio.gather(*map(fail_one, batch))


async def fail_triggers_then_succeed(cluster: Cluster, name: str, payloads: Sequence[bytes | None]) -> None:
    """Create a job of the tenant "other", fail one trigger for each payload, and then let one more succeed."""
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    await apply(stubs, definition(name, "other"), actor="ann")
    for payload in payloads:
        await trigger(stubs, name, "other", payload=payload)
        await agent.fail(await agent.claim(name), "no route", retryable=False)
    await trigger(stubs, name, "other", payload=b"last")
    await agent.complete(await agent.claim(name))


async def stop_groups(cluster: Cluster, name: str, groups: Mapping[str, int]) -> Agent:
    """Create a job of the tenant "other", send each group its number of events, and fail the first of each."""
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    await apply(stubs, definition(name, "other"), actor="ann")
    for group, count in groups.items():
        for number in range(count):
            await trigger(stubs, name, "other", payload=f"event {number}".encode(), group=group)
        await agent.fail(await agent.claim(name), "the model is down", retryable=False, stops_group=True)
    return agent


async def overview_with(cluster: Cluster, **causes: int) -> overview_pb2.GetOverviewResponse:
    """Wait until exactly these numbers of jobs need attention for each cause, and return that overview."""
    stub = overview_pb2_grpc.OverviewServiceStub(cluster.stubs().channel)
    wanted = {overview_pb2.JobCause.Value(f"JOB_CAUSE_{name.upper()}"): jobs for name, jobs in causes.items()}
    found = overview_pb2.GetOverviewResponse()

    async def matches() -> bool:
        found.CopyFrom(await stub.GetOverview(overview_pb2.GetOverviewRequest(), timeout=DEADLINE_S))
        return {each.cause: each.jobs for each in found.causes} == wanted

    await eventually(matches, what=f"an overview with {causes}")
    return found


async def hold(cluster: Cluster, name: str, *functions: str) -> job_pb2.Run:
    """Hold one trigger of a job of the tenant "other", with a doubt about each function."""
    stubs = cluster.stubs(local=True)
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    await trigger(stubs, name, "other", payload=b"order")
    run = await agent.claim(name)
    for number, function in enumerate(functions):
        await agent.doubt(run, function, str(number), "timed out")
    await agent.fail(run, "timed out", retryable=True)
    return run
