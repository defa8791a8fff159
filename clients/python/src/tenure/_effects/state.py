"""The state that the steps and effects of one attempt share, and the rules that apply to all their calls.

Rules
  * A call belongs to the run whose handler is executing in its context. Tasks inherit that context, and so do the calls
    that are submitted to a thread pool. The run is never guessed.
  * A run has not succeeded if Tenure refused or aborted one of its calls, unless that call was made again later. The
    handler may have caught the error, but its work is not done. Nor is that of an enclosing call, whose replay would
    skip the refused call forever.
"""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any, Protocol, TypeVar

from tenure import errors
from tenure._compat.formats import KEY_SEPARATORS
from tenure._effects.calls import Call, current_call
from tenure._effects.definitions import Caller
from tenure._effects.doubts import list_records
from tenure._effects.drivers import Driver
from tenure._effects.path import Admission, Path
from tenure._effects.unawaited import Unawaited
from tenure._runtime.host_process import pass_to_thread_pools
from tenure.v1 import dedup_pb2, job_pb2

if TYPE_CHECKING:
    from tenure._connection.connection import Connection
    from tenure._connection.session import Kind, Session
    from tenure._metering.account import Account

__all__ = ["EffectRun", "RunState", "current", "enter", "has_active_runs", "owner_of"]

T = TypeVar("T")

# Errors after which a request is sent to the cluster again.
UNANSWERED = (errors.Indefinite, errors.Unavailable, errors.Overloaded)
RETRY_DELAY_S = 0.2


class EffectRun(Protocol):
    """The part of a run that its effects and steps use."""

    _state: RunState

    @property
    def run_id(self) -> str: ...
    @property
    def idempotency_key(self) -> str: ...
    def key(self, suffix: str) -> str: ...
    def remaining(self) -> float: ...
    def raise_if_cancelled(self) -> None: ...


# The run whose handler is executing in this context.
current: ContextVar[EffectRun] = ContextVar("tenure_run")
pass_to_thread_pools(current)
# The runs whose handlers have started and not ended, by connection and idempotency key.
_active: dict[tuple[object, str], EffectRun] = {}


def enter(run: EffectRun) -> None:
    """Make ``run`` the run of the current context, in which its handler is about to start."""
    current.set(run)
    current_call.set(None)
    run._state.path.handler_thread = threading.current_thread()
    if not run._state.ended:
        _active[run._state.connection, run.idempotency_key] = run


def has_active_runs() -> bool:
    return bool(_active)


def owner_of(connection: Connection, key: str) -> EffectRun | None:
    """Return the run that the cluster will link a record to. The key starts with that run's idempotency key."""
    prefixes = (key[:end] for end in range(len(key) - 1, 0, -1) if key[end] in KEY_SEPARATORS) if _active else ()
    return next(filter(None, (_active.get((connection, prefix)) for prefix in prefixes)), None)


class RunState:
    def __init__(self, connection: Connection, session: Session, message: job_pb2.Run, account: Account) -> None:
        self.connection, self.session, self.message, self._account = connection, session, message, account
        self.path = Path(message, _Lister(connection, session, message), connection.replay_quiet_s)
        self.unawaited = Unawaited()
        self.root = Call("")  # stands for the handler, which encloses all calls
        # The first caller of each record and step, to detect a different call that would share it.
        self.callers: dict[str, Caller] = {}
        # The identities that effects have given their own arguments by changing them, as name and digest.
        self.mutated: set[tuple[str, str]] = set()
        self.running_steps: dict[str, Future[None]] = {}
        self.saved_steps: set[str] = set()
        # The attempts at effects whose outcome the cluster may not know yet.
        self.open_effects: set[Any] = set()
        self.replayed_step = self.did_work = self.ended = False

    async def ask(self, kind: Kind[Any, Any], request: Any) -> Any:
        """Send a request in the run's own session."""
        connection = self.connection
        return await connection.call(kind, lambda: request, timeout=connection.options.timeout, session=self.session)

    def refuse(self, error: errors.TenureError) -> errors.TenureError:
        """Keep the run from succeeding because of a mistake in a call. Return the error, for the caller to raise."""
        for each in self._enclosing(current_call.get()):
            each.refusals.setdefault("", error)
        return error

    def _enclosing(self, innermost: Call | None) -> list[Call]:
        return [self.root, *(() if innermost is None else innermost.with_parents())]

    @contextmanager
    def calling(self, run: EffectRun, call: Call) -> Iterator[None]:
        """Enclose all the work of one call, including its replay."""
        token = current_call.set(call)
        self.path.open(call)
        for each in self._enclosing(call.parent):
            each.refusals.pop(call.key, None)
        try:
            run.raise_if_cancelled()
            with self._account.saving():
                yield
        except BaseException as error:
            self._judge(run, call, error)
            raise
        finally:
            call.own_error = None
            call.refusals.clear()
            self.path.close(call)
            current_call.reset(token)

    def _judge(self, run: EffectRun, call: Call, error: BaseException) -> None:
        try:
            run.raise_if_cancelled()
        except errors.RunEnded as ended:
            self.refuse(ended)
            return
        # A stored failure is the call's answer. The released forms have always let a handler catch its own mistakes.
        answered = error is call.own_error or isinstance(error, errors.RecordFailed | errors.InvalidArgument)
        if isinstance(error, errors.TenureError) and not answered:
            for each in self._enclosing(call.parent):
                each.refusals[call.key] = error

    async def admit(self, run: EffectRun, driver: Driver, call: Call) -> Admission:
        def remaining() -> float:
            run.raise_if_cancelled()
            return run.remaining()

        return await self.path.admit(driver, call, remaining)

    def end(self) -> None:
        self.ended = True
        key = (self.connection, self.message.idempotency_key)
        if (run := _active.get(key)) is not None and run._state is self:
            del _active[key]
        self.unawaited.close()
        for each in (self.callers, self.open_effects, self.root.refusals):
            each.clear()


async def persist(message: job_pb2.Run, has_time: Callable[[], object], request: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request of a run until the cluster responds or the run has no time left."""
    while True:
        try:
            return await request()
        except (errors.SessionLost, errors.ClientClosed) as error:
            raise errors.RunEnded(f"run {message.run_id}: {error.message}", reason=error.reason) from None
        except UNANSWERED:
            if not has_time():
                raise
        await asyncio.sleep(RETRY_DELAY_S)


class _Lister:
    """Lists the effects of a run's occurrence."""

    def __init__(self, connection: Connection, session: Session, message: job_pb2.Run) -> None:
        self._connection, self._session, self._message = connection, session, message

    async def __call__(self, driver: Driver) -> list[dedup_pb2.Record]:
        connection, run = self._connection, self._message
        request = dedup_pb2.ListRecordsRequest(tenant=run.tenant, prefix=run.idempotency_key)
        records = await driver.io(
            connection.io_thread,
            lambda: persist(
                run,
                lambda: self._session.ended is None,
                lambda: list_records(connection, request, connection.options.timeout),
            ),
        )
        sequence = run.sequence if run.origin == job_pb2.OCCURRENCE_ORIGIN_TRIGGER else 0
        own = (run.job, run.due_wall_ms, sequence)
        return [each for each in records if (each.job, each.due_wall_ms, each.sequence) == own]
