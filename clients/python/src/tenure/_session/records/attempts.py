"""An open attempt at an idempotency key, and the protocol that ends it with an outcome."""

from __future__ import annotations

import asyncio
import logging
import threading
from collections.abc import Callable, Coroutine
from dataclasses import dataclass
from typing import Any

from tenure._base import errors
from tenure._base.credentials import mask_error
from tenure._base.durations import Seconds, resolve_timeout
from tenure._base.text import shorten
from tenure._session.connection.connection import Connection
from tenure._session.connection.resending import RETRY_DELAY_S, UNANSWERED
from tenure._session.connection.session import COMPLETE, FAIL, Kind, Session
from tenure._session.records.late_outcomes import report_late, send_in_any_session
from tenure._session.records.open_keys import OpenKey
from tenure.v1 import dedup_pb2

log = logging.getLogger("tenure")

ERROR_BYTES_MAX = 4_096
RESULT_BYTES_MAX = 900_000

# A function that completes or fails an attempt.
End = Callable[["AttemptState"], Coroutine[Any, Any, None]]
# The thread or task that began an attempt.
Owner = threading.Thread | asyncio.Task[Any]


def current_owner() -> Owner:
    try:
        task = asyncio.current_task()
    except RuntimeError:
        task = None
    return task or threading.current_thread()


@dataclass(frozen=True, slots=True)
class Failure:
    """The outcome to record for an attempt whose function raised an exception."""

    text: str
    retryable: bool = False
    in_doubt: bool = False
    rejected: bool = False  # True if there is proof that this try did not happen
    remedy: str = ""  # the change of code that avoids this doubt. ``text`` ends with it.


class AttemptState:
    """The state behind an `Attempt` or a `SyncAttempt`."""

    def __init__(self, connection: Connection, session: Session, key: str, number: int, owner: Owner) -> None:
        self.connection = connection
        self._session = session
        self.key = key
        self.name = ""  # The name of the effect, if this is one.
        self.number = number
        self.owner = owner
        self._ending = False
        # If true, the outcome is resent until the cluster responds or the session ends. Otherwise it is sent once.
        self.persistent = False
        self.reports_late = False  # If true, a known outcome that the session cannot report is sent in a later one.
        self.on_path = False  # True if this is an effect on a run's recorded path
        self.may_repeat = False  # True if an earlier try may have happened
        self.why_not_kept = ""
        self.open_key = OpenKey()  # A leader's term replaces this with one that it tracks.

    def __repr__(self) -> str:
        return f"<Attempt {self.number} at {self.key!r}>"

    def begun_by(self, owner: object) -> bool:
        """Return whether this thread or task has begun the attempt, and is not yet ending it."""
        return self.owner is owner and not self._ending

    @property
    def at_work(self) -> bool:
        """True while an outcome can still come: it is being sent, or the owner's thread or task is running."""
        owner = self.owner
        if self._ending:
            return True
        if isinstance(owner, threading.Thread):
            return owner.is_alive()
        return owner is not None and not owner.done()

    def ending(self, end: End) -> Callable[[], Coroutine[Any, Any, None]]:
        """Mark the attempt as being ended, and return the work that ends it."""
        self._ending = True

        async def work() -> None:
            try:
                await end(self)
            finally:
                self._ending = False
                self.open_key.close()

        return work

    async def complete(self, result: bytes, timeout: Seconds | None = None) -> None:
        try:
            request = dedup_pb2.CompleteRecordRequest(key=self.key, attempt=self.number, result=result)
        except TypeError:
            kind = type(result).__name__
            raise TypeError(f"a result is bytes, not {kind}: encode it, as in json.dumps(result).encode()") from None
        if len(result) > RESULT_BYTES_MAX:
            message = f"the result has {len(result)} bytes; at most {RESULT_BYTES_MAX} are kept (a fixed limit)"
            raise errors.TooLarge(message, facts={"field": "result", "limit": str(RESULT_BYTES_MAX)})
        await self._send(COMPLETE, request, timeout)

    async def fail(self, error: str, retryable: bool, timeout: Seconds | None = None) -> None:
        await self._send(FAIL, self._failure(error, retryable=retryable), timeout)

    async def report(self, failure: Failure) -> None:
        if failure.in_doubt:
            await self._report_doubt(failure)
            return
        # ``rejected`` states that nothing has happened. It is sent only for an effect on a run's path, and only if no
        # earlier try can have happened either.
        rejected = failure.rejected and self.on_path and not self.may_repeat
        await self._send(FAIL, self._failure(failure.text, retryable=failure.retryable, rejected=rejected))

    async def _report_doubt(self, failure: Failure) -> None:
        """Put the effect in doubt."""
        which = (f"effect {self.name}: " if self.name else "") + f"attempt {self.number} at {self.key!r}"
        log.warning("%s is in doubt, and is not repeated until that is settled: %s", which, failure.text)
        await self._send(FAIL, self._failure(failure.text, in_doubt=True))

    async def keep(self, result: bytes | None, why_not: str = "") -> None:
        """Record that the work succeeded. Store the result or, if that is impossible, the reason ``why_not``."""
        if result is not None:
            try:
                await self.complete(result)
                return
            # If the result is too large or the cluster is full, the success is recorded without the result.
            except (errors.TooLarge, errors.LimitReached) as error:
                why_not = unstorable(error)
        self.why_not_kept = why_not
        await self._send(FAIL, self._failure(why_not, took_effect=True))
        log.warning("the result of attempt %d at %r is not kept: %s", self.number, self.key, why_not)

    async def hold(self, why: str) -> None:
        """Put the effect in doubt without trying it, even if the caller is cancelled."""
        log.warning("%s. The occurrence is held for review", why)
        request = self._failure(why, in_doubt=True)
        self.persistent = True
        try:
            await self._send(FAIL, request)
        except asyncio.CancelledError:
            self.connection.spawn(self._send(FAIL, request))
            raise

    def give_up(self) -> None:
        """Free the key, because the caller will not do the work."""
        self.connection.attempts.discard(self)
        has_no_earlier_try = self.number == 1  # Only then is it certain that the work has never happened.
        failure = Failure("the caller gave up before it began", retryable=True, rejected=has_no_earlier_try)
        self.connection.spawn(self.report(failure))

    def _failure(self, text: str, **flags: Any) -> dedup_pb2.FailRecordRequest:
        error = shorten(mask_error(text), ERROR_BYTES_MAX)
        return dedup_pb2.FailRecordRequest(key=self.key, attempt=self.number, error=error, **flags)

    async def _send(self, kind: Kind[Any, Any], request: Any, timeout: Seconds | None = None) -> None:
        """Send an outcome, and remove the attempt from the connection's open attempts.

        With ``persistent``, an unanswered request is repeated. With ``reports_late``, a later session sends the outcome
        if this session is lost.
        """
        connection = self.connection
        response_timeout = resolve_timeout(timeout, connection.options.timeout)
        while True:
            try:
                await connection.call(kind, lambda: request, timeout=response_timeout, session=self._session)
                break
            except (errors.AttemptStale, errors.StaleToken, errors.SessionLost) as error:
                # A doubt is not sent late, because the cluster already knows that a lost session's outcome is unknown.
                is_known = kind is COMPLETE or not request.in_doubt
                if isinstance(error, errors.SessionLost) and self.reports_late and is_known:
                    report_late(connection, self.key, self._send_late(kind, request))
                    break
                connection.io_thread.post(connection.attempts.discard, self)
                self.open_key.close()
                raise
            except UNANSWERED:
                if not self.persistent:
                    raise
            await asyncio.sleep(RETRY_DELAY_S)
        connection.io_thread.post(connection.attempts.discard, self)
        self.open_key.close()

    async def _send_late(self, kind: Kind[Any, Any], request: Any) -> None:
        """Send an outcome in a later session. If the result does not fit, record the success without it."""
        request.lost_session_id = self._session.id
        try:
            await send_in_any_session(self.connection, kind, request)
        except (errors.TooLarge, errors.LimitReached) as error:
            if kind is not COMPLETE:
                raise
            await self._send_late(FAIL, self._failure(unstorable(error), took_effect=True))


def unstorable(error: object) -> str:
    return f"it was done, but its result cannot be stored: {error}"
