"""Calls that nobody wants any more, and repeats of calls whose answer was lost.

They meet the real state machine, behind a log that the test holds back at will.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Any

import pytest

from sidecar.core import commands
from sidecar.core.commands import CancelWait, RequestKey, Stamp
from sidecar.core.coordination.records import RecordState
from sidecar.core.kernel import results
from sidecar.core.kernel.events import Kind
from sidecar.core.machine import Machine
from sidecar.proposer import Failed, Failure, Outcome
from sidecar.services.calls import waiting
from sidecar.services.calls.errors import ApiError
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.leases import AcquireCall
from sidecar.services.records import BeginCall
from tests.support.waiting import eventually

DOUBT = Failed(failure=Failure.DEADLINE, definite=False, message="not known")
SHED = Failed(failure=Failure.OVERLOADED, definite=True, message="too much to do")


class Log:
    """A proposer whose log is applied in order, one request a cycle. ``outcomes`` come in place of the next ones;
    a doubtful request is in the log all the same."""

    def __init__(self) -> None:
        self.machine = Machine()
        self.proposed: list[Any] = []
        self.outcomes: list[Failed | None] = []
        self.held_back: list[Callable[[], None]] | None = None
        self._subscribers: list[Any] = []
        self._now_ms = 1_000

    def subscribe(self, events: Any, _: Any = None) -> None:
        self._subscribers.append(events)

    def cluster_now_ms(self) -> int:
        return self._now_ms

    def apply(self, command: Any, key: RequestKey | None = None, *, recall: bool = False) -> Any:
        self._now_ms += 1
        request = commands.Request(command=command, key=key, not_after_ms=int(recall))
        result, events = self.machine.apply(Stamp(self._now_ms, self._now_ms), request)
        for subscriber in self._subscribers:
            asyncio.get_running_loop().call_soon(subscriber, events)
        return result

    def submit(
        self,
        command: Any,
        done: Callable[[Outcome], None],
        *,
        timeout_ms: int,
        key: RequestKey | None = None,
        recall: bool = False,
        **_: Any,
    ) -> int:
        self.proposed.append(command)
        outcome = self.outcomes.pop(0) if self.outcomes else None

        def cycle() -> None:
            if outcome is None:
                done(self.apply(command, key, recall=recall))
                return
            if not outcome.definite:
                self.apply(command, key, recall=recall)
            done(outcome)

        if self.held_back is None:
            asyncio.get_running_loop().call_soon(cycle)
        else:
            self.held_back.append(cycle)
        return 1

    def session(self, suffix: str = "a") -> str:
        session: str = self.apply(commands.OpenSession(tenant="default", suffix=suffix, ttl_ms=60_000)).session
        return session

    def granted(self) -> list[int]:
        return [event.token for event in self.machine.events_from(1, 1_000) if event.kind is Kind.LEASE_GRANTED]

    def holders(self) -> list[str]:
        lease = self.machine.lease("default", "job")
        return [holder.session for holder in lease.holders] if lease is not None else []


class Calls:
    """A log as services use it: the calls for one name or key, each with its response."""

    def __init__(self, log: Any) -> None:
        self.log = log
        self.notices = EventDispatcher(self.log)
        self._number = 0

    def acquire(
        self, session: str, key: RequestKey, *, wait_ms: int = 0, given_up: bool = False
    ) -> tuple[Any, list[Any]]:
        self._number += 1
        command = commands.AcquireLease(
            tenant="default", name="job", session=session, wait_ms=wait_ms, waiter=f"w{self._number}"
        )
        answers: list[Any] = []
        return AcquireCall(
            self.log, self.notices, command, key, 60_000, answers.append, named=True, given_up=given_up
        ), answers

    def begin(
        self, session: str, key: RequestKey, *, wait_ms: int = 0, repeatable: bool = True
    ) -> tuple[Any, list[Any]]:
        command = commands.BeginRecord(tenant="default", key="mail", session=session)
        answers: list[Any] = []
        call = BeginCall(self.log, self.notices, command, key, wait_ms, 60_000, answers.append, repeatable=repeatable)
        return call, answers


def operation(session: str, number: int = 1) -> RequestKey:
    return RequestKey("default", session, "", number)


def named(name: str) -> RequestKey:
    return RequestKey("default", "", name)


async def answer_of(answers: list[Any]) -> Any:
    await eventually(lambda: answers)
    (given,) = answers
    return given.reason if isinstance(given, ApiError) else given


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


KEYS = pytest.mark.parametrize("key", [operation, lambda _: named("ask")], ids=["stream", "unary"])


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


async def test_rejected_acquire_succeeds_on_repeat_once_lease_is_free() -> None:
    """ "Try again in a second" must help also with the same request id. And whoever was granted it then, is told so."""
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    token = (await answer_of(calls.acquire(one, named("first"))[1])).token
    for _ in range(2):
        assert await answer_of(calls.acquire(two, named("ask"))[1]) == "LEASE_HELD"
    log.apply(commands.ReleaseLease(tenant="default", name="job", token=token, session=one))
    granted = [(await answer_of(calls.acquire(two, named("ask"))[1])).token for _ in range(3)]
    assert granted[0] > token and set(granted) == {granted[0]}


@KEYS
@pytest.mark.parametrize("ended", ["failed", "completed", "by another"])
async def test_repeated_begin_returns_completed_result(key: Any, ended: str) -> None:
    log = Log()
    one = log.session("a")
    two = log.session("b")
    calls = Calls(log)
    begun = await answer_of(calls.begin(one, key(one))[1])
    assert begun.record.attempt == 1
    attempt: dict[str, Any] = {"tenant": "default", "key": "mail", "session": one, "attempt": 1}
    if ended == "completed":
        log.apply(commands.CompleteRecord(**attempt, result=b"done"))
        again = await answer_of(calls.begin(one, key(one))[1])
        assert (again.outcome, again.record.result) == (int(results.BeginOutcome.COMPLETED), b"done")
        return
    log.apply(commands.FailRecord(**attempt, retryable=True))
    if ended == "by another":
        assert (await answer_of(calls.begin(two, named("next"))[1])).record.attempt == 2
    assert await answer_of(calls.begin(one, key(one))[1]) == "ATTEMPT_STALE"
