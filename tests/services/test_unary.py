"""Unary calls: what they do, exactly-once repeats, waits and their cancellation, pages."""

from __future__ import annotations

import asyncio
import contextlib
import random
from collections import Counter
from typing import Any

import grpc
import pytest
from google.protobuf.message import Message
from tenure.v1 import dedup_pb2, lease_pb2, session_pb2

from sidecar.core.commands import Limits
from sidecar.core.machine import Machine
from tests.services.api import (
    DEADLINE_S,
    Code,
    Refusal,
    acquire,
    answered_late,
    get_lease,
    open_session,
    refused,
    release,
)
from tests.services.cluster import Cluster, Stubs, running_cluster
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")


def row(cluster: Cluster, name: str) -> Any:
    return machine(cluster).lease("default", name)


def machine(cluster: Cluster) -> Machine:
    return cluster[0].runtime.proposer.machine


async def in_line(cluster: Cluster, name: str, count: int = 1) -> None:
    await eventually(lambda: row(cluster, name) and len(row(cluster, name).waiters) == count)


# ---- sessions -----------------------------------------------------------------------------------------------------


async def test_session_is_opened_renewed_and_closed(shared: Cluster) -> None:
    stubs = shared.stubs()
    info = session_pb2.AgentInfo(agent="a", version="1", host="h", labels={"x": "y"})
    opened = await stubs.session.OpenSession(
        session_pb2.OpenSessionRequest(tenant="default", info=info, ttl_ms=60_000), timeout=DEADLINE_S
    )
    session = opened.session
    assert (session.info, session.ttl_ms, session.disconnect_grace_ms) == (info, 60_000, 1_000)
    assert 0 < session.remaining_ms <= 60_000
    assert not session.connected
    named: dict[str, Any] = {"tenant": "default", "session_id": session.session_id}
    renewed = await stubs.session.RenewSession(session_pb2.RenewSessionRequest(**named), timeout=DEADLINE_S)
    assert renewed.ttl_ms == 60_000
    found = await stubs.session.GetSession(session_pb2.GetSessionRequest(**named), timeout=DEADLINE_S)
    assert found.session.deadline_ms >= session.deadline_ms
    assert found.read.linearizable
    await stubs.session.CloseSession(session_pb2.CloseSessionRequest(**named), timeout=DEADLINE_S)
    gone = await refused(stubs.session.GetSession(session_pb2.GetSessionRequest(**named), timeout=DEADLINE_S))
    assert (gone.code, gone.reason) == (Code.NOT_FOUND, "SESSION_NOT_FOUND")


async def test_repeated_open_returns_same_session(shared: Cluster) -> None:
    stubs = shared.stubs()
    first, second, other = [await open_session(stubs, request_id=name) for name in ("one", "one", "two")]
    assert first == second != other


async def test_responses_report_remaining_ttl(shared: Cluster) -> None:
    stubs = shared.stubs()
    request = session_pb2.OpenSessionRequest(tenant="default", request_id="opened late", ttl_ms=60_000)
    first = (await stubs.session.OpenSession(request, timeout=DEADLINE_S)).session
    await eventually(lambda: shared[0].runtime.proposer.cluster_now_ms() > first.opened_ms + 200)
    grant = await acquire(stubs, first.session_id, "what is left")
    assert 0 < grant.remaining_ms < 59_950 < grant.ttl_ms
    again = (await stubs.session.OpenSession(request, timeout=DEADLINE_S)).session
    assert again.session_id == first.session_id
    assert again.deadline_ms > first.deadline_ms + 100, "a repeat is a sign of life, and may count on the ttl"


async def test_a_session_that_is_not_renewed_ends(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=500)
    await acquire(stubs, session, "short")
    waiting = await open_session(stubs)
    grant = await acquire(stubs, waiting, "short", wait_ms=5_000)
    assert not grant.already_held
    gone = await refused(acquire(stubs, session, "short"))
    assert gone.reason == "SESSION_NOT_FOUND"


async def test_session_list_is_paginated(shared: Cluster) -> None:
    stubs = shared.stubs()
    sessions = {await open_session(stubs, "other") for _ in range(5)}
    seen: list[str] = []
    token = ""
    while True:
        request = session_pb2.ListSessionsRequest(tenant="other", page_size=2, page_token=token)
        page = await stubs.session.ListSessions(request, timeout=DEADLINE_S)
        assert len(page.sessions) <= 2
        seen += [session.session_id for session in page.sessions]
        token = page.next_page_token
        if not token:
            break
    assert len(seen) == len(set(seen))
    assert sessions <= set(seen)


# ---- leases -------------------------------------------------------------------------------------------------------


async def test_lease_is_reacquired_after_release(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs, info={"agent": "a1", "host": "h1"})
    two = await open_session(stubs)
    first = await acquire(stubs, one, "turns", metadata="m")
    assert (first.already_held, first.ttl_ms) == (False, 15_000)
    again = await acquire(stubs, one, "turns")
    assert (again.token, again.already_held) == (first.token, True)
    held = await refused(acquire(stubs, two, "turns"))
    assert (held.code, held.reason, held.definite) == (Code.ALREADY_EXISTS, "LEASE_HELD", True)
    assert (held.facts["holder"], held.facts["token"]) == (one, str(first.token))
    assert held.detail.retry_delay_ms > 0
    assert "google.rpc.RetryInfo" in held.kinds
    lease = await get_lease(stubs, "turns")
    (holder,) = lease.holders
    assert (holder.session_id, holder.metadata, holder.agent, holder.host) == (one, "m", "a1", "h1")
    await release(stubs, one, "turns", first.token)
    second = await acquire(stubs, two, "turns")
    assert second.token > first.token
    assert second.revision > first.revision


@pytest.mark.asyncio(loop_scope="function")
@pytest.mark.gate
async def test_concurrent_acquires_grant_exactly_one(trio: Cluster) -> None:
    """Rules out that two processes of one name both win.

    Through different sidecars; each time one is granted it, and the other is told who.
    """
    two = [trio.stubs(sidecar) for sidecar in trio.sidecars[:2]]
    sessions = [await open_session(stubs, info={"agent": "worker"}, ttl_ms=600_000) for stubs in two]
    tokens: list[int] = []
    for _ in range(100):
        asked = [acquire(stubs, session, "job") for stubs, session in zip(two, sessions, strict=True)]
        outcomes = await asyncio.gather(*asked, return_exceptions=True)
        ((number, granted),) = (
            (number, each) for number, each in enumerate(outcomes) if isinstance(each, lease_pb2.AcquireLeaseResponse)
        )
        (error,) = (each for each in outcomes if isinstance(each, grpc.aio.AioRpcError))
        refusal = Refusal(error)
        assert (refusal.code, refusal.facts["holder"]) == (Code.ALREADY_EXISTS, sessions[number])
        tokens.append(granted.token)
        await release(two[number], sessions[number], "job", granted.token)
    assert tokens == sorted(set(tokens))


async def test_a_free_lease_is_shown_empty(shared: Cluster) -> None:
    stubs = shared.stubs()
    for consistency in (lease_pb2.CONSISTENCY_LINEARIZABLE, lease_pb2.CONSISTENCY_LOCAL):
        request = lease_pb2.GetLeaseRequest(tenant="default", name="nobody", consistency=consistency)
        answer = await stubs.lease.GetLease(request, timeout=DEADLINE_S)
        assert (answer.lease.name, list(answer.lease.holders)) == ("nobody", [])
        assert answer.read.linearizable is (consistency == lease_pb2.CONSISTENCY_LINEARIZABLE)
        assert answer.read.staleness_ms >= 0


async def test_waiters_are_granted_in_queue_order(shared: Cluster) -> None:
    stubs = shared.stubs()
    holder = await open_session(stubs)
    token = (await acquire(stubs, holder, "line")).token
    sessions = [await open_session(stubs) for _ in range(3)]
    calls: list[asyncio.Task[lease_pb2.AcquireLeaseResponse]] = []
    for count, session in enumerate(sessions, 1):
        calls.append(asyncio.ensure_future(acquire(stubs, session, "line", 10, wait_ms=9_000)))
        await in_line(shared, "line", count)
    last = (holder, token)
    for session, call in zip(sessions, calls, strict=True):
        await release(stubs, last[0], "line", last[1])
        grant = await call
        assert grant.token > last[1]
        assert grant.ttl_ms == 15_000
        last = (session, grant.token)


async def test_timed_out_wait_leaves_queue(shared: Cluster) -> None:
    stubs = shared.stubs()
    holder = await open_session(stubs)
    waiter = await open_session(stubs)
    token = (await acquire(stubs, holder, "patience")).token
    held = await refused(acquire(stubs, waiter, "patience", wait_ms=50))
    assert (held.code, held.reason, held.definite) == (Code.ALREADY_EXISTS, "LEASE_HELD", True)
    assert held.facts["token"] == str(token)
    assert not row(shared, "patience").waiters


async def test_disconnected_caller_leaves_queue(shared: Cluster) -> None:
    """Neither a place in line nor a lease stays behind, whether the caller cancelled or ran out of time."""
    stubs = shared.stubs()
    holder = await open_session(stubs)
    waiter = await open_session(stubs)
    token = (await acquire(stubs, holder, "ghosts")).token
    call = asyncio.ensure_future(acquire(stubs, waiter, "ghosts", 30, wait_ms=20_000))
    await in_line(shared, "ghosts")
    call.cancel()
    await in_line(shared, "ghosts", 0)
    late = await refused(acquire(stubs, waiter, "ghosts", 0.3, wait_ms=20_000))
    assert late.code in (Code.DEADLINE_EXCEEDED, Code.ALREADY_EXISTS)
    await in_line(shared, "ghosts", 0)
    await release(stubs, holder, "ghosts", token)
    assert row(shared, "ghosts") is None
    assert (await acquire(stubs, waiter, "ghosts", request_id="fresh")).token > token


@pytest.mark.gate
async def test_random_cancellations_leave_no_holder_or_waiter(shared: Cluster) -> None:
    stubs = shared.stubs()
    sessions = [await open_session(stubs) for _ in range(4)]

    async def one(number: int) -> None:
        session = sessions[number % 4]
        request = f"storm/{number}"
        timeout_s = 0.02 + number % 7 / 100
        try:
            grant = await acquire(stubs, session, "storm", timeout_s, wait_ms=5_000, request_id=request)
        except grpc.aio.AioRpcError as error:
            if error.code() is not Code.DEADLINE_EXCEEDED:
                assert error.code() in (Code.ALREADY_EXISTS, Code.UNAVAILABLE), error
                return
            try:  # it may have happened: the repeat tells
                grant = await acquire(stubs, session, "storm", request_id=request)
            except grpc.aio.AioRpcError as again:
                assert again.code() is Code.ALREADY_EXISTS, again
                return
        if not grant.already_held:
            with contextlib.suppress(grpc.aio.AioRpcError):  # a call of the same session may have been undone with it
                await release(stubs, session, "storm", grant.token)

    for start in range(0, 200, 20):
        await asyncio.gather(*(one(number) for number in range(start, start + 20)))
    await eventually(lambda: row(shared, "storm") is None, what="nobody holds the lease")


@pytest.mark.gate
async def test_grant_to_cancelled_call_is_released(shared: Cluster) -> None:
    """Rules out that a cancelled acquire or release leaves a ghost.

    Cancelled at any moment, on its way, in line, or with the grant on its way back. A grant stays only if its answer
    had left before the sidecar could hear of the cancellation; then the repeat gives the same token.
    """
    seed = random.randrange(2**32)
    print(f"seed {seed}")
    rng = random.Random(seed)
    stubs = shared.stubs()
    codes = Counter[str]()
    holder = await open_session(stubs, ttl_ms=600_000)
    session = await open_session(stubs, ttl_ms=600_000)
    runtime = shared[0].runtime
    before = runtime.observe_request
    runtime.observe_request = lambda _, method, code, __: codes.update([method + code])
    answered = {}
    try:
        for number in range(200):
            name = f"given-up/{number}"
            contended = number % 4 == 0
            token = (await acquire(stubs, holder, name)).token if contended else 0
            call = asyncio.create_task(
                acquire(stubs, session, name, request_id=name, wait_ms=4_000 if contended else 0)
            )
            if number % 8 == 0:
                await eventually(lambda: machine(shared).counts()["waiters"])
                call.cancel()  # in line for certain
            await asyncio.wait([call], timeout=rng.random() / 200)
            if contended:
                releasing = asyncio.create_task(release(stubs, holder, name, token))
                await asyncio.wait([call], timeout=rng.random() / 200)
                call.cancel()
                await releasing
            call.cancel()
            await asyncio.wait([call])
            if not call.cancelled():
                answered[name] = call.result().token
        held = machine(shared).leases
        await eventually(
            # Fifty were granted to the holder.
            lambda: len(held("default", "given-up/", "", 999)) == codes["AcquireLeaseOK"] - 50 >= len(answered)
        )
    finally:
        runtime.observe_request = before
    assert codes["AcquireLeaseCANCELLED"] >= 25
    for lease in held("default", "given-up/", "", 999):
        assert not lease.waiters
        repeated = await acquire(stubs, session, lease.name, request_id=lease.name)
        assert repeated.token == lease.holders[0].token == answered.get(lease.name, repeated.token)
        await release(stubs, session, lease.name, repeated.token)
    assert not held("default", "given-up/", "", 999)


@pytest.mark.parametrize("error", [asyncio.CancelledError(), grpc.aio.InternalError("the call has ended")])
async def test_grant_is_released_if_response_cannot_be_sent(shared: Cluster, error: BaseException) -> None:
    session = await open_session(shared.stubs())
    request = lease_pb2.AcquireLeaseRequest(tenant="default", name="unsent", session_id=session)
    granted = []

    async def send(answer: Message) -> None:
        granted.append(row(shared, "unsent").holders[0].token)
        raise error

    with pytest.raises(type(error)):
        await answered_late(shared[0], "AcquireLease", request, send)
    assert granted
    await eventually(lambda: row(shared, "unsent") is None)


async def test_repeated_acquire_keeps_queue_position(shared: Cluster) -> None:
    stubs = shared.stubs()
    others = shared.stubs()
    holder = await open_session(stubs)
    waiter = await open_session(stubs)
    token = (await acquire(stubs, holder, "repeat")).token
    first = asyncio.ensure_future(acquire(stubs, waiter, "repeat", 30, wait_ms=20_000, request_id="again"))
    await in_line(shared, "repeat")
    name = row(shared, "repeat").waiters[0].waiter
    second = asyncio.ensure_future(acquire(others, waiter, "repeat", 30, wait_ms=15_000, request_id="again"))
    await eventually(lambda: row(shared, "repeat").waiters[0].waiter != name)
    first.cancel()
    await release(stubs, holder, "repeat", token)
    grant = await second
    assert (row(shared, "repeat").holders[0].session, row(shared, "repeat").holders[0].token) == (waiter, grant.token)
    repeated = await acquire(stubs, waiter, "repeat", wait_ms=1, request_id="again")
    assert repeated.token == grant.token


async def test_operator_can_release_and_transfer_lease(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    token = (await acquire(stubs, one, "operated")).token
    moved = await stubs.lease.TransferLease(
        lease_pb2.TransferLeaseRequest(
            tenant="default", name="operated", token=token, to_session_id=two, actor="ops", reason="drill"
        ),
        timeout=DEADLINE_S,
    )
    assert moved.token > token
    assert row(shared, "operated").holders[0].session == two
    request = lease_pb2.TransferLeaseRequest(
        tenant="default", name="operated", session_id=two, token=moved.token, to_session_id="gone"
    )
    invalid = await refused(stubs.lease.TransferLease(request, timeout=DEADLINE_S))
    assert (invalid.code, invalid.reason) == (Code.FAILED_PRECONDITION, "TRANSFER_TARGET_INVALID")
    await release(stubs, "", "operated", moved.token, actor="ops", reason="drill over")
    assert row(shared, "operated") is None


async def test_semaphore_admits_up_to_capacity(shared: Cluster) -> None:
    stubs = shared.stubs()
    sessions = [await open_session(stubs) for _ in range(3)]
    for session in sessions[:2]:
        await acquire(stubs, session, "slots", capacity=2)
    assert (await refused(acquire(stubs, sessions[2], "slots", capacity=2))).reason == "LEASE_HELD"
    mismatch = await refused(acquire(stubs, sessions[2], "slots"))
    assert (mismatch.code, mismatch.reason) == (Code.FAILED_PRECONDITION, "LEASE_CAPACITY_MISMATCH")
    lease = await get_lease(stubs, "slots")
    assert (lease.capacity, lease.holder_count) == (2, 2)


async def test_lease_pagination_is_stable_under_changes(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    names = [f"walk/{number:03}" for number in range(0, 40, 2)]
    for name in names:
        await acquire(stubs, session, name)
    seen: list[str] = []
    token = ""
    for step in range(100):
        request = lease_pb2.ListLeasesRequest(
            tenant="default", prefix="walk/", page_size=3, page_token=token, consistency=lease_pb2.CONSISTENCY_LOCAL
        )
        page = await stubs.lease.ListLeases(request, timeout=DEADLINE_S)
        seen += [lease.name for lease in page.leases]
        token = page.next_page_token
        if not token:
            break
        await acquire(stubs, session, f"walk/{2 * step + 1:03}")  # before, behind and beyond the walk
    assert sorted(set(seen)) == sorted(seen) == seen
    assert set(names) <= set(seen)


@pytest.mark.gate
async def test_list_page_stays_under_one_mebibyte(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=600_000)
    names = [f"bulk/{number:04}/" + "n" * 200 for number in range(1_500)]
    for start in range(0, len(names), 100):
        await asyncio.gather(
            *(acquire(stubs, session, name, metadata="m" * 1_024) for name in names[start : start + 100])
        )
    seen = []
    sizes = []
    token = ""
    while True:
        request = lease_pb2.ListLeasesRequest(tenant="default", prefix="bulk/", page_size=1_000, page_token=token)
        page = await stubs.lease.ListLeases(request, timeout=DEADLINE_S)
        seen += [lease.name for lease in page.leases]
        sizes.append(page.ByteSize())
        token = page.next_page_token
        if not token:
            break
    assert seen == names
    assert max(sizes) < 1 << 20
    assert len(sizes) >= 2


async def test_observe_streams_lease_changes(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    stream = stubs.lease.ObserveLease(lease_pb2.ObserveLeaseRequest(tenant="default", name="observed"))
    changes = aiter(stream)
    assert not (await anext(changes)).lease.holders
    token = (await acquire(stubs, session, "observed")).token
    held = await anext(changes)
    assert held.lease.holders[0].token == token
    await release(stubs, session, "observed", token)
    freed = await anext(changes)
    assert not freed.lease.holders
    assert freed.revision > held.revision
    stream.cancel()
    await eventually(lambda: ("default", "observed") not in _observed(shared))


def _observed(cluster: Cluster) -> Any:
    return cluster[0].runtime.proposer._subscribers and _notices(cluster).leases._by_key


def _notices(cluster: Cluster) -> Any:
    for subscriber, *_ in cluster[0].runtime.proposer._subscribers.values():
        owner = getattr(subscriber, "__self__", None)
        if hasattr(owner, "leases"):
            return owner
    raise AssertionError("nobody listens")


# ---- records ------------------------------------------------------------------------------------------------------


def begin(stubs: Stubs, session: str, key: str, timeout_s: float = DEADLINE_S, **fields: Any) -> Any:
    request = dedup_pb2.BeginRecordRequest(tenant="default", key=key, session_id=session, **fields)
    return stubs.dedup.BeginRecord(request, timeout=timeout_s)


def complete(stubs: Stubs, session: str, key: str, attempt: int = 1, result: bytes = b"r", **fields: Any) -> Any:
    request = dedup_pb2.CompleteRecordRequest(
        tenant="default", key=key, session_id=session, attempt=attempt, result=result, **fields
    )
    return stubs.dedup.CompleteRecord(request, timeout=DEADLINE_S)


def fail(stubs: Stubs, session: str, key: str, attempt: int, *, retryable: bool) -> Any:
    request = dedup_pb2.FailRecordRequest(
        tenant="default", key=key, session_id=session, attempt=attempt, retryable=retryable, error="e"
    )
    return stubs.dedup.FailRecord(request, timeout=DEADLINE_S)


async def test_idempotency_key_completes_once(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    new = await begin(stubs, one, "once", fingerprint=b"f", request_id="b1")
    assert (new.outcome, new.record.attempt, new.record.owner_session_id) == (dedup_pb2.BEGIN_OUTCOME_NEW, 1, one)
    repeat = await begin(stubs, one, "once", fingerprint=b"f", request_id="b1")
    assert repeat.outcome == dedup_pb2.BEGIN_OUTCOME_NEW
    other = await begin(stubs, two, "once", fingerprint=b"f")
    assert other.outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    mismatch = await refused(begin(stubs, two, "once", fingerprint=b"g"))
    assert (mismatch.code, mismatch.reason) == (Code.FAILED_PRECONDITION, "RECORD_MISMATCH")
    assert "the key 'once' and another payload" in mismatch.message
    assert not (await complete(stubs, one, "once")).already_completed
    assert (await complete(stubs, one, "once")).already_completed
    late = await refused(complete(stubs, one, "once", result=b"else"))
    assert (late.code, late.reason) == (Code.FAILED_PRECONDITION, "RECORD_RESULT_MISMATCH")
    done = await begin(stubs, two, "once", fingerprint=b"f")
    assert (done.outcome, done.record.result) == (dedup_pb2.BEGIN_OUTCOME_COMPLETED, b"r")
    assert done.record.state == dedup_pb2.RECORD_STATE_COMPLETED


async def test_waiting_begin_returns_completed_result(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "await")
    waiting = asyncio.ensure_future(begin(stubs, two, "await", 10, wait_ms=9_000))
    await eventually(lambda: len(_notices(shared).records))
    await complete(stubs, one, "await", result=b"the result")
    done = await waiting
    assert (done.outcome, done.record.result) == (dedup_pb2.BEGIN_OUTCOME_COMPLETED, b"the result")


async def test_waiting_begin_reports_a_lost_result(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "lost")
    waiting = asyncio.ensure_future(begin(stubs, two, "lost", 10, wait_ms=9_000))
    await eventually(lambda: len(_notices(shared).records))
    request = dedup_pb2.FailRecordRequest(
        tenant="default", key="lost", session_id=one, attempt=1, took_effect=True, error="too large"
    )
    await stubs.dedup.FailRecord(request, timeout=DEADLINE_S)
    assert (await waiting).outcome == (await begin(stubs, two, "lost")).outcome == dedup_pb2.BEGIN_OUTCOME_FAILED


async def test_waiting_begin_takes_over_after_failure(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "turn")
    waiting = asyncio.ensure_future(begin(stubs, two, "turn", 10, wait_ms=9_000, request_id="mine"))
    await eventually(lambda: len(_notices(shared).records))
    await fail(stubs, one, "turn", 1, retryable=True)
    mine = await waiting
    assert (mine.outcome, mine.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)
    repeat = await begin(stubs, two, "turn", 10, wait_ms=9_000, request_id="mine")
    assert (repeat.outcome, repeat.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)
    late = await refused(complete(stubs, one, "turn", 1))
    assert (late.code, late.reason) == (Code.FAILED_PRECONDITION, "ATTEMPT_STALE")


async def test_waiting_begin_times_out_as_in_progress(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "endless")
    assert (await begin(stubs, two, "endless", wait_ms=30)).outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    call = asyncio.ensure_future(begin(stubs, two, "endless", 10, wait_ms=9_000))
    await eventually(lambda: len(_notices(shared).records))
    call.cancel()
    await eventually(lambda: not len(_notices(shared).records))


async def test_record_is_fenced_failed_and_resolved(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    token = (await acquire(stubs, session, "fence")).token
    fence = dedup_pb2.Fence(lease_name="fence", token=token)
    begun = await begin(stubs, session, "fenced", fence=fence)
    assert begun.record.fence == fence
    await release(stubs, session, "fence", token)
    stale = await refused(complete(stubs, session, "fenced"))
    assert (stale.code, stale.reason) == (Code.FAILED_PRECONDITION, "FENCE_STALE")
    await fail(stubs, session, "fenced", 1, retryable=False)
    failed = await begin(stubs, session, "fenced", fence=None)
    assert (failed.outcome, failed.record.error) == (dedup_pb2.BEGIN_OUTCOME_FAILED, "e")
    resolved = await stubs.dedup.ResolveRecord(
        dedup_pb2.ResolveRecordRequest(
            tenant="default",
            key="fenced",
            attempt=1,
            resolution=dedup_pb2.RESOLUTION_COMPLETED,
            result=b"by hand",
            actor="ops",
            reason="checked the ledger",
        ),
        timeout=DEADLINE_S,
    )
    assert (resolved.record.state, resolved.record.result) == (dedup_pb2.RECORD_STATE_COMPLETED, b"by hand")


async def test_closing_owner_session_applies_owner_loss_policy_to_records(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "lost/retry")
    await begin(stubs, one, "lost/unknown", owner_loss=dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN)
    close = session_pb2.CloseSessionRequest(tenant="default", session_id=one)
    await stubs.session.CloseSession(close, timeout=DEADLINE_S)
    retried = await begin(stubs, two, "lost/retry")
    assert (retried.outcome, retried.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)
    assert (await begin(stubs, two, "lost/unknown")).outcome == dedup_pb2.BEGIN_OUTCOME_UNKNOWN
    request = dedup_pb2.ListRecordsRequest(tenant="default", prefix="lost/", state=dedup_pb2.RECORD_STATE_UNKNOWN)
    page = await stubs.dedup.ListRecords(request, timeout=DEADLINE_S)
    assert [record.key for record in page.records] == ["lost/unknown"]
    assert not page.next_page_token


async def test_record_list_is_paginated(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs)
    keys = [f"many/{number:03}" for number in range(30)]
    await asyncio.gather(*(begin(stubs, session, key) for key in keys))
    for key in keys[::3]:
        await complete(stubs, session, key, result=b"x" * 100)
    for state, expected in (
        (dedup_pb2.RECORD_STATE_UNSPECIFIED, keys),
        (dedup_pb2.RECORD_STATE_COMPLETED, keys[::3]),
    ):
        seen = []
        token = ""
        while True:
            request = dedup_pb2.ListRecordsRequest(
                tenant="default", prefix="many/", state=state, page_size=4, page_token=token
            )
            page = await stubs.dedup.ListRecords(request, timeout=DEADLINE_S)
            assert not any(record.result for record in page.records)
            seen += [record.key for record in page.records]
            token = page.next_page_token
            if not token:
                break
        assert seen == expected


# ---- limits -------------------------------------------------------------------------------------------------------


async def test_full_table_rejects_with_retry_delay(tmp_path: Any) -> None:
    limits = Limits(sessions_max=2, leases_max=1, records_max=1)
    async with running_cluster(tmp_path, limits=limits) as cluster:
        stubs = cluster.stubs()
        await eventually(lambda: cluster[0].runtime.proposer.machine.limits.records_max == 1)
        session = await open_session(stubs)
        await open_session(stubs)
        await acquire(stubs, session, "only")
        await begin(stubs, session, "only")
        for call, reason in (
            (open_session(stubs), "SESSIONS_FULL"),
            (acquire(stubs, session, "more"), "LEASES_FULL"),
            (begin(stubs, session, "more"), "RECORDS_FULL"),
        ):
            full = await refused(call)
            assert (full.code, full.reason, full.definite) == (Code.RESOURCE_EXHAUSTED, reason, True)
            assert full.detail.retry_delay_ms > 0


async def test_deadline_is_optional_when_configured(tmp_path: Any) -> None:
    async with running_cluster(tmp_path, require_deadline=False) as cluster:
        answer = await cluster.stubs().lease.GetLease(lease_pb2.GetLeaseRequest(tenant="default", name="any"))
        assert answer.read.linearizable
