"""Elections with each problem, and sick replicas, for the tests of what people see."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count, islice
from typing import Any

import pytest
from tenure.v1 import election_pb2 as pb
from tenure.v1 import lease_pb2, session_pb2

from sidecar.core.coordination import election_health
from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, acquire, get_lease, open_session, release
from tests.services.cluster import Cluster, Stubs
from tests.services.work import apply, assigned, definition, trigger, worker
from tests.support.waiting import eventually

RUNBOOK = "https://example.org/poller"


async def start_replica(cluster: Cluster, host: str = "web-1") -> tuple[Stubs, str]:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs(local=True)
    info = {"agent": "inbox", "host": host, "labels": {"pid": "4711"}}
    return stubs, await open_session(stubs, info=info, ttl_ms=600_000)


async def report_stall(stubs: Stubs, session: str, **stall: Any) -> None:
    stalls = [pb.Stall(cause=pb.STALL_CAUSE_BLOCKED_LOOP, duration_ms=20_000, **stall)]
    request = session_pb2.ReportStallsRequest(tenant="default", session_id=session, stalls=stalls)
    await stubs.session.ReportStalls(request, timeout=DEADLINE_S)


async def start_worker(cluster: Cluster, host: str = "web-1") -> Agent:
    stubs, session = await start_replica(cluster, host)
    return Agent(stubs.job, session, "default", stubs.dedup)


async def die_in_a_run(cluster: Cluster, job: str) -> None:
    state = cluster.leader.runtime.proposer.machine
    info = {"agent": "inbox", "host": "web-1", "labels": {"pid": "4711"}}
    async with worker(cluster.stubs(local=True), [job], 1, info=info, disconnect_grace_ms=0) as stream:
        run = await assigned(stream)
    await eventually(lambda: state.run(run.run_id) is None)


async def fail_on_one_replica(cluster: Cluster, error: str) -> None:
    """Fail three jobs on web-1, and let their retries succeed on web-2."""
    stubs = cluster.stubs(cluster.leader, local=True)
    broken, healthy = await start_worker(cluster), await start_worker(cluster, "web-2")
    for name in ("sync-b", "sync-c", "sync-d"):
        await apply(stubs, definition(name, retry={"attempts_max": 2, "initial_ms": 1}))
        await trigger(stubs, name)
        await broken.fail(await broken.claim("sync-*"), error, retryable=True)
        await healthy.complete(await healthy.claim("sync-*"))


async def fail_terms(cluster: Cluster, name: str, error: str, owner: str = "") -> None:
    stubs, session = await start_replica(cluster)
    for _ in range(3):
        grant = await acquire(stubs, session, name, election={"owner": owner, "runbook_url": RUNBOOK})
        await release(stubs, session, name, grant.token, end=pb.TERM_END_FAILED, error=error)


async def abandon(cluster: Cluster, name: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Leave an election with an owner and without candidates, and skip the wait until that is a problem."""
    stubs, session = await start_replica(cluster)
    await acquire(stubs, session, name, election={"owner": "mail"})
    request = session_pb2.CloseSessionRequest(tenant="default", session_id=session)
    with monkeypatch.context() as patch:
        patch.setattr(election_health, "NO_LEADER_MS", 0)
        await stubs.session.CloseSession(request, timeout=DEADLINE_S)


async def lead_family(cluster: Cluster, shares: tuple[int, ...], prefix: str = "connector:") -> list[str]:
    """Start a replica for each share, which leads that many elections. Return their sessions."""
    sessions = []
    numbers = count()
    for host, share in enumerate(shares, 1):
        stubs, session = await start_replica(cluster, f"web-{host}")
        names = [f"{prefix}c{number:03}" for number in islice(numbers, share)]
        await asyncio.gather(*(acquire(stubs, session, name, election={"owner": "sync"}) for name in names))
        sessions.append(session)
    return sessions


async def depart(cluster: Cluster, session: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Close a session, and skip the wait until its elections are alerting."""
    request = session_pb2.CloseSessionRequest(tenant="default", session_id=session)
    monkeypatch.setattr(election_health, "NO_LEADER_MS", 0)
    monkeypatch.setattr(election_health, "NO_LEADER_ALERT_MS", 0)
    await cluster.stubs(local=True).session.CloseSession(request, timeout=DEADLINE_S)


@asynccontextmanager
async def stalled_leader(
    cluster: Cluster, name: str, detail: str
) -> AsyncIterator[asyncio.Task[lease_pb2.AcquireLeaseResponse]]:
    """Stall a leader on web-1, and yield the pending acquisition of its standby on web-2."""
    stubs, leader = await start_replica(cluster)
    _, standby = await start_replica(cluster, "web-2")
    spec = {"owner": "mail"}
    await acquire(stubs, leader, name, election=spec)
    waiting = asyncio.create_task(acquire(stubs, standby, name, 200, wait_ms=200_000, election=spec))

    async def is_queued() -> int:
        return (await get_lease(stubs, name)).waiter_count

    try:
        await eventually(is_queued)
        await report_stall(stubs, leader, lease=name, detail=detail)
        yield waiting
    finally:
        waiting.cancel()
