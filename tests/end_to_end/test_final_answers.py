"""A slow path holds back a first try. Its retry gets a final answer, the cause ends, and then the first try arrives."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, suppress
from pathlib import Path
from typing import Any
from uuid import uuid4

import grpc
import pytest
from tenure.v1 import (
    cluster_pb2,
    dedup_pb2,
    job_pb2,
    lease_pb2,
    limit_pb2,
    session_pb2,
    switch_pb2,
)

from sidecar.cli.terminal.stubs import find_rpc
from sidecar.core.kernel.levels import LEVEL
from tests.services.api import Refusal
from tests.support import sidecars
from tests.support.forwarder import forwarding
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TIMEOUT_S = 120
TENANT: dict[str, Any] = {"tenant": "default"}
BY: dict[str, Any] = {"actor": "ann", "reason": "test"}
SPEC = {"owner": "test", "runbook_url": "https://wiki.example/mail", "schedule": {"manual": {}}}


class Caller:
    """A program on stubs. ``name`` is that of its lease, key, job or limit."""

    def __init__(self, direct: grpc.aio.Channel, slow: grpc.aio.Channel, name: str) -> None:
        self.name = name
        self._direct = direct
        self._slow = slow

    async def call(self, request: Any, timeout_s: float = TIMEOUT_S) -> Any:
        return await find_rpc(self._direct, request)(request, timeout=timeout_s, wait_for_ready=True)

    async def session(self) -> dict[str, Any]:
        opened = await self.call(session_pb2.OpenSessionRequest(**TENANT, ttl_ms=300_000))
        return {**TENANT, "session_id": opened.session.session_id}

    async def call_twice(self, request: Any, *, first_wait_ms: int = 0, timeout_s: float = TIMEOUT_S) -> Any:
        """Send the first try over the slow path, and return the retry's answer."""
        request.request_id = uuid4().hex
        first = type(request)()
        first.CopyFrom(request)
        if first_wait_ms:
            first.wait_ms = first_wait_ms
        self.late = asyncio.ensure_future(answer_of(find_rpc(self._slow, first)(first, timeout=TIMEOUT_S)))
        return await answer_of(self.call(request, timeout_s))

    async def hold(self) -> lease_pb2.ReleaseLeaseRequest:
        rival = {**await self.session(), "name": self.name}
        grant = await self.call(lease_pb2.AcquireLeaseRequest(**rival))
        return lease_pb2.ReleaseLeaseRequest(**rival, token=grant.token)

    async def lease(self) -> lease_pb2.Lease:
        lease: lease_pb2.Lease = (await self.call(lease_pb2.GetLeaseRequest(**TENANT, name=self.name))).lease
        return lease

    async def record(self) -> tuple[int, int]:
        record = (await self.call(dedup_pb2.GetRecordRequest(**TENANT, key=self.name))).record
        return record.state, record.attempt

    async def apply_job(self, **spec: Any) -> None:
        job: Any = {**TENANT, "name": self.name, "spec": SPEC | spec}
        await self.call(job_pb2.ApplyJobsRequest(jobs=[job], actor="ann"))

    async def occurrences(self) -> list[int]:
        listed = await self.call(job_pb2.ListOccurrencesRequest(**TENANT, job=self.name))
        return [each.state for each in listed.occurrences]


async def answer_of(call: Awaitable[Any]) -> Any:
    try:
        return await call
    except grpc.aio.AioRpcError as error:
        return Refusal(error).reason


# A case yields when the cause of its answer has ended. It continues when its first try is on the way again.
Steps = AsyncIterator[None]


async def held_lease(caller: Caller, wait_ms: int = 0, timeout_s: float = TIMEOUT_S) -> Steps:
    release = await caller.hold()
    request = lease_pb2.AcquireLeaseRequest(**await caller.session(), name=caller.name, wait_ms=wait_ms)
    assert await caller.call_twice(request, timeout_s=timeout_s) == "LEASE_HELD"
    await caller.call(release)
    yield
    assert await caller.late == "LEASE_HELD"
    assert not (await caller.lease()).holders


def expired_wait(caller: Caller) -> Steps:
    return held_lease(caller, wait_ms=50)


async def wait_beyond_deadline(caller: Caller) -> Steps:
    release = await caller.hold()
    request = lease_pb2.AcquireLeaseRequest(**await caller.session(), name=caller.name, wait_ms=100_000)
    await caller.call_twice(request, timeout_s=2)  # A busy machine can miss the response.

    async def has_left() -> bool:
        return not (await caller.lease()).waiters

    await eventually(has_left)
    request.wait_ms = 0
    assert await answer_of(caller.call(request)) == "LEASE_HELD"
    await caller.call(release)
    yield
    assert await caller.late == "LEASE_HELD"
    assert not (await caller.lease()).holders


async def full_queue(caller: Caller) -> Steps:
    release = await caller.hold()
    waiter = await caller.session()
    wait: dict[str, Any] = {"name": caller.name, "wait_ms": 100_000}
    waiting = asyncio.ensure_future(caller.call(lease_pb2.AcquireLeaseRequest(**waiter, **wait)))

    async def is_queued() -> bool:
        return bool((await caller.lease()).waiters)

    await eventually(is_queued)
    assert await caller.call_twice(lease_pb2.AcquireLeaseRequest(**await caller.session(), **wait)) == "WAITERS_FULL"
    await caller.call(release)
    await caller.call(lease_pb2.ReleaseLeaseRequest(**waiter, name=caller.name, token=(await waiting).token))
    yield
    assert await caller.late == "WAITERS_FULL"
    assert not (await caller.lease()).holders


async def running_attempt(caller: Caller, wait_ms: int = 0, first_wait_ms: int = 0) -> Steps:
    rival = {**await caller.session(), "key": caller.name}
    await caller.call(dedup_pb2.BeginRecordRequest(**rival))
    request = dedup_pb2.BeginRecordRequest(**await caller.session(), key=caller.name, wait_ms=wait_ms)
    answer = await caller.call_twice(request, first_wait_ms=first_wait_ms)
    assert answer.outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    await caller.call(dedup_pb2.FailRecordRequest(**rival, attempt=1, retryable=True))
    yield
    assert (await caller.late).outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    assert await caller.record() == (dedup_pb2.RECORD_STATE_RETRYABLE, 1)


def awaited_attempt(caller: Caller) -> Steps:
    return running_attempt(caller, wait_ms=200, first_wait_ms=100_000)


def attempt_that_only_the_first_try_awaits(caller: Caller) -> Steps:
    return running_attempt(caller, first_wait_ms=100_000)


async def paused_job(caller: Caller) -> Steps:
    await caller.apply_job()
    pause = switch_pb2.SetSwitchRequest(
        **TENANT, **BY, job=caller.name, scope=switch_pb2.SWITCH_SCOPE_JOB, mode=switch_pb2.SWITCH_MODE_PAUSE
    )
    switch = (await caller.call(pause)).switch
    assert await caller.call_twice(job_pb2.TriggerJobRequest(**TENANT, **BY, name=caller.name)) == "SWITCHED_OFF"
    await caller.call(switch_pb2.ClearSwitchRequest(**TENANT, **BY, switch_id=switch.switch_id))
    yield
    assert await caller.late == "SWITCHED_OFF"
    assert not await caller.occurrences()


async def empty_claim(caller: Caller, wait_ms: int = 0) -> Steps:
    await caller.apply_job()
    request = job_pb2.ClaimRunRequest(**await caller.session(), jobs=[caller.name], wait_ms=wait_ms)
    assert not (await caller.call_twice(request, first_wait_ms=100_000)).HasField("run")
    await caller.call(job_pb2.TriggerJobRequest(**TENANT, **BY, name=caller.name))
    yield
    assert not (await caller.late).HasField("run")
    assert await caller.occurrences() == [job_pb2.OCCURRENCE_STATE_PENDING]


def empty_long_poll(caller: Caller) -> Steps:
    return empty_claim(caller, wait_ms=200)


async def missing_job(caller: Caller) -> Steps:
    request = job_pb2.BackfillJobRequest(**TENANT, **BY, name=caller.name, from_wall_ms=1, to_wall_ms=86_400_000)
    assert await caller.call_twice(request) == "JOB_NOT_FOUND"
    await caller.apply_job(schedule={"cron": "0 12 1 1 *"})
    yield
    assert await caller.late == "REQUEST_ID_REUSED"
    assert not await caller.occurrences()


async def rollback_of_deleted_job(caller: Caller) -> Steps:
    await caller.apply_job()
    await caller.apply_job(description="second")
    assert (await caller.call_twice(job_pb2.RollbackJobRequest(**TENANT, **BY, name=caller.name))).from_revision == 2
    await caller.call(job_pb2.DeleteJobRequest(**TENANT, **BY, name=caller.name))
    yield
    assert getattr(await caller.late, "from_revision", None) == 2


async def reached_limit(caller: Caller) -> Steps:
    limit = {**TENANT, "name": caller.name}
    await caller.call(limit_pb2.SetLimitRequest(**limit, **BY, bounds=limit_pb2.Bounds(requests_per_minute=100)))
    await caller.call(limit_pb2.HoldLimitRequest(**limit, **BY, for_ms=600_000))
    assert await caller.call_twice(limit_pb2.TakeFromLimitRequest(**limit, requests=1)) == "LIMIT_REACHED"
    await caller.call(limit_pb2.HoldLimitRequest(**limit, **BY))
    yield
    assert await caller.late == "LIMIT_REACHED"
    limits = (await caller.call(limit_pb2.ListLimitsRequest(**TENANT))).limits
    assert [each.used.requests_per_minute for each in limits if each.name == caller.name] == [0]


async def granted_limit(caller: Caller) -> Steps:
    limit = {**TENANT, "name": caller.name}
    await caller.call(limit_pb2.SetLimitRequest(**limit, **BY, bounds=limit_pb2.Bounds(requests_per_minute=100)))
    granted = await caller.call_twice(limit_pb2.TakeFromLimitRequest(**limit, requests=1))
    await caller.call(limit_pb2.HoldLimitRequest(**limit, **BY, for_ms=600_000))
    yield
    assert await caller.late == granted == limit_pb2.TakeFromLimitResponse()


async def resolved_attempt(caller: Caller) -> Steps:
    begun = await caller.call_twice(dedup_pb2.BeginRecordRequest(**await caller.session(), key=caller.name))
    assert begun.outcome == dedup_pb2.BEGIN_OUTCOME_NEW
    done = dedup_pb2.RESOLUTION_COMPLETED
    await caller.call(dedup_pb2.ResolveRecordRequest(**TENANT, **BY, key=caller.name, attempt=1, resolution=done))
    yield
    assert await caller.late == "ATTEMPT_STALE"


CASES: list[Callable[[Caller], Steps]] = [
    held_lease,
    expired_wait,
    wait_beyond_deadline,
    full_queue,
    running_attempt,
    awaited_attempt,
    attempt_that_only_the_first_try_awaits,
    paused_job,
    empty_claim,
    empty_long_poll,
    missing_job,
    rollback_of_deleted_job,
    reached_limit,
    granted_limit,
    resolved_attempt,
]


@pytest.mark.parametrize("restarts", [False, True], ids=["calm", "new leader and restart"])
async def test_late_try_changes_nothing(tmp_path: Path, restarts: bool) -> None:
    nodes = sidecars.three(tmp_path, limits_waiters_per_lease_max=1)
    async with AsyncExitStack() as stack:
        for node in nodes.values():
            node.start()
            stack.callback(node.kill)
        await sidecars.all_ready(list(nodes.values()))
        channels = {name: await stack.enter_async_context(node.channel()) for name, node in nodes.items()}

        async def find_leader() -> str:
            request = cluster_pb2.GetStatusRequest()
            status = await find_rpc(channels["n1"], request)(request, timeout=TIMEOUT_S, wait_for_ready=True)
            return str(status.leader_id) if status.feature_level.level == LEVEL else ""

        await eventually(find_leader)
        leader = await find_leader()
        near, far = nodes.keys() - {leader}
        path = await stack.enter_async_context(forwarding(nodes[far].address, tmp_path / "slow.sock"))
        slow = await stack.enter_async_context(grpc.aio.insecure_channel(path.address))
        await slow.channel_ready()

        path.passing.clear()
        cases = {case.__name__: case(Caller(channels[near], slow, case.__name__)) for case in CASES}
        await asyncio.gather(*map(anext, cases.values()))
        for name in (leader, near) if restarts else ():
            nodes[name].kill()
            nodes[name].start()
            await sidecars.all_ready(list(nodes.values()))
        path.passing.set()

        failures = {}
        for name, steps in cases.items():
            try:
                with suppress(StopAsyncIteration):
                    await anext(steps)
            except AssertionError as error:
                failures[name] = str(error)
        assert failures == {}
