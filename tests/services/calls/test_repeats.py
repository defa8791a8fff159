"""A client that lost an answer, or was told to try again: neither request id, the old one or a new one, harms it."""

from __future__ import annotations

from typing import Any

import grpc
import pytest
from tenure.v1 import dedup_pb2, job_pb2, lease_pb2, session_pb2

from tests.services.api import DEADLINE_S, Refusal, acquire, open_session, refused, release
from tests.services.cluster import Cluster, Stubs
from tests.services.work import apply, definition, last, trigger
from tests.support.waiting import eventually

pytestmark = pytest.mark.asyncio(loop_scope="module")

SUCCEEDED = job_pb2.OCCURRENCE_STATE_SUCCEEDED


async def begin(stubs: Stubs, session: str, key: str, **fields: Any) -> dedup_pb2.BeginRecordResponse:
    request = dedup_pb2.BeginRecordRequest(tenant="default", key=key, session_id=session, **fields)
    return await stubs.dedup.BeginRecord(request, timeout=DEADLINE_S)


async def fail(stubs: Stubs, session: str, key: str, attempt: int) -> None:
    request = dedup_pb2.FailRecordRequest(
        tenant="default", key=key, session_id=session, attempt=attempt, retryable=True
    )
    await stubs.dedup.FailRecord(request, timeout=DEADLINE_S)


async def claim(stubs: Stubs, session: str, name: str, **spec: Any) -> dict[str, Any]:
    """A run: what each of its calls names."""
    await apply(stubs, definition(name, **spec))
    await trigger(stubs, name)
    request = job_pb2.ClaimRunRequest(tenant="default", session_id=session, jobs=[name])
    run = (await stubs.job.ClaimRun(request, timeout=DEADLINE_S)).run
    return {"tenant": "default", "session_id": session, "run_id": run.run_id, "token": run.token}


@pytest.mark.slow
@pytest.mark.parametrize("way", ["released", "session expired", "lock delay"])
async def test_only_a_new_request_id_succeeds_after_a_rejection(shared: Cluster, way: str) -> None:
    stubs = shared.stubs()
    name = f"later {way}"
    one = await open_session(stubs, ttl_ms=60_000 if way == "released" else 4_000)
    two = await open_session(stubs)
    token = (await acquire(stubs, one, name, lock_delay_ms=500 if way == "lock delay" else 0)).token
    held = await refused(acquire(stubs, two, name, request_id=name))
    assert (held.reason, held.detail.retry_delay_ms > 0) == ("LEASE_HELD", True)
    if way == "released":
        await release(stubs, one, name, token)

    async def granted() -> bool:
        try:
            return (await acquire(stubs, two, name)).token > token
        except grpc.aio.AioRpcError as error:
            assert Refusal(error).reason in ("LEASE_HELD", "LOCK_DELAY")
            return False

    await eventually(granted, timeout_s=30)
    assert (await refused(acquire(stubs, two, name, request_id=name))).facts == held.facts


async def test_begin_does_not_wait_for_its_own_session(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    assert (await begin(stubs, one, "mine", request_id="lost")).outcome == dedup_pb2.BEGIN_OUTCOME_NEW
    for _ in range(2):
        again = await begin(stubs, one, "mine", request_id="anew", wait_ms=60_000)
        assert (again.outcome, again.yours, again.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS, True, 1)
    assert (await begin(stubs, two, "mine")).outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    request = dedup_pb2.CompleteRecordRequest(tenant="default", key="mine", session_id=one, attempt=1, result=b"r")
    await stubs.dedup.CompleteRecord(request, timeout=DEADLINE_S)
    assert not (await begin(stubs, one, "mine", request_id="anew")).yours
    after = await begin(stubs, one, "mine", request_id="after")
    assert (after.outcome, after.record.result) == (dedup_pb2.BEGIN_OUTCOME_COMPLETED, b"r")


async def test_only_a_new_begin_follows_the_failed_attempt_of_another(shared: Cluster) -> None:
    stubs = shared.stubs()
    one = await open_session(stubs)
    two = await open_session(stubs)
    await begin(stubs, one, "polled")
    for _ in range(2):
        assert (await begin(stubs, two, "polled", request_id="poll")).outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    await fail(stubs, one, "polled", 1)
    assert (await begin(stubs, two, "polled", request_id="poll")).outcome == dedup_pb2.BEGIN_OUTCOME_IN_PROGRESS
    for _ in range(2):
        mine = await begin(stubs, two, "polled", request_id="next poll")
        assert (mine.outcome, mine.record.attempt) == (dedup_pb2.BEGIN_OUTCOME_NEW, 2)


async def test_completed_call_can_be_repeated_with_new_request_id(shared: Cluster) -> None:
    stubs = shared.stubs()
    one, two = [await open_session(stubs, ttl_ms=60_000) for _ in range(2)]
    of: dict[str, Any] = {"tenant": "default", "session_id": one}
    freed, handed = [(await acquire(stubs, one, name)).token for name in ("freed", "handed")]
    final, later = [(await begin(stubs, one, key)).record.attempt for key in ("final", "later")]
    lease = stubs.lease
    dedup = stubs.dedup
    wishes: list[tuple[Any, Any]] = [
        (lease.ReleaseLease, lease_pb2.ReleaseLeaseRequest(**of, name="freed", token=freed)),
        (lease.TransferLease, lease_pb2.TransferLeaseRequest(**of, name="handed", token=handed, to_session_id=two)),
        (dedup.FailRecord, dedup_pb2.FailRecordRequest(**of, key="final", attempt=final, error="e")),
        (dedup.FailRecord, dedup_pb2.FailRecordRequest(**of, key="later", attempt=later, retryable=True)),
        (stubs.session.CloseSession, session_pb2.CloseSessionRequest(**of)),
    ]
    for ask, wish in wishes:
        assert await ask(wish, timeout=DEADLINE_S) == await ask(wish, timeout=DEADLINE_S), wish
    stranger = lease_pb2.ReleaseLeaseRequest(tenant="default", session_id=two, name="freed", token=freed)
    assert (await refused(lease.ReleaseLease(stranger, timeout=DEADLINE_S))).reason == "TOKEN_STALE"


async def test_completing_run_twice_succeeds(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "completed-twice")
    for name in ("first", "second", "second"):
        request = job_pb2.CompleteRunRequest(**run, result=b"r", request_id=name)
        assert (await stubs.job.CompleteRun(request, timeout=DEADLINE_S)).revision
    other = await refused(stubs.job.CompleteRun(job_pb2.CompleteRunRequest(**run, result=b"other"), timeout=DEADLINE_S))
    assert other.reason == "RUN_NOT_FOUND"
    stranger = job_pb2.CompleteRunRequest(**{**run, "session_id": await open_session(stubs)}, result=b"r")
    assert (await refused(stubs.job.CompleteRun(stranger, timeout=DEADLINE_S))).reason == "RUN_NOT_FOUND"
    row = await last(stubs, "completed-twice")
    assert (row.state, row.result, row.attempt) == (SUCCEEDED, b"r", 1)


async def test_failing_run_twice_reports_same_retry(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "failed-twice", retry={"initial_ms": 60_000, "jitter_percent": 0})
    request = job_pb2.FailRunRequest(**run, error="e", retryable=True)
    first, second = [await stubs.job.FailRun(request, timeout=DEADLINE_S) for _ in range(2)]
    assert first.retrying and second.retrying
    assert 0 < second.retry_in_ms <= first.retry_in_ms
    over = await refused(stubs.job.CompleteRun(job_pb2.CompleteRunRequest(**run), timeout=DEADLINE_S))
    assert over.reason == "RUN_NOT_FOUND", "it has failed"


async def test_acknowledging_interrupt_twice_succeeds(shared: Cluster) -> None:
    stubs = shared.stubs()
    session = await open_session(stubs, ttl_ms=60_000)
    run = await claim(stubs, session, "stopped-twice", interrupt_grace_ms=60_000)
    stop = job_pb2.InterruptRunRequest(tenant="default", run_id=run["run_id"], actor="me", reason="test")
    await stubs.job.InterruptRun(stop, timeout=DEADLINE_S)
    for _ in range(2):
        request = job_pb2.AcknowledgeInterruptRequest(**run, detail="half way")
        assert (await stubs.job.AcknowledgeInterrupt(request, timeout=DEADLINE_S)).revision
