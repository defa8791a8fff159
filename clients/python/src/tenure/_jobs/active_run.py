"""A run as the worker sees it, and the interface through which durable calls attach to it (_api/wiring.py)."""

from __future__ import annotations

import asyncio
import functools
import threading
from collections.abc import Callable
from datetime import UTC, datetime
from typing import Any
from weakref import ref

from tenure._base import errors
from tenure._base.names import file_name
from tenure._base.runtime.drivers import Driver
from tenure._jobs.account import Account
from tenure._jobs.activity import Activity
from tenure._jobs.call_log import CallLog
from tenure._jobs.deferrals.wrapped_errors import unwrap
from tenure._jobs.handler_errors import is_deferred
from tenure._jobs.origins import Origin, current_location
from tenure._jobs.run_right import RunRight
from tenure._jobs.seen_stops import SeenStops
from tenure._jobs.stopping import Stopping
from tenure._jobs.unawaited import Unawaited
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure._session.records.older_formats import KEY_SEPARATORS, old_key
from tenure.v1 import job_pb2

__all__ = ["ActiveRun", "DurableCalls", "has_active_runs", "owner_of"]

# The runs whose handlers have started and not ended, by connection and idempotency key.
_active: dict[tuple[object, str], ActiveRun] = {}


def has_active_runs() -> bool:
    return bool(_active)


def owner_of(connection: Connection, key: str) -> ActiveRun | None:
    """Return the run that the cluster will link a record to. The key starts with that run's idempotency key."""
    if not _active:
        return None
    # An idempotency key can contain separators itself, so try each prefix, longest first.
    for end in range(len(key) - 1, 0, -1):
        if key[end] in KEY_SEPARATORS:
            run = _active.get((connection, key[:end]))
            if run is not None:
                return run
    return None


class DurableCalls:
    """The interface from a run to its steps and effects. These defaults apply to a run that has none."""

    def list_enclosing_calls(self) -> list[object]:
        """Return the open steps and effects around the calling context, innermost first."""
        return []

    @property
    def oversized_repeat(self) -> str:
        """The explanation for a step that this attempt has repeated because of its result's size, or ""."""
        return ""

    @property
    def kept_error(self) -> str:
        """The explanation for a failed call that its fallback keeps from being tried again, or ""."""
        return ""

    @property
    def first_occurrence(self) -> str:
        """The idempotency key of the occurrence from which the enclosing effect was taken over, or ""."""
        return ""

    def note_checkpoint_loaded(self) -> None: ...

    async def prepare_checkpoint(self, driver: Driver) -> None:
        """Raise if a checkpoint would make the next attempt skip work that was never done."""

    def commands_of_call(self) -> set[object]:
        """Return the set in which the enclosing step or effect lists its commands."""
        return set()

    def reject(self, error: BaseException) -> None:
        """Keep the enclosing steps and effects from succeeding."""

    async def check_success(self) -> BaseException | None:
        """Return the error that keeps a handler's return from being a success, or None."""
        return None

    def choose_requests(self) -> tuple[list[job_pb2.ActionRequest], str]:
        """Return the requests for approval to file, and the reason why any are withheld."""
        return [], ""

    async def close_journal(self, error: BaseException | None) -> bool:
        """Return True if this attempt does not count, and the next one should start at once."""
        return False

    async def give_up(self, error: BaseException) -> bool:
        """Return True if an oversized result would make every further attempt fail with this error too."""
        return False

    def end(self) -> None: ...


class ActiveRun(RunRight):
    """A run that is assigned to this process, from its arrival until its report."""

    def __init__(
        self,
        connection: Connection,
        session: Session,
        message: job_pb2.Run,
        before_handler: Callable[[ActiveRun, object], None],
    ) -> None:
        self.calls = CallLog(connection, session, message)
        super().__init__(connection, session, message, on_cancel=self.calls.interrupt)
        self._before_handler = before_handler
        self.account = Account(connection, session, message)
        self.activity = Activity(session.clock)
        self.account.list_unused_reservations = self.activity.list_unused_reservations
        self.durable = DurableCalls()
        self.attaching = threading.RLock()  # guards the replacement of ``durable``
        self.checkpoint = message.checkpoint
        self.has_loaded_checkpoint = False
        self.stopping = Stopping()
        self.seen_stops = SeenStops(self.cancel_event)
        self.unawaited = Unawaited()
        self.handler_thread: threading.Thread | None = None
        self.threads: set[int] = set()  # those that have run the handler or a call outside an event loop
        self.rejections: dict[str, BaseException] = {}  # the errors of the calls that Tenure has stopped, by key
        self.requests: dict[str, job_pb2.ActionRequest] = {}  # for approval, by their keys
        self.open_effects: set[Any] = set()  # the attempts at effects whose outcome the cluster may not know yet
        # The call log keeps this function. A method would form a reference cycle, and keep the payload in memory.
        self.is_deferred = functools.partial(is_deferred, unwrap=unwrap)
        self.starting = False  # set before the last check of an async handler, so a later cancellation may be too late
        self.started = False  # true once the handler has been called
        self.running_commands: set[object] = set()
        self.reporting = False  # true once the worker has stopped waiting for the handler's leftovers

    @property
    def due(self) -> datetime:
        return datetime.fromtimestamp(self.message.due_wall_ms / 1000, UTC)

    @property
    def rejection(self) -> BaseException | None:
        return next(iter(list(self.rejections.values())), None)

    def raise_if_cancelled(self) -> None:
        """Raise RunEnded unless the run is valid. Use `find_stop` for an error that does not reach the handler."""
        if (stop := self.find_stop()) is not None:
            self.seen_stops.note_error()
            raise stop

    def check_return(self) -> None:
        """Raise RunEnded if the handler, which has just returned, has seen a stop. Call this in its task."""
        self.seen_stops.note_cancellations()
        if self.seen_stops.has_any and self.rejection is None:  # A rejection says more, and also prevents a success.
            raise self.explain_return("the handler")

    def explain_return(self, who: str) -> errors.RunEnded:
        cause = self.interrupt_cause or "the run was no longer valid"
        message = f"{who} returned after it saw a stop ({cause}), so its work counts as unfinished"
        return errors.RunEnded(message, reason="RUN_INTERRUPTED")

    def find_enclosing_call(self) -> object:
        return next(iter(self.durable.list_enclosing_calls()), None)

    def key(self, suffix: str) -> str:
        return old_key(self.message, suffix) or f"{self.message.idempotency_key}-{file_name(str(suffix))}"

    def enter(self, handler: object) -> None:
        """Record that the handler is about to start in the current context."""
        task = None
        if asyncio._get_running_loop() is None:
            self.threads.add(threading.get_ident())
        else:
            task = self.stopping.handler_task = asyncio.current_task()
        current_location.set(Origin(self.attaching, None if task is None else ref(task)))
        self.handler_thread = threading.current_thread()
        if not self.ended:
            _active[self.connection, self.message.idempotency_key] = self
        self._before_handler(self, handler)

    def end(self) -> None:
        super().end()
        key = (self.connection, self.message.idempotency_key)
        # The next attempt at the occurrence has the same key, and may already have replaced this one.
        if _active.get(key) is self:
            del _active[key]
        self.stopping.handler_task = None
        self.activity.close()
        self.unawaited.close()
        self.calls.close()
        with self.attaching:
            self.durable.end()
            self.durable = DurableCalls()  # It refers to this run, and that cycle would keep the payload in memory.
        self.open_effects.clear()
        self.rejections.clear()
