"""Server streams that reconnect automatically: the change stream, and the state of one lease."""

from __future__ import annotations

import asyncio
import logging
import math
from collections import deque
from collections.abc import AsyncGenerator, AsyncIterator
from contextlib import aclosing
from typing import Literal

import grpc
import grpc.aio

from tenure._base import errors
from tenure._base.runtime import forks
from tenure._base.runtime.loop import on_io_thread
from tenure._base.values import Event, LeaseInfo, event, lease_info
from tenure._session.connection.connection import Connection, is_task_cancelled
from tenure._session.connection.jitter import negative_jitter, positive_jitter
from tenure._session.connection.level_check import is_too_old
from tenure._session.connection.quota_log import log_if_exhausted
from tenure._session.leases.waits import Waits
from tenure.v1 import lease_pb2, lease_pb2_grpc, watch_pb2, watch_pb2_grpc

log = logging.getLogger("tenure")

BACKOFF_FIRST = 0.05
BACKOFF_MAX = 1.0
RESUMABLE = (errors.Unavailable, errors.Overloaded, errors.Indefinite)

_Call = grpc.aio.UnaryStreamCall[watch_pb2.WatchRequest, watch_pb2.WatchResponse]


class _Backoff:
    """A reconnect delay that grows with each consecutive failure."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.failures = 0

    async def wait_after(self, error: errors.TenureError) -> None:
        """Switch to the next sidecar, and sleep before the stream is opened again."""
        log_if_exhausted(error)
        self.failures += 1
        self._connection.next_channel()
        doublings = min(self.failures, 10)
        delay = negative_jitter(min(BACKOFF_FIRST * 2**doublings, BACKOFF_MAX))
        await asyncio.sleep(max(delay, positive_jitter(error.retry_delay)))


def _require_resumable(failure: grpc.aio.AioRpcError) -> errors.TenureError:
    """Return the error that ended a stream, or raise it if a new stream would not help."""
    error = errors.from_rpc_error(failure, failure.trailing_metadata(), read_only=True)
    if not isinstance(error, RESUMABLE):
        raise error from None
    return error


class Watch(AsyncIterator[Event]):
    """An iterator over events in revision order, each exactly once. Stop it with `aclose`, or cancel its reader."""

    def __init__(
        self, connection: Connection, tenant: str, from_revision: int, kinds: tuple[int, ...], subject_prefix: str
    ) -> None:
        self._connection = connection
        self._request = watch_pb2.WatchRequest(tenant=tenant, subject_prefix=subject_prefix)
        self._request.kinds.extend(watch_pb2.EventKind.ValueType(int(kind)) for kind in kinds)
        self._next_revision = from_revision
        self._events: deque[Event] = deque()
        self._call: _Call | None = None
        self._channel: grpc.aio.Channel | None = None  # the channel that `_call` uses
        self._backoff = _Backoff(connection)
        self._closed = False

    @property
    def revision(self) -> int:
        """The revision up to which all matching events have been received. 0 until the start is known."""
        return max(self._next_revision - 1, 0)

    async def __anext__(self) -> Event:
        if not self._events:
            await self._fill()
        return self._events.popleft()

    @on_io_thread
    async def _fill(self) -> None:
        """Wait until at least one event is buffered, reconnecting as needed."""
        clock = asyncio.get_running_loop().time
        give_up_at = math.inf
        while not self._events:
            if self._closed:
                raise StopAsyncIteration
            try:
                await self._read_response()
            except grpc.aio.AioRpcError as failure:
                self._drop_stream()
                await self._backoff.wait_after(_require_resumable(failure))
            except RESUMABLE as error:  # from the check of the feature level, before there is a stream
                if is_too_old(error):
                    give_up_at = min(give_up_at, clock() + self._connection.options.connect_timeout)
                    if clock() >= give_up_at:
                        raise
                await self._backoff.wait_after(error)
            except asyncio.CancelledError:
                self._drop_stream()
                if is_task_cancelled():
                    raise
                # Only the gRPC call was cancelled, either by `aclose` or because the client closed. Do not raise here,
                # because the next iteration detects both cases.
            except BaseException:
                self._drop_stream()
                raise

    async def _read_response(self) -> None:
        """Open the stream if there is none, read one response, and buffer its new events."""
        self._connection.check_usable()
        if self._call is None:
            self._channel = await self._connection.resolve_channel()
            if self._closed:
                return
            if self._next_revision == 0:
                # Resolve "now" to a revision first, so that a disconnect before the first event loses nothing.
                self._next_revision = await self._current_revision(self._channel) + 1
            self._request.from_revision = self._next_revision
            self._call = watch_pb2_grpc.WatchServiceStub(self._channel).Watch(self._request)
            forks.keep_from_child(wire_object=self._call)
        response = await self._call.read()
        if not isinstance(response, watch_pb2.WatchResponse):  # gRPC's marker for the end of the stream
            self._drop_stream()
            await self._backoff.wait_after(errors.Unavailable("the sidecar ended the watch"))
            return
        self._backoff.failures = 0
        self._events.extend(event(each) for each in response.events if each.revision >= self._next_revision)
        # The response's revision may be below the requested one. Going back would repeat events.
        self._next_revision = max(self._next_revision, response.revision + 1)

    async def _current_revision(self, channel: grpc.aio.Channel) -> int:
        """Return the cluster's revision, which the response to a minimal list of leases includes."""
        request = lease_pb2.ListLeasesRequest(
            tenant=self._request.tenant or self._connection.options.tenant, page_size=1
        )
        timeout = self._connection.options.timeout
        page = await lease_pb2_grpc.LeaseServiceStub(channel).ListLeases(request, timeout=timeout)
        return page.read.revision

    def _drop_stream(self) -> None:
        call = self._call
        self._call = None
        self._channel = None
        if call is not None and self._connection.owner.is_current:  # A forked child must not use the parent's call.
            call.cancel()

    async def aclose(self) -> None:
        self._closed = True
        if self._connection.owner.is_current:
            self._connection.io_thread.post(self._drop_stream)


class OutageLog:
    """Logs the start and the end of one outage of an observer."""

    def __init__(self, name: str) -> None:
        self._name = name
        self._has_warned = False

    def warn(self, error: errors.TenureError) -> None:
        if not self._has_warned:
            self._has_warned = True
            log.warning("cannot observe lease %s, so its holders may change unnoticed: %s", self._name, error.message)

    def end(self) -> None:
        if self._has_warned:
            self._has_warned = False
            log.warning("observing lease %s again", self._name)  # A log that shows the start must show the end.


def check_on_outage(on_outage: str) -> None:
    if on_outage not in ("retry", "raise"):
        raise ValueError(f'on_outage must be "retry" or "raise", not {on_outage!r}')


async def observe(
    connection: Connection,
    tenant: str,
    name: str,
    on_outage: Literal["retry", "raise"] = "retry",
    waits: Waits | None = None,
) -> AsyncIterator[LeaseInfo]:
    """Yield the current state of a lease, and then its state after every change. ``waits`` can end its retries."""
    async with aclosing(_read_streams(connection, tenant, name)) as results:
        async for result in results:
            if isinstance(result, LeaseInfo):
                yield result
                continue
            async with (Waits() if waits is None else waits).until_shutdown():
                state = await _wait_for_recovery(connection, name, results, raises=on_outage == "raise")
            yield state


async def _wait_for_recovery(
    connection: Connection, name: str, results: AsyncIterator[LeaseInfo | errors.TenureError], *, raises: bool
) -> LeaseInfo:
    """Return the first state after a stream has failed. It is an outage only once every address has failed too."""
    options = connection.options
    patience_s = max(options.timing.ttl_ms / 1000, options.timeout)
    clock = asyncio.get_running_loop().time
    deadline = clock() + patience_s
    outage = OutageLog(name)
    failures = 0
    while isinstance(result := await anext(results), errors.TenureError):
        failures += 1
        if failures >= len(options.addresses):
            outage.warn(result)
            if raises and clock() >= deadline:
                message = f"no sidecar has confirmed the state of {name!r} for {patience_s:g} s: {result.message}"
                # In a background task, the error may never be seen.
                log.warning('stopped observing lease %s. Pass on_outage="retry" to wait for a sidecar instead', name)
                raise result if is_too_old(result) else errors.Unavailable(message, reason=result.reason)
    outage.end()
    return result


async def _read_streams(
    connection: Connection, tenant: str, name: str
) -> AsyncGenerator[LeaseInfo | errors.TenureError]:
    """Open one stream after another. Yield the states of each, and then the temporary error that has ended it."""
    request = lease_pb2.ObserveLeaseRequest(tenant=tenant, name=name)
    backoff = _Backoff(connection)
    while True:
        connection.check_usable()
        call = None
        error: errors.TenureError = errors.Unavailable("the sidecar ended the observation")
        try:
            channel = await connection.resolve_channel()
            call = lease_pb2_grpc.LeaseServiceStub(channel).ObserveLease(request)
            forks.keep_from_child(wire_object=call)
            while (response := await _read_state(connection, channel, request, call)) is not None:
                backoff.failures = 0
                yield lease_info(response.lease, response.revision)
        except grpc.aio.AioRpcError as failure:
            error = _require_resumable(failure)
        except RESUMABLE as failure:  # from the check of the feature level
            error = failure
        except asyncio.CancelledError:
            # gRPC also raises this if only its call was cancelled, as when the client closes.
            if is_task_cancelled():
                raise
            connection.check_usable()
        finally:
            if call is not None and connection.owner.is_current:  # A forked child must not use the parent's call.
                call.cancel()
        yield error
        await backoff.wait_after(error)


async def _read_state(
    connection: Connection,
    channel: grpc.aio.Channel,
    request: lease_pb2.ObserveLeaseRequest,
    call: grpc.aio.UnaryStreamCall[lease_pb2.ObserveLeaseRequest, lease_pb2.ObserveLeaseResponse],
) -> lease_pb2.ObserveLeaseResponse | None:
    """Return the next response, or None at the end of the stream.

    A frozen sidecar leaves the stream open. So while the stream is silent, linearizable reads check the sidecar, and
    their errors are raised.
    """
    options = connection.options
    probe = lease_pb2.GetLeaseRequest(tenant=request.tenant, name=request.name)
    reading = asyncio.ensure_future(call.read())
    forks.keep_from_child(task=reading)
    try:
        while not (await asyncio.wait({reading}, timeout=options.timing.keep_alive_ms / 1000))[0]:
            await connection.pace()
            connection.check_usable()
            await lease_pb2_grpc.LeaseServiceStub(channel).GetLease(probe, timeout=options.timeout)
        response = reading.result()
    finally:
        if connection.owner.is_current:
            reading.cancel()
    return response if isinstance(response, lease_pb2.ObserveLeaseResponse) else None
