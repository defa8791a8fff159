"""A run's right to act: its fencing token and deadline, and the interrupt or cancellation that ends it early.

Like a lease, the right belongs to one session. Any thread may read it.
"""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any

from tenure._base import errors
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Kind, Session
from tenure.v1 import job_pb2, session_pb2


class RunRight:
    """The identity and the validity of one run. ``on_cancel`` is called before the handler notices a cancellation."""

    def __init__(
        self, connection: Connection, session: Session, message: job_pb2.Run, on_cancel: Callable[[], None]
    ) -> None:
        self.connection = connection
        self.session = session
        self.message = message
        self.run_id = message.run_id
        self.job = message.job
        self.token = message.token
        self.received_at = session.clock()
        # The deadline if the message took no time to arrive. The worker makes `deadline` earlier by its possible age.
        self.deadline = self.latest_deadline = self.received_at + message.remaining_ms / 1000
        self.confirmed_at = float("-inf")  # when the last request that confirmed this run was sent
        self.stop: Callable[[], None] | None = None  # cancels the handler
        self.interrupt_cause: str | None = None
        self.interrupt_reason = ""
        self.switch_id = ""
        self._grace_until: float | None = None  # set once the sidecar has interrupted the run
        self.interrupted_by_sidecar = False
        # Handlers in threads cannot be cancelled, so they check or wait for this event.
        self.cancel_event = threading.Event()
        self._on_cancel = on_cancel
        self.ended = False

    @property
    def valid(self) -> bool:
        # Every reservation checks this property, so read the clock only once.
        session = self.session
        switches = self.connection.switches
        now = self.session.clock()
        if self.ended or self.interrupt_cause is not None:
            return False
        if not self.connection.owner.is_current or session.ended is not None:
            return False
        if now >= session.validity.safe_until or now >= self.deadline:
            return False
        # The first test is a shortcut for the usual case.
        return switches.none_in_force(now) or switches.forbids_continuing(self.job) is None

    @property
    def own_until(self) -> float:
        """The deadline or, after an interrupt, the end of the grace period."""
        return self.deadline if self._grace_until is None else self._grace_until

    @property
    def cancelled(self) -> bool:
        return self.cancel_event.is_set()

    def remaining(self) -> float:
        return 0.0 if self.ended else max(self.own_until - self.session.clock(), 0.0)

    def find_stop(self) -> errors.RunEnded | None:
        """Return the error that says why the run is no longer valid, or None if it is."""
        if self.valid:
            return None
        # A handler's thread can find the run invalid before the I/O thread has set `interrupt_cause`.
        is_switch_state_unknown = self.session.clock() < self.deadline and self.connection.switches.stops()
        fallback_cause = causes.SWITCH_STATE_UNKNOWN if is_switch_state_unknown else "its deadline has passed"
        cause = self.interrupt_cause or self.session.ended or fallback_cause
        return errors.RunEnded(f"run {self.run_id} of {self.job} must stop: {cause}", reason="RUN_INTERRUPTED")

    def handle_interrupt(self, message: session_pb2.RunInterrupted, until: float = float("inf")) -> None:
        """Handle an interrupt from the sidecar. The handler gets a grace period, which ends by ``until``."""
        if self.ended or self.interrupted_by_sidecar:
            return
        self.interrupt_reason = message.reason
        self.switch_id = message.switch_id
        self.interrupted_by_sidecar = True
        self._grace_until = min(until, self.session.clock() + message.grace_ms / 1000)
        if self.interrupt_cause is None:
            self.cancel(message.cause)
        else:
            # This process has already cancelled the run, so only replace the local cause with the sidecar's.
            self.interrupt_cause = message.cause

    def cancel(self, cause: str) -> None:
        if self.interrupt_cause is None:
            self.interrupt_cause = cause
            self._on_cancel()
            self.cancel_event.set()
            if self.stop is not None:
                self.stop()

    @property
    def grace_over(self) -> bool:
        return self._grace_until is not None and self.session.clock() >= self._grace_until

    def end(self) -> None:
        self.ended = True
        self.stop = None  # break the reference cycle, which would keep the payload and result in memory

    async def ask(self, kind: Kind[Any, Any], request: Any) -> Any:
        """Send a request in the run's own session."""
        connection = self.connection
        return await connection.call(kind, lambda: request, timeout=connection.options.timeout, session=self.session)
