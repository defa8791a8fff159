"""Rate limits that all replicas share, for code that calls a model, an API or a database.

The cluster enforces a job's ``limits`` when it starts a run. This module limits single requests instead, whether or not
they are made during a run.
"""

from __future__ import annotations

import functools
import uuid
from collections.abc import Awaitable, Callable, Coroutine, Iterator
from contextlib import contextmanager
from types import TracebackType
from typing import Any

from tenure._base import errors
from tenure._base.default_waits import LIMIT_WAIT_S
from tenure._base.durations import Seconds, milliseconds, seconds
from tenure._base.runtime.async_with import NeedsAsyncWith
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, Driver
from tenure._base.runtime.loop import IOThread
from tenure._jobs.activity import Block
from tenure._jobs.call_log import LogEntry
from tenure._jobs.deferrals import limit_holds
from tenure._jobs.deferrals.deferrals import belongs_to_block
from tenure._jobs.deferrals.limit_holds import TOO_MANY
from tenure._jobs.handler_errors import Retry
from tenure._jobs.library_errors.provider_errors import mark_left_limit
from tenure._jobs.views import find_run
from tenure._jobs.waits import Wait, before_request
from tenure._models.metering.not_now import not_now
from tenure._models.metering.queueing import queue_for_run
from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import call_unary
from tenure.v1 import limit_pb2, limit_pb2_grpc


class Limit(NeedsAsyncWith):
    """A rate limit that all replicas share: ``async with agent.limit("openai", tokens=4_000):``.

    The block starts once the limit allows one request with that many model tokens. If the block raises a rate-limit
    error that names a retry time (HTTP 429 or 503 from a model API, or `NotNow` with ``after``), the limit is blocked
    on all replicas until that time. No other limit is blocked, neither an enclosing one nor one of the job.

    Requests queue in the cluster by ``priority``, from -100 to 100, highest first. Inside a run, the default is the
    job's priority.
    """

    _written = "async with agent.limit(name)"

    def __init__(
        self, reach: Callable[[], Awaitable[Connection]], name: str, tokens: int, wait: Seconds, priority: int | None
    ) -> None:
        self._reach = reach
        self.name = name
        self._tokens = tokens
        self._wait = wait
        self._priority = priority

    async def take(self, *, requests: int = 1, tokens: int = 0, wait: Seconds = LIMIT_WAIT_S) -> None:
        """Wait until the limit allows this many requests and model tokens.

        Raises LimitReached if that would take more than ``wait`` seconds, or if the limit never allows that much.
        The default is that of `Agent.limit`.
        """
        with self._taking(requests, tokens, wait, IN_LOOP) as take:
            await take()

    @contextmanager
    def _taking(
        self, requests: int, tokens: int, wait: Seconds, driver: Driver, *, opens_block: bool = False
    ) -> Iterator[Callable[[], Coroutine[Any, Any, None]]]:
        """Yield a function that waits until the limit allows the requests and tokens.

        The current run is looked up here, because that function may be called in another thread.
        """
        run = find_run()
        with before_request():
            if run is None:
                yield lambda: self._send(requests, tokens, None, wait)
                return
            yield functools.partial(self._queue, requests, tokens, wait, run.calls.current(), Wait(run), driver)
        if opens_block:
            block = Block(run.find_enclosing_call(), limit=self)
            run.activity.enter(block)
            run.activity.open_block(block)
        else:
            run.activity.note_paid(run.find_enclosing_call())

    def _close_block(self) -> None:
        """End the calling context's block. Several tasks can be inside one `Limit` at once."""
        if (run := find_run()) is not None:
            for block in [each for each in run.activity.list_enclosing_blocks() if each.limit is self][-1:]:
                run.activity.close_block(block)

    async def _queue(
        self, requests: int, tokens: int, length: Seconds, entry: LogEntry, wait: Wait | None, driver: Driver
    ) -> None:
        """Wait on behalf of a run, whose call ``entry`` is shown as waiting."""
        send = functools.partial(self._send, requests, tokens, entry)
        with entry.log.waiting(f"limit {self.name}", entry):
            await (send(length) if wait is None else queue_for_run(send, length, wait, driver))

    async def _send(self, requests: int, tokens: int, entry: LogEntry | None, wait: Seconds) -> None:
        """Wait once in the limit's queue in the cluster."""
        connection = await self._reach()
        timeout_s = seconds(wait, "wait") + limit_holds.RESPONSE_TIMEOUT_S
        # Without an explicit priority, name the run, so that the cluster uses the priority of its job.
        run_id = entry.log.run.run_id if entry and self._priority is None else ""
        request = limit_pb2.TakeFromLimitRequest(
            tenant=connection.options.tenant,
            name=self.name,
            requests=requests,
            tokens=tokens,
            wait_ms=milliseconds(wait, "wait", limit_holds.HOLD_MAX_MS, is_timeout=True),
            priority=self._priority or 0,
            run_id=run_id,
            request_id=uuid.uuid4().hex,
        )
        await call_unary(connection, limit_pb2_grpc.LimitServiceStub, request, timeout_s, read_only=False)

    async def hold(self, after: Seconds, reason: str = TOO_MANY) -> None:
        """Block the limit on all replicas for ``after`` seconds, for example because the provider asked for a pause."""
        await limit_holds.hold(await self._reach(), self.name, after, reason)

    async def __aenter__(self) -> None:
        with self._taking(1, self._tokens, self._wait, IN_LOOP, opens_block=True) as take:
            await take()

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._close_block()
        await self._hold_after(error)

    async def _hold_after(self, error: BaseException | None) -> None:
        """If the block raised rate-limit errors, hold this limit for the longest delay that they ask for."""
        if error is None:
            return
        deferrals = [self._own_deferral(each) for each in errors.flatten_group(error)]
        # The mark keeps enclosing blocks from holding their limits too. Set it only now, because `_own_deferral`
        # ignores marked errors.
        mark_left_limit(error)
        longest = max(filter(None, deferrals), key=lambda each: each.after, default=None)
        if longest is not None and longest.after:
            await try_hold(self, longest.after, str(longest))

    def _own_deferral(self, error: BaseException) -> Retry | None:
        """Return ``error`` as a deferral if it is a rate-limit error that concerns this limit, else None."""
        deferral = error if isinstance(error, Retry) else not_now(error)
        if deferral is None or not deferral.not_now:  # an ordinary error, or an ordinary `Retry`
            return None
        if belongs_to_block(deferral):  # An inner limit has already handled the error.
            return None
        names_no_limit = deferral.limit is ...
        return deferral if names_no_limit or deferral.limit == self.name else None


class SyncLimit:
    """A `Limit` for threads: ``with client.limit(name):``."""

    def __init__(self, limit: Limit, io_thread: IOThread) -> None:
        self._limit = limit
        self._io_thread = io_thread

    def take(self, *, requests: int = 1, tokens: int = 0, wait: Seconds = LIMIT_WAIT_S) -> None:
        """See `Limit.take`."""
        with self._limit._taking(requests, tokens, wait, IN_THREAD) as take:
            self._io_thread.run(take)

    def hold(self, after: Seconds, reason: str = TOO_MANY) -> None:
        """See `Limit.hold`."""
        self._io_thread.run(lambda: self._limit.hold(after, reason))

    def __enter__(self) -> None:
        limit = self._limit
        with limit._taking(1, limit._tokens, limit._wait, IN_THREAD, opens_block=True) as take:
            self._io_thread.run(take)

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._limit._close_block()
        self._io_thread.run(lambda: self._limit._hold_after(error))


def limit_of(
    connection: Connection, name: str, tokens: int = 0, wait: Seconds = 0, priority: int | None = None
) -> Limit:
    async def reach() -> Connection:
        return connection

    return Limit(reach, name, tokens, wait, priority)


def settings_of(limit: Limit | SyncLimit) -> tuple[str, Seconds, int | None]:
    """Return a limit's name, the longest wait for it, and the priority in its queue."""
    own = limit._limit if isinstance(limit, SyncLimit) else limit
    return own.name, own._wait, own._priority


async def take_for_run(limit: Limit, entry: LogEntry, wait: Wait | None = None) -> None:
    """Wait until the limit allows one request. Meanwhile, the run's call ``entry`` is shown as waiting."""
    await limit._queue(1, limit._tokens, limit._wait, entry, wait, IN_THREAD)


async def try_hold(limit: Limit, after: float, reason: str) -> None:
    await limit_holds.try_hold(limit.hold, limit.name, after, reason)
