"""Calls that nobody wants any more, and repeats of calls whose answer was lost.

They meet the real state machine, behind a log that the test holds back at will.
"""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from sidecar.core import commands
from sidecar.core.commands import CancelWait
from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.kernel import results
from sidecar.proposer import Failed, Failure
from sidecar.services.calls import waiting
from tests.services.calls.paused_log import DOUBT, KEYS, Calls, Log, answer_of, named, operation
from tests.support.waiting import eventually

SHED = Failed(failure=Failure.OVERLOADED, definite=True, message="too much to do")


@pytest.fixture(autouse=True)
def _insists_at_once(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(waiting, "RETRY_PAUSE_S", 0)


# ---- given up -------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("first", [None, DOUBT])
async def test_cancelled_call_is_answered_only_after_cleanup(first: Any) -> None:
    log = Log()
    session = log.session()
    log.outcomes = [first, SHED, SHED, DOUBT, DOUBT]
    call, answers = Calls(log).acquire(session, operation(session))
    call.give_up()
    assert await answer_of(answers) == "WAIT_CANCELLED"
    assert not log.holders()
    assert all(isinstance(each, CancelWait) for each in log.proposed[1:])


@pytest.mark.parametrize("order", [(0, 1), (1, 0)], ids=["old copy first", "new copy first"])
async def test_cancelled_operation_is_granted_at_most_once(order: tuple[int, int]) -> None:
    """Its stream broke, and the agent repeats it on a new one: two copies are under way, in any order."""
    log = Log()
    session = log.session()
    calls = Calls(log)
    log.held_back = []
    old, _ = calls.acquire(session, operation(session))
    old.give_up()
    old.drop()
    _, answers = calls.acquire(session, operation(session), given_up=True)
    cycles = [log.held_back[:1], log.held_back[1:]]
    log.held_back = None
    for copy in order:
        for cycle in cycles[copy]:
            cycle()
        await eventually(lambda: not log.holders())
    assert await answer_of(answers) == "WAIT_CANCELLED"
    assert len(log.granted()) <= 1
    assert not log.holders()


async def test_late_duplicate_of_cancelled_acquire_is_not_granted() -> None:
    log = Log()
    session = log.session()
    calls = Calls(log)
    first, answers = calls.acquire(session, operation(session))
    first.give_up()
    assert await answer_of(answers) == "WAIT_CANCELLED"
    _, late = calls.acquire(session, operation(session))  # a stream that is over has taken it in before
    assert await answer_of(late) == "REQUEST_ID_REUSED"
    assert len(log.granted()) == 1 and not log.holders()


async def test_indefinite_acquire_is_undone_without_second_grant() -> None:
    """The answer was in doubt, and the agent has given up since: it sends the operation again only to have it undone,
    and the cancel of the first try is under way."""
    log = Log()
    session = log.session()
    calls = Calls(log)
    log.outcomes = [DOUBT]
    log.held_back = []
    _, in_doubt = calls.acquire(session, operation(session))
    log.held_back.pop(0)()
    assert len(in_doubt) == 1 and log.holders()
    _, answers = calls.acquire(session, operation(session), given_up=True)
    cycles = log.held_back
    log.held_back = None
    for cycle in cycles:
        cycle()
    assert await answer_of(answers) == "WAIT_CANCELLED"
    assert len(log.granted()) == 1 and not log.holders()


async def test_cancelled_unary_call_can_be_repeated() -> None:
    log = Log()
    session = log.session()
    calls = Calls(log)
    first, answers = calls.acquire(session, named("ask"))
    first.give_up()
    assert await answer_of(answers) == "WAIT_CANCELLED"
    _, again = calls.acquire(session, named("ask"))
    assert (await answer_of(again)).token
    assert log.holders() == [session]


async def test_cancel_does_not_undo_grant_reported_to_another_call() -> None:
    """Both are of one session. The cancel of the first is under way when the second hears that it holds the lease."""
    log = Log()
    session = log.session()
    calls = Calls(log)
    first, _ = calls.acquire(session, named("first"))
    await eventually(log.holders)
    log.held_back = []
    first.give_up()
    cancel = log.held_back
    log.held_back = None
    _, answers = calls.acquire(session, named("second"))
    assert (await answer_of(answers)).already_held
    for cycle in cancel:
        cycle()
    assert log.holders() == [session]


@KEYS
@pytest.mark.parametrize(
    "failure",
    [
        Failed(failure=Failure.DEADLINE, definite=True, message="it was not applied"),
        Failed(failure=Failure.NO_LEADER, definite=True, message="it was not applied"),
        SHED,
        results.reject(results.Reason.EXPIRED_REQUEST, "it was not applied"),
        results.reject(results.Reason.REQUESTS_FULL, "it was not applied"),
    ],
    ids=["deadline", "no leader", "overloaded", "expired", "full"],
)
@pytest.mark.parametrize("is_cancelled", [False, True])
async def test_queued_acquire_is_undone_if_its_next_proposal_fails(key, failure, is_cancelled) -> None:
    """Another wait of the session ends just before the grant, so the call proposes its request again."""
    log = Log()
    holder = log.session("a")
    session = log.session("b")
    calls = Calls(log)
    token = (await answer_of(calls.acquire(holder, named("hold"))[1])).token
    call, answers = calls.acquire(session, key(session), wait_ms=50_000)
    await eventually(lambda: log.machine.is_queued("default", "job", session, "w2"))
    log.outcomes = [failure]
    log.held_back = []
    other = {"tenant": "default", "name": "job", "session": session, "waiter": "other"}
    log.apply(commands.AcquireLease(**other, wait_ms=50_000))
    log.apply(CancelWait(**other))
    log.apply(commands.ReleaseLease(tenant="default", name="job", session=holder, token=token))
    await eventually(lambda: log.held_back)
    assert log.holders() == [session]

    if is_cancelled:
        call.give_up()
    (fail,) = log.held_back
    log.held_back = None
    fail()
    assert await answer_of(answers) == ("WAIT_CANCELLED" if is_cancelled else "OUTCOME_UNKNOWN")
    assert "not applied" not in answers[0].message
    await eventually(lambda: not log.holders())


async def test_failed_first_proposal_is_reported_as_not_applied() -> None:
    log = Log()
    session = log.session()
    log.outcomes = [SHED]
    _, answers = Calls(log).acquire(session, named("ask"), wait_ms=50_000)
    assert await answer_of(answers) == "OVERLOADED"
    assert len(log.proposed) == 1


async def test_begin_cancelled_before_queueing_reports_cancellation() -> None:
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    await answer_of(calls.begin(one, operation(one))[1])
    call, answers = calls.begin(two, operation(two), wait_ms=50_000)
    call.give_up()
    assert await answer_of(answers) == "WAIT_CANCELLED"


@pytest.mark.parametrize("how", ["before", "after", "in doubt", "in doubt, and never applied"])
async def test_unanswered_begin_without_request_id_releases_its_key(how: str) -> None:
    """A unary begin without a request id whose answer never arrives: its key must not stay taken."""
    log = Log()
    session = log.session()
    log.outcomes = [DOUBT] if how == "in doubt" else []
    log.held_back = [] if how == "in doubt, and never applied" else None
    call, answers = Calls(log).begin(session, named("fresh"), repeatable=False)
    if how == "before":
        call.give_up()
    if log.held_back is not None:
        log.held_back = None
        call._on_outcome(DOUBT)
    await eventually(lambda: answers)
    if how == "after":
        call.give_up()
    if how == "in doubt, and never applied":
        await eventually(lambda: len(log.proposed) == 2)
        await asyncio.sleep(0)
        assert log.machine.record("default", "mail") is None
    else:
        await eventually(lambda: (row := log.machine.record("default", "mail")) and row.state is RecordState.RETRYABLE)


# ---- repeated -------------------------------------------------------------------------------------------------------


@KEYS
@pytest.mark.parametrize("queued", [False, True], ids=["at once", "in line"])
@pytest.mark.parametrize("lost", ["released", "transferred", "taken back"])
async def test_repeated_acquire_does_not_return_lease_that_was_lost(key: Any, queued: bool, lost: str) -> None:
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    if queued:
        before = (await answer_of(calls.acquire(two, named("before"))[1])).token
        _, first = calls.acquire(one, key(one), wait_ms=50_000)
        await eventually(lambda: (lease := log.machine.lease("default", "job")) and lease.waiters)
        log.apply(commands.ReleaseLease(tenant="default", name="job", token=before, session=two))
    else:
        _, first = calls.acquire(one, key(one))
    token = (await answer_of(first)).token
    if lost == "transferred":
        log.apply(
            commands.TransferLease(tenant="default", name="job", token=token, to_session=two, actor="op", reason="test")
        )
    else:
        by = {"session": one} if lost == "released" else {"actor": "op", "reason": "test"}
        log.apply(commands.ReleaseLease(tenant="default", name="job", token=token, **by))
        assert (await answer_of(calls.acquire(two, named("next"))[1])).token > token
    assert log.holders() == [two]
    _, again = calls.acquire(one, key(one), wait_ms=50_000 if queued else 0)
    assert await answer_of(again) == "LEASE_HELD"
    assert log.holders() == [two]


@KEYS
async def test_repeated_acquire_returns_same_token_while_lease_is_held(key: Any) -> None:
    log = Log()
    session = log.session()
    calls = Calls(log)
    first, second = [await answer_of(calls.acquire(session, key(session))[1]) for _ in range(2)]
    assert first.token == second.token


async def test_repeated_acquire_does_not_return_lease_revoked_by_kill() -> None:
    log = Log()
    session = log.session()
    calls = Calls(log)
    await answer_of(calls.acquire(session, operation(session))[1])
    log.apply(commands.SetSwitch(tenant="default", job="", mode=commands.SwitchMode.KILL, actor="op", reason="test"))
    assert await answer_of(calls.acquire(session, operation(session))[1]) == "LEASE_HELD"


async def test_only_a_new_id_acquires_after_a_rejection() -> None:
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    token = (await answer_of(calls.acquire(one, named("first"))[1])).token
    for _ in range(2):
        assert await answer_of(calls.acquire(two, named("ask"))[1]) == "LEASE_HELD"
    log.apply(commands.ReleaseLease(tenant="default", name="job", token=token, session=one))
    assert await answer_of(calls.acquire(two, named("ask"))[1]) == "LEASE_HELD"
    granted = [(await answer_of(calls.acquire(two, named("new"))[1])).token for _ in range(3)]
    assert granted[0] > token and set(granted) == {granted[0]}


@KEYS
@pytest.mark.parametrize("ended", ["failed", "completed", "by another"])
async def test_repeated_begin_of_an_ended_attempt_is_stale(key: Any, ended: str) -> None:
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    begun = await answer_of(calls.begin(one, key(one))[1])
    assert begun.record.attempt == 1
    attempt: dict[str, Any] = {"tenant": "default", "key": "mail", "session": one, "attempt": 1}
    if ended == "completed":
        log.apply(commands.CompleteRecord(**attempt, result=b"done"))
    else:
        log.apply(commands.FailRecord(**attempt, retryable=True))
    if ended == "by another":
        assert (await answer_of(calls.begin(two, named("next"))[1])).record.attempt == 2
    assert await answer_of(calls.begin(one, key(one))[1]) == "ATTEMPT_STALE"


# ---- applied together with the end of its grant ---------------------------------------------------------------------


async def answer_after(log: Log, answers: list[Any], key: Any, ending: Any) -> Any:
    """Apply the held proposal and ``ending`` before the call gets its result, as one batch does."""
    assert log.held_back is not None
    (respond,) = log.held_back
    result = log.apply(log.proposed[-1], key)
    assert not isinstance(log.apply(ending), results.Rejected)
    log.apply = lambda *args, **options: result  # type: ignore[method-assign]
    respond()
    (error,) = answers
    return error


@KEYS
@pytest.mark.parametrize("resolution", list(commands.Resolution))
async def test_begin_applied_with_its_resolve_is_stale(key: Any, resolution: commands.Resolution) -> None:
    log = Log()
    session = log.session()
    log.held_back = []
    _, answers = Calls(log).begin(session, key(session))
    resolve = commands.ResolveRecord(
        tenant="default", key="mail", attempt=1, resolution=resolution, actor="op", reason="test"
    )
    error = await answer_after(log, answers, key(session), resolve)
    assert (error.reason, error.facts["lost_attempt"]) == ("ATTEMPT_STALE", "1")


@KEYS
@pytest.mark.parametrize(("call", "fact"), [("begin", "lost_attempt"), ("acquire", "lost_token")])
async def test_grant_that_ends_with_its_session_is_named(key: Any, call: str, fact: str) -> None:
    log = Log()
    session = log.session()
    log.held_back = []
    _, answers = getattr(Calls(log), call)(session, key(session))
    error = await answer_after(log, answers, key(session), commands.CloseSession(tenant="default", session=session))
    assert (error.reason, error.facts[fact]) == ("SESSION_NOT_FOUND", "1")
