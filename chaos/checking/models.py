"""Sequential models of a lease, a record and a switch, for the linearizability search.

Each model is built from the operations on one lease, record or switch, and does not change afterwards. Besides the
operations that got a response, a model allows for changes that no client observed:

* If the response to an acquire, begin or set was lost, the request may have taken effect at any time after it started.
  This matters only when a client sees a token, attempt or id that no response had returned. Each such number must be
  explained by its own lost response. The numbers increase, so the lowest one needs one earlier request with a lost
  response, the next one needs two, and so on.
* If the response to a release, complete, fail or clear was lost, that request may also have taken
  effect after it started.
* A lease expires when its holder's session ends, but never while the holder still relies on the lease. An attempt on a
  record also ends with its session, but never before the last time that the session was known to be alive.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Mapping, Sequence
from typing import Literal, NamedTuple

from chaos.checking.search import Call
from chaos.history import Belief, Operation

NEVER_US = 1 << 62
# Actions that succeed only if the session is alive.
SESSION_ACTIONS = ("acquire", "begin", "complete", "fail")


def answered_calls(operations: Iterable[Operation]) -> list[Call]:
    """Return the operations that must be linearized.

    Rejected operations had no effect and are omitted. A "lease is held" rejection is kept, because it reveals the
    holder and so acts as a read.
    """
    calls = []
    for each in operations:
        if each.end_us is None or each.stale_ms:
            continue
        reveals_holder = each.outcome == "refused" and each.state == "held" and each.token
        if each.outcome == "done" or reveals_holder:
            calls.append(Call(each.start_us, each.end_us, each))
    return calls


def _unanswered_operations(operations: Iterable[Operation], action: str) -> list[Operation]:
    """Return the operations of this action that have an unknown outcome, ordered by start time."""
    found = [each for each in operations if each.action == action and each.outcome == "unknown"]
    return sorted(found, key=lambda each: each.start_us)


def _by_lost_answers(unnamed: Iterable[int], lost: Sequence[Operation]) -> dict[int, int]:
    """Map each token, attempt or id that no response returned to the earliest time at which it could have been issued.

    Each of these numbers must come from a different request in ``lost``, whose responses never arrived.
    """
    return {number: asked.start_us for number, asked in zip(sorted(unnamed), lost, strict=False)}


class LeaseModel:
    """The model of a lease.

    The state is the latest fencing token. It is positive while the lease is held, negated once the lease is free, and 0
    before the first grant.
    """

    initial = 0

    def __init__(self, operations: Sequence[Operation], beliefs: Iterable[Belief], named: Collection[int]) -> None:
        """Build the model.

        ``named`` holds the fencing tokens that clients received for any lease, not only for this one. The other leases
        matter because all leases share one token counter.
        """
        confirmed = [each for each in operations if each.action == "acquire" and each.outcome == "done"]
        self._session = {each.token: each.session for each in reversed(confirmed)}
        lost = _unanswered_operations(operations, "acquire")
        self._granted_from_us = _by_lost_answers(
            (token for token in _seen_tokens(operations) if token not in named), lost
        )
        asked_us = {each.session: each.start_us for each in reversed(lost) if each.session}
        # A retried acquire may return a token that was granted to an earlier acquire of the same session, whose
        # response was lost. So other clients may have seen the token since that earlier acquire started.
        for token, session in self._session.items():
            self._granted_from_us[token] = asked_us.get(session, NEVER_US)
        self._free_from_us: dict[int, int] = {}
        for belief in beliefs:
            self._free_from_us[belief.token] = max(belief.until_us, self._free_from_us.get(belief.token, 0))
        for each in _unanswered_operations(operations, "release"):
            self._free_from_us[each.token] = min(each.start_us, self._free_from_us.get(each.token, 0))

    def step(self, state: int, operation: Operation, latest_us: int) -> int | None:
        token = operation.token
        match operation.action, operation.state:
            case "acquire", "held":
                return self._observe_holder(state, token, latest_us)
            case "acquire", _:
                return self._apply_grant(state, operation, latest_us)
            case "release", _:
                return -token if state == token else state
            case ("look", _) | ("check", "current"):
                return self._observe_holder(state, token, latest_us) if token else self._free(state, latest_us)
            case "check", "stale":
                return self._free(state, latest_us) if state == token else state
            case "check", "unknown":
                return state if token > abs(state) else None
        return state

    def number(self, operation: Operation) -> int | None:
        shows = operation.action in ("acquire", "look") or operation.state == "current"
        return operation.token or None if shows else None

    def describe(self, state: int) -> str:
        if state > 0:
            return f"was held with token {state}"
        return f"was free, and {-state} its last token" if state else "was never held"

    def _apply_grant(self, state: int, operation: Operation, latest_us: int) -> int | None:
        """Apply a successful acquire. A repeated acquire returns the same token, but only to the same session."""
        token = operation.token
        if self._session[token] != operation.session:
            return None
        if state == token:
            return state
        return token if token > abs(state) and self._free(state, latest_us) is not None else None

    def _observe_holder(self, state: int, token: int, latest_us: int) -> int | None:
        if state == token:
            return state
        unobserved = token > abs(state) and self._granted_from_us.get(token, NEVER_US) <= latest_us
        return token if unobserved and self._free(state, latest_us) is not None else None

    def _free(self, state: int, latest_us: int) -> int | None:
        if state <= 0:
            return state
        return -state if self._free_from_us.get(state, 0) <= latest_us else None


def _seen_tokens(operations: Iterable[Operation]) -> set[int]:
    """Return the tokens that reads, checks and rejected acquires reported as held."""
    seen = set()
    for call in answered_calls(operations):
        each = call.operation
        if each.action == "look" or each.state in ("held", "current"):
            seen.add(each.token)
    return seen - {0}


class RecordState(NamedTuple):
    """The state of a record. In phase ``free``, the next attempt is ``attempt`` + 1. An unused key has attempt 0."""

    phase: Literal["free", "running", "completed", "failed", "unknown"]
    attempt: int
    value: str = ""


class RecordModel:
    initial = RecordState("free", 0)

    def __init__(self, operations: Sequence[Operation], last_alive_us: Mapping[str, int]) -> None:
        """Build the model. ``last_alive_us`` maps each session to the last time that it was known to be alive."""
        begun = [each for each in operations if each.action == "begin" and each.state == "new"]
        self._session = {each.attempt: each.session for each in reversed(begun) if each.outcome == "done"}
        last = max((each.attempt for each in operations), default=0)
        unnamed = [attempt for attempt in range(1, last + 1) if attempt not in self._session]
        lost = _unanswered_operations(operations, "begin")
        self._begun_from_us = _by_lost_answers(unnamed, lost)
        self._unobserved = {each.session for each in lost}
        self._lost_from_us = {attempt: last_alive_us.get(each, 0) for attempt, each in self._session.items()}
        # (earliest time, resulting state) for each complete or final fail whose response was lost
        self._ends: list[tuple[int, RecordState]] = []
        for each in _unanswered_operations(operations, "complete"):
            self._ends.append((each.start_us, RecordState("completed", each.attempt, each.value)))
        for each in _unanswered_operations(operations, "fail"):
            if each.state == "final":
                self._ends.append((each.start_us, RecordState("failed", each.attempt, each.value)))
            else:
                self._lost_from_us[each.attempt] = min(each.start_us, self._lost_from_us.get(each.attempt, 0))

    def step(self, state: RecordState, operation: Operation, latest_us: int) -> RecordState | None:
        attempt = operation.attempt
        value = operation.value
        match operation.action, operation.state:
            case "begin", "new":
                free = self._free(state, attempt - 1, latest_us)
                return free and RecordState("running", attempt)
            case (("begin" | "read"), "in_progress"):
                return self._running(state, attempt, latest_us)
            case (("begin" | "read"), ("completed" | "failed") as phase):
                return self._observe_result(state, phase, value, latest_us)
            case (("begin" | "read"), "unknown"):
                known = state == RecordState("unknown", attempt)
                return state if known else self._owner_lost(state, attempt, "unknown", latest_us)
            case "read", "retryable":
                return self._free(state, attempt, latest_us)
            case "read", "absent":
                return self._free(state, 0, latest_us)
            case "complete", _:
                done = RecordState("completed", attempt, value)
                return done if state == done or self._own(state, operation, latest_us) else None
            case "fail", how:
                own = self._own(state, operation, latest_us)
                ended = RecordState("failed", attempt, value) if how == "final" else RecordState("free", attempt)
                return own and ended
        return state

    def _own(self, state: RecordState, operation: Operation, latest_us: int) -> RecordState | None:
        """Return the state in which the operation's attempt is running.

        Return None if that attempt cannot be running, or does not belong to the operation's session.
        """
        attempt = operation.attempt
        session = operation.session
        mine = self._session[attempt] == session if attempt in self._session else session in self._unobserved
        return self._running(state, attempt, latest_us) if mine else None

    def number(self, operation: Operation) -> int | None:
        return None if operation.state in ("completed", "failed") else operation.attempt

    def describe(self, state: RecordState) -> str:
        if state.phase == "free":
            return f"was free for attempt {state.attempt + 1}"
        return f"was {state.phase} in attempt {state.attempt}" + (f" with {state.value!r}" if state.value else "")

    def _running(self, state: RecordState, attempt: int, latest_us: int) -> RecordState | None:
        """Return the state in which ``attempt`` is running, or None if that is impossible.

        Attempts that no client saw may have run between ``state`` and ``attempt``.
        """
        running = RecordState("running", attempt)
        if state == running:
            return state
        if state.phase == "running":
            lost = self._lost_from_us.get(state.attempt, 0) <= latest_us
        else:
            lost = state.phase == "free"
        unnamed = range(state.attempt + 1, attempt + 1)
        if not lost or not unnamed or any(self._session.get(each) is not None for each in unnamed):
            return None
        return running if self._begun_from_us.get(attempt, NEVER_US) <= latest_us else None

    def _free(self, state: RecordState, attempt: int, latest_us: int) -> RecordState | None:
        if state == RecordState("free", attempt):
            return state
        return self._owner_lost(state, attempt, "free", latest_us)

    def _owner_lost(
        self, state: RecordState, attempt: int, phase: Literal["free", "unknown"], latest_us: int
    ) -> RecordState | None:
        """Return the state after the attempt's session has ended, or None. The record's policy determines ``phase``."""
        running = self._running(state, attempt, latest_us)
        lost = running and self._lost_from_us.get(attempt, 0) <= latest_us
        return RecordState(phase, attempt) if lost else None

    def _observe_result(self, state: RecordState, phase: str, value: str, latest_us: int) -> RecordState | None:
        if (state.phase, state.value) == (phase, value):
            return state
        for from_us, end in self._ends:
            fits = (end.phase, end.value) == (phase, value) and from_us <= latest_us
            if fits and self._running(state, end.attempt, latest_us):
                return end
        return None


class SwitchState(NamedTuple):
    """The most recently set switch. ``mode`` is empty if no switch is active."""

    number: int
    mode: str = ""


STRENGTH = {"": 0, "pause": 1, "drain": 2, "kill": 3}


class SwitchModel:
    """The model of a job's switch. A switch id is a letter followed by an increasing number."""

    initial = SwitchState(0)

    def __init__(self, operations: Sequence[Operation]) -> None:
        confirmed = {each.value for each in operations if each.action == "set" and each.outcome == "done"} | {""}
        modes = {each.value: "" for each in operations if each.action == "clear"}
        modes |= {each.value: each.state for each in operations if each.action == "read"}
        lost = _unanswered_operations(operations, "set")
        self._set_from_us: dict[int, int] = {}
        # If no client read a switch, its mode is unknown (""), so any `set` with a lost response may have set it.
        for mode in dict.fromkeys(modes.values()):
            unnamed = [number_of(switch) for switch, its in modes.items() if its == mode and switch not in confirmed]
            fitting = [each for each in lost if mode in ("", each.state)]
            self._set_from_us |= _by_lost_answers(unnamed, fitting)
        self._cleared_from_us = {
            number_of(each.value): each.start_us
            for each in reversed(_unanswered_operations(operations, "clear"))
            if each.value
        }

    def step(self, state: SwitchState, operation: Operation, latest_us: int) -> SwitchState | None:
        number = number_of(operation.value)
        match operation.action:
            case "set":
                weaker = STRENGTH.get(operation.state, 0) < STRENGTH.get(state.mode, 0)
                if number <= state.number or (weaker and self._none(state, latest_us) is None):
                    return None
                return SwitchState(number, operation.state)
            case "clear":
                in_force = state.number == number and state.mode
                return SwitchState(number) if in_force or self._unobserved(state, number, latest_us) else None
            case "read" if number:
                shown = SwitchState(number, operation.state)
                return shown if state == shown or self._unobserved(state, number, latest_us) else None
            case "read":
                return self._none(state, latest_us)
        return state

    def number(self, operation: Operation) -> int | None:
        return number_of(operation.value) or None

    def describe(self, state: SwitchState) -> str:
        return f"was set to {state.mode} by k{state.number}" if state.mode else "was not set"

    def _unobserved(self, state: SwitchState, number: int, latest_us: int) -> bool:
        return number > state.number and self._set_from_us.get(number, NEVER_US) <= latest_us

    def _none(self, state: SwitchState, latest_us: int) -> SwitchState | None:
        if not state.mode:
            return state
        return SwitchState(state.number) if self._cleared_from_us.get(state.number, NEVER_US) <= latest_us else None


def number_of(switch: str) -> int:
    """Return the number in a switch id, or 0 if there is none."""
    digits = switch[1:]
    return int(digits) if digits.isdecimal() else 0


def last_signs_of_life(operations: Iterable[Operation], beliefs: Iterable[Belief]) -> dict[str, int]:
    """Return the last time that each session was known to be alive, from its successful operations and held leases."""
    last: dict[str, int] = {}
    sessions: dict[tuple[str, int], str] = {}
    for each in operations:
        if each.outcome == "done" and each.session and each.action in SESSION_ACTIONS:
            last[each.session] = max(each.start_us, last.get(each.session, 0))
            if each.action == "acquire":
                sessions[each.subject, each.token] = each.session
    for belief in beliefs:
        session = sessions.get((belief.subject, belief.token))
        if session:
            last[session] = max(belief.until_us, last[session])
    return last
