"""The linearizability search: find an order in which each operation takes effect between its start and its end.

A history with such an order is linearizable (Herlihy and Wing 1990). The algorithm is that of Wing and Gong (1993),
with Lowe's memoization (2017). It places operations one at a time, backtracks when none fits, and never revisits a
configuration (the set of placed operations and the resulting state).

These rules keep the search close to linear:

1. The history is split wherever no operation is in flight. Only the possible states carry over to the next part.
2. A read that matches the current state is placed immediately, without trying alternatives, because placing it later
   could not help.
3. Operations with numbers (tokens, attempts, switch ids) are tried only in the order of those numbers.
4. Only operations with a response are placed. The model accounts for lost responses and expiring leases, and applies
   them only when the next operation requires it.
5. The effort is limited. A subject that exceeds the limit is reported as undecided.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from typing import Any, Generic, NamedTuple, Protocol, TypeVar

from chaos.history import Operation

State = TypeVar("State", bound=Hashable)
# Maximum configurations to explore per subject. Reaching it takes a few seconds and a few hundred megabytes.
EFFORT_MAX = 400_000


class Call(NamedTuple):
    """An operation that got a response, with the interval in which it took effect."""

    start_us: int
    end_us: int
    operation: Operation


def is_read(operation: Operation) -> bool:
    """Return whether the operation leaves the state unchanged, wherever it is placed."""
    if operation.outcome != "done" or operation.action in ("look", "check", "read"):
        return True
    return operation.action == "begin" and operation.state != "new"


class Model(Protocol[State]):
    """The sequential specification of one lease, record or switch. Its methods have no side effects."""

    @property
    def initial(self) -> State: ...

    def step(self, state: State, operation: Operation, latest_us: int) -> State | None:
        """Return the state after the operation, or None if its response is impossible in ``state``.

        ``latest_us`` is the latest time at which the operation can have taken effect. The operation may require an
        unobserved change, such as the expiry of a lease. That change must have been possible by ``latest_us``.
        """

    def number(self, operation: Operation) -> int | None:
        """Return the highest token, attempt or id that had been issued when the operation took effect.

        Return None if the response does not show that number. The number never decreases along a valid order.
        """

    def describe(self, state: State) -> str:
        """Describe a state as a phrase that follows the subject's name, such as "was held with token 3"."""


class Stuck(NamedTuple):
    """The result when no valid order exists.

    At the furthest point that the search reached, ``operation`` was impossible in each of ``states``.
    """

    operation: Operation
    # For context: the last operation before this group of overlapping operations, and the
    # operations that overlap ``operation``.
    beside: tuple[Operation, ...]
    states: tuple[Any, ...]


class TooHard(NamedTuple):
    """The result when the search reached its effort limit without a decision."""

    operations: int  # number of overlapping operations in the group that was too hard
    at_once: int  # the highest number of those operations in flight at the same time
    tried: int

    @property
    def text(self) -> str:
        flight = f"{self.operations} operations overlap, up to {self.at_once} at a time"
        return f"too hard to decide: {flight}; {self.tried:,} configurations were tried"


class _EffortExceeded(Exception):
    pass


class _Effort:
    """Counts the search steps for one lease, record or switch, and enforces the limit on them."""

    def __init__(self, most: int) -> None:
        self.most = most
        self.spent = 0

    def spend(self) -> None:
        self.spent += 1
        if self.spent > self.most:
            raise _EffortExceeded


def order(model: Model[State], calls: Iterable[Call], effort_max: int = EFFORT_MAX) -> Stuck | TooHard | None:
    """Search for a valid order, and return None if one exists. ``effort_max`` limits time and memory."""
    calls = sorted(calls, key=_times)
    # Even an easy history needs one step per call. Add those steps, so that length alone never exceeds the limit.
    effort = _Effort(effort_max + len(calls))
    possible = [model.initial]
    last: Operation | None = None
    for part in _parts(calls):
        search = _Part(model, part, effort)
        try:
            after = search.outcomes(possible)
        except _EffortExceeded:
            return TooHard(len(part), _at_once(part), effort.spent)
        if not after:
            return search.describe_failure(possible, last)
        possible = after
        last = part[-1].operation
    return None


def _times(call: Call) -> tuple[int, int]:
    return call.start_us, call.end_us


def _parts(calls: Sequence[Call]) -> Iterator[Sequence[Call]]:
    """Split the calls into groups that do not overlap. A new group starts whenever no call is in flight."""
    begin = 0
    end_us = calls[0].end_us if calls else 0
    for index, call in enumerate(calls):
        if call.start_us > end_us:
            yield calls[begin:index]
            begin = index
        end_us = max(end_us, call.end_us)
    if calls:
        yield calls[begin:]


def _at_once(calls: Sequence[Call]) -> int:
    changes = sorted([(call.start_us, 1) for call in calls] + [(call.end_us + 1, -1) for call in calls])
    most = 0
    now = 0
    for _, change in changes:
        now += change
        most = max(most, now)
    return most


class _Part(Generic[State]):
    """A group of overlapping operations, stored as a circular linked list of their starts and ends in time order.

    Entry ``i`` is the start of call ``i``, and entry ``count + i`` is its end. Entry ``2 * count`` is the sentinel.
    """

    def __init__(self, model: Model[State], calls: Sequence[Call], effort: _Effort) -> None:
        self._step = model.step
        self._calls = calls
        self._numbers = [model.number(call.operation) for call in calls]
        self._is_read = [is_read(call.operation) for call in calls]
        self._effort = effort
        self._farthest = -1
        self._blocked = 0
        self._states: dict[State, None] = {}

    def outcomes(self, possible: Sequence[State]) -> list[State]:
        """Return every state in which this part can end. An empty list means that no valid order exists."""
        if len(self._calls) == 1:
            _, end_us, operation = self._calls[0]
            after = [self._step(state, operation, end_us) for state in possible]
            return list(dict.fromkeys(state for state in after if state is not None))
        found: dict[State, None] = {}
        for state in possible:
            found.update(dict.fromkeys(self._orders(state)))
        return list(found)

    def _orders(self, state: State) -> Iterator[State]:
        """Yield the final states of the valid orders, exploring each configuration only once."""
        self._link()
        count = len(self._calls)
        ring = 2 * len(self._calls)
        following = self._following
        seen: set[tuple[int, int, State]] = set()
        # The backtracking stack: each placed call, the state before it, and the alternatives not yet tried.
        placed: list[tuple[int, State, list[tuple[int, State]]]] = []
        mask = 0
        while True:
            first = following[ring]
            choices: list[tuple[int, State]] = []
            if first == ring:
                yield state
            elif (configuration := (first, mask >> first, state)) not in seen:
                seen.add(configuration)
                self._effort.spend()
                choices = self._choices(state)
                if not choices and len(placed) >= self._farthest:
                    self._record_dead_end(len(placed), state)
            while not choices:
                if not placed:
                    return
                call, state, choices = placed.pop()
                mask ^= 1 << call
                self._relink(call, count)
            call, after = choices.pop()
            placed.append((call, state, choices))
            mask |= 1 << call
            self._unlink(call, count)
            state = after

    def _choices(self, state: State) -> list[tuple[int, State]]:
        """Return the calls that can be placed next, each with its resulting state. The last one is tried first.

        A call is a candidate if it started before the earliest response among the unplaced calls.
        """
        count = len(self._calls)
        following = self._following
        candidates = []
        entry = following[2 * count]
        while entry < count:
            candidates.append(entry)
            entry = following[entry]
        latest_us = self._calls[entry - count].end_us
        numbers = self._numbers
        least = min((number for call in candidates if (number := numbers[call]) is not None), default=None)
        choices = []
        for call in candidates:
            if numbers[call] not in (None, least):
                continue
            after = self._step(state, self._calls[call].operation, latest_us)
            if after == state and self._is_read[call]:
                return [(call, after)]
            if after is not None:
                choices.append((call, after))
        choices.sort(key=lambda choice: -self._calls[choice[0]].end_us)
        return choices

    # ---- the linked list

    def _link(self) -> None:
        count = len(self._calls)
        times = [(call.start_us, index) for index, call in enumerate(self._calls)]
        # If one call starts at the exact time that another ends, their real order is unknown. Starts therefore sort
        # before ends, so that the two calls count as overlapping.
        times += [(call.end_us, count + index) for index, call in enumerate(self._calls)]
        entries = [entry for _, entry in sorted(times)]
        ring = 2 * count
        self._following = [0] * (ring + 1)
        self._previous = [0] * (ring + 1)
        for one, other in zip([ring, *entries], [*entries, ring], strict=True):
            self._following[one] = other
            self._previous[other] = one

    def _unlink(self, call: int, count: int) -> None:
        following = self._following
        previous = self._previous
        for entry in (call, count + call):
            following[previous[entry]] = following[entry]
            previous[following[entry]] = previous[entry]

    def _relink(self, call: int, count: int) -> None:
        following = self._following
        previous = self._previous
        for entry in (count + call, call):
            following[previous[entry]] = entry
            previous[following[entry]] = entry

    # ---- failure reporting

    def _record_dead_end(self, depth: int, state: State) -> None:
        """Record the deepest dead end so far: its state, and the unplaced call with the earliest response."""
        entry = self._following[2 * len(self._calls)]
        while entry < len(self._calls):
            entry = self._following[entry]
        if depth > self._farthest:
            self._states = {}
        self._farthest = depth
        self._blocked = entry - len(self._calls)
        self._states[state] = None

    def describe_failure(self, possible: Sequence[State], last: Operation | None) -> Stuck:
        """Describe where the search failed. Call this only after ``outcomes`` has returned no states."""
        blocked = self._calls[self._blocked]
        beside = [
            call.operation
            for call in self._calls
            if call is not blocked and call.start_us <= blocked.end_us and call.end_us >= blocked.start_us
        ]
        states = tuple(self._states) or tuple(possible)
        return Stuck(blocked.operation, (*((last,) if last else ()), *beside), states)
