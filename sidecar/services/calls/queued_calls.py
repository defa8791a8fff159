"""A unary write or a stream operation, from its arrival until its service has started it (see turns.py)."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from sidecar.observability.overload import Source
from sidecar.services.calls.caller import Answer, Operation
from sidecar.services.calls.errors import ApiError, Problem, outcome_unknown, problem
from sidecar.services.calls.turns import Turn, Turns
from sidecar.services.calls.waiting import Running


class QueuedCall:
    """A call that waits for its turn, and then passes a cancellation on to its service.

    ``begin(waited_ms, given_up)`` starts the service. ``may_be_repeat`` means that an earlier try may have been
    applied, so that this one must never be reported as not applied.
    """

    __slots__ = ("_answer", "_begin", "_given_up", "_may_be_repeat", "_operation", "_running", "_turn", "_turns")

    def __init__(
        self,
        turns: Turns,
        operation: Operation,
        begin: Callable[[int, bool], Any],
        answer: Answer,
        may_be_repeat: bool = False,
        given_up: bool = False,
    ) -> None:
        self._turns = turns
        self._operation = operation
        self._begin = begin
        self._answer = answer
        self._may_be_repeat = operation.changes and (may_be_repeat or given_up)
        self._given_up = given_up
        self._turn: Turn | None = None
        self._running: Running | None = None

    def enqueue(self, source: Source, timeout_ms: int) -> None:
        """Start the call when its turn comes. Reject it after half its timeout, because it would finish too late."""
        operation = self._operation
        wait_max_s = None if operation.ends_work else timeout_ms / 2000
        self._turn = self._turns.add(self, source, wait_max_s, needs_room=operation.changes and not operation.ends_work)

    def start(self, waited_s: float) -> None:
        # A call that cannot expire gets its whole timeout, or a long wait would reject it after all.
        expires = not self._operation.ends_work and (self._turn is None or self._turn.expires)
        self._turn = None
        self._running = self._begin(int(waited_s * 1000) if expires else 0, self._given_up)
        if self._given_up and self._running is not None:
            self._running.give_up()

    def reject(self, error: ApiError) -> None:
        has_expired = self._turn is not None
        self._turn = None
        if has_expired and self._may_be_repeat:
            unknown = outcome_unknown(f"{error.message}; an earlier try may have been applied", error.reason)
            unknown.retry_delay_ms = error.retry_delay_ms
            error = unknown
        self._answer(error)

    def give_up(self) -> None:
        """Cancel the call. One that waits leaves its queue, unless its service has something to undo."""
        if self._turn is None:
            if self._running is not None:
                self._running.give_up()
        elif self._operation.name == "AcquireLease" and self._turn.source.session:
            # The service must use up the operation's id, or a late duplicate would get the lease (leases.py, rule 1).
            self._given_up = True
            self._turn.expires = False
        elif self._may_be_repeat:
            self._given_up = True
        else:
            self.withdraw()
            self._answer(problem(Problem.WAIT_CANCELLED, "the call was cancelled before it started"))

    def withdraw(self) -> None:
        """Leave the queue without a response, if the call still waits."""
        if self._turn is not None:
            self._turns.withdraw(self._turn)
            self._turn = None

    def drop(self) -> None:
        self.withdraw()
        if self._running is not None:
            self._running.drop()
