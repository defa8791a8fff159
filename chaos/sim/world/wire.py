"""Simulated gRPC in virtual time: a client channel and a server context that exchange serialized messages.

The client is an agent or a relay, and the server is a voter or a relay. Below, they are called agent and sidecar.

A ``Connection`` delivers messages in order. It can stall, be reset for both sides, or become half-open. When it is
half-open, the sidecar's side has closed, and the agent finds out only the next time it sends.
"""

from __future__ import annotations

import asyncio
import sys
from collections import deque
from collections.abc import AsyncIterator, Callable, Generator, Sequence
from functools import partial
from types import SimpleNamespace
from typing import Any, Protocol, cast

import grpc
import grpc.aio

from chaos.sim.world.loops import Loop
from chaos.sim.world.world import HostState, World

# One-way latency ranges to a local sidecar and to a remote one.
_NEAR_US = (100, 3_000)
_FAR_US = (1_000, 100_000)
_EXIT_S = 0.01
_LOST = (grpc.StatusCode.UNAVAILABLE, "Socket closed", ())

_LATE = (grpc.StatusCode.DEADLINE_EXCEEDED, "Deadline Exceeded", ())
_CANCELLED = (grpc.StatusCode.CANCELLED, "Locally cancelled by application!", ())
# The directions in which a connection can stall. True is the direction towards the sidecar.
DIRECTIONS = ((True,), (False,), (True, False))

Metadata = Sequence[tuple[str, Any]]
Status = tuple[grpc.StatusCode, str, Metadata]
# A function that sees each message when the agent has sent it, or when it has arrived but is not yet read.
Tap = Callable[["Connection", Any], None]


class Server:
    """A replacement for ``grpc.aio.server`` that collects a sidecar's handlers."""

    def __init__(self, handlers: Sequence[grpc.GenericRpcHandler] = ()) -> None:
        self._handlers = list(handlers)
        self.calls: dict[asyncio.Task[None], ServerCall] = {}
        self.stopping = False

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        self._handlers += handlers

    def add_registered_method_handlers(self, service: str, handlers: object) -> None:
        """Do nothing, because no call is queued here, and the generic handlers serve these methods too."""

    def find(self, path: str) -> Any:
        details = cast(Any, SimpleNamespace(method=path, invocation_metadata=()))
        return next(found for each in self._handlers if (found := each.service(details)) is not None)

    async def start(self) -> None:
        """Do nothing, because this server accepts calls from the start."""

    async def stop(self, grace_s: float) -> None:
        """Reject new calls, and break off those that do not finish within ``grace_s``."""
        self.stopping = True
        if self.calls:
            await asyncio.wait(list(self.calls), timeout=grace_s)
        for call in list(self.calls.values()):
            call.break_off()
        # A real process needs a moment to exit, in which the cancelled handlers clean up.
        await asyncio.sleep(_EXIT_S)


class Serving(Protocol):
    """A simulated process that serves gRPC."""

    server: Server


class Endpoint(Protocol):
    """The machine of a voter or a relay. Its ``process`` is ``Serving`` unless the machine is down."""

    name: str
    state: HostState
    life: int

    @property
    def process(self) -> object: ...
    def run(self, life: int, action: Callable[[], None]) -> None: ...


class _Inbox:
    """A queue of received messages with a single reader."""

    def __init__(self) -> None:
        self.items: deque[Any] = deque()
        self._available = asyncio.Event()

    def put(self, item: Any) -> None:
        self.items.append(item)
        self._available.set()

    async def get(self) -> Any:
        while not self.items:
            self._available.clear()
            await self._available.wait()
        return self.items.popleft()


class Connection:
    """A connection from an agent to a sidecar. Responses are delivered on the event loop that created it."""

    def __init__(self, world: World, host: Endpoint, *, local: bool, refused: bool = False) -> None:
        self.world = world
        self.host = host
        self.local = local
        self.loop = cast(Loop, asyncio.get_running_loop())
        self.state = grpc.ChannelConnectivity.CONNECTING
        self.changed = asyncio.Event()
        self.calls: list[ClientCall] = []
        self.served: list[ServerCall] = []
        self._latency_us = _NEAR_US if local else _FAR_US
        self._life = host.life
        self._ended = False  # true once the sidecar's side has closed
        self._arrival_us = {True: 0, False: 0}  # latest arrival time, keyed by ``to_sidecar``
        self.muted_until_us = 0  # Until then, the open connection delivers nothing to the agent.
        self._stalled_until_us = {True: 0, False: 0}  # end of the current stall, keyed by ``to_sidecar``
        self._refused = refused or host.state is HostState.DOWN
        self.tap: Tap | None = None

    def open(self) -> None:
        if self._refused:
            self._ended = True
            self.loop.call_soon(self.fail)
        else:
            self.send(True, lambda: self.send(False, partial(self._set_state, grpc.ChannelConnectivity.READY)))

    def _set_state(self, state: grpc.ChannelConnectivity) -> None:
        self.state = state
        self.changed.set()

    def send(self, to_sidecar: bool, action: Callable[[], None]) -> None:
        now_us = self.world.now_us
        arrival_us = now_us + self.world.between(*self._latency_us)
        arrival_us = max(arrival_us, self._arrival_us[to_sidecar], self._stalled_until_us[to_sidecar])
        if not to_sidecar and self.state is grpc.ChannelConnectivity.READY:
            arrival_us = max(arrival_us, self.muted_until_us)
        self._arrival_us[to_sidecar] = arrival_us
        self.world.after(arrival_us - now_us, partial(self._arrive, to_sidecar, action))

    def _arrive(self, to_sidecar: bool, action: Callable[[], None]) -> None:
        if not to_sidecar:
            self.loop.call_soon(action)
        elif self._ended or self.host.life != self._life or self.host.state is HostState.DOWN:
            # The sidecar's side of the connection is gone, so the agent gets an error in reply, like a TCP reset.
            self.send(False, self.fail)
        else:
            self.host.run(self._life, action)

    # ---- faults

    def stall(self, directions: Sequence[bool], lasts_us: int) -> None:
        for to_sidecar in directions:
            self._stalled_until_us[to_sidecar] = max(self._stalled_until_us[to_sidecar], self.world.now_us + lasts_us)

    def make_half_open(self) -> None:
        """Make the connection half-open: close the sidecar's side without notifying the agent."""
        if not self._ended:
            self.send(True, self._end)

    def reset(self) -> None:
        self.make_half_open()
        self.send(False, self.fail)

    def _end(self) -> None:
        self._ended = True
        for call in self.served:
            call.cancel()

    def fail(self) -> None:
        """Mark the connection as failed on the agent's side, and fail all its calls."""
        self._set_state(grpc.ChannelConnectivity.TRANSIENT_FAILURE)
        for call in self.calls:
            call.finish(_LOST)


class ClientCall:
    """The client's side of a call of any kind, like the calls of ``grpc.aio``. Without codecs, messages are bytes."""

    def __init__(
        self, connection: Connection, path: str, timeout_s: float | None, metadata: Metadata, encode: Any, decode: Any
    ) -> None:
        self._connection = connection
        self._encode = encode or bytes
        self._decode = decode or bytes
        self._number = len(connection.calls)
        self._inbox = _Inbox()
        self._status: asyncio.Future[Status] = asyncio.get_running_loop().create_future()
        self._server = ServerCall(connection, path, timeout_s, metadata, self)
        self._timer = None if timeout_s is None else connection.loop.call_later(timeout_s, self._abandon, _LATE)
        connection.calls.append(self)
        if connection.state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            self.finish(_LOST)
        else:
            connection.send(True, self._server.begin)

    def __hash__(self) -> int:
        return self._number  # A relay iterates over a set of calls, so the hash must not be a memory address.

    def receive(self, data: bytes) -> None:
        if self._connection.tap is not None and not self._status.done():
            self._connection.tap(self._connection, self._decode(data))
        if not self._status.done():
            self._inbox.put(data)

    def finish(self, status: Status) -> None:
        if not self._status.done():
            self._status.set_result(status)
            self._inbox.put(None)
            if self._timer is not None:
                self._timer.cancel()

    def add_done_callback(self, callback: Callable[[ClientCall], object]) -> None:
        self._status.add_done_callback(lambda _: callback(self))

    def send(self, message: Any) -> None:
        if not self._status.done():
            self._connection.send(True, partial(self._server.receive, self._encode(message)))
            if self._connection.tap is not None:
                self._connection.tap(self._connection, message)

    async def write(self, message: Any) -> None:
        if self._status.done():
            raise asyncio.InvalidStateError("the call is over")
        self.send(message)

    async def done_writing(self) -> None:
        if not self._status.done():
            self._connection.send(True, partial(self._server.receive, None))

    async def read(self) -> Any:
        try:
            data = await self._inbox.get()
        except asyncio.CancelledError:
            self.cancel()  # gRPC cancels a call whose reader is cancelled.
            raise
        if data is not None:
            return self._decode(data)
        self._inbox.put(None)  # Put the end-of-stream marker back, so that later reads also see it.
        if self._status.result() is _CANCELLED:
            raise asyncio.CancelledError
        if await self.code() is not grpc.StatusCode.OK:
            raise self._error()
        return grpc.aio.EOF

    async def __aiter__(self) -> AsyncIterator[Any]:
        while (message := await self.read()) is not grpc.aio.EOF:
            yield message

    def __await__(self) -> Generator[Any, None, Any]:
        return self._read_unary().__await__()

    async def _read_unary(self) -> Any:
        answer = await self.read()
        await self.read()  # This read raises if the call ends with an error.
        return answer

    def _error(self) -> grpc.aio.AioRpcError:
        code, details, trailing = self._status.result()
        return grpc.aio.AioRpcError(code, cast(Any, ()), cast(Any, trailing), details=details)

    async def code(self) -> grpc.StatusCode:
        return (await asyncio.shield(self._status))[0]

    async def details(self) -> str:
        return (await asyncio.shield(self._status))[1]

    async def initial_metadata(self) -> tuple[()]:
        return ()

    async def trailing_metadata(self) -> Sequence[tuple[str, Any]]:
        return (await asyncio.shield(self._status))[2]

    def cancel(self) -> bool:
        return self._abandon(_CANCELLED)

    def _abandon(self, status: Status) -> bool:
        if self._status.done():
            return False
        self.finish(status)
        self._connection.send(True, self._server.cancel)
        return True


class ServerCall:
    """The sidecar's side of a call, which its handler receives as the ``ServicerContext``."""

    def __init__(
        self, connection: Connection, path: str, timeout_s: float | None, metadata: Metadata, client: ClientCall
    ) -> None:
        self._connection = connection
        self._path = path
        self._timeout_s = timeout_s
        self._client = client
        self._metadata = metadata
        self._status: Status = (grpc.StatusCode.OK, "", ())
        self._task: asyncio.Task[None] | None = None
        self._cancelled = False

    def begin(self) -> None:
        """Start the handler. This method and all those below run on the sidecar's thread."""
        self._inbox = _Inbox()
        self._loop = asyncio.get_running_loop()
        self._began_s = self._loop.time()
        server = cast(Serving, self._connection.host.process).server
        if server.stopping:
            self.break_off()
            return
        self._handler = server.find(self._path)
        self._connection.served.append(self)
        self._task = self._loop.create_task(self._serve())
        server.calls[self._task] = self
        self._task.add_done_callback(server.calls.pop)

    def receive(self, data: bytes | None) -> None:
        """Queue a message. None means that the client has closed its sending side."""
        self._inbox.put(data)

    def break_off(self) -> None:
        """End the call because the server stops."""
        self.cancel()
        self._connection.send(False, partial(self._client.finish, _LOST))

    def cancel(self) -> None:
        """Cancel the handler because the client cancelled the call or the connection closed."""
        self._cancelled = True
        if self._task is not None:
            self._task.cancel()

    async def _serve(self) -> None:
        handler = self._handler
        try:
            if handler.response_streaming:
                await handler.stream_stream(None, self)
            else:
                await self.write(await handler.stream_unary(None, self))
        except grpc.aio.AbortError:
            pass
        except (asyncio.CancelledError, grpc.aio.UsageError):
            if not self._cancelled:
                raise
            return
        except Exception as error:  # noqa: BLE001  whatever a handler raises is a finding
            if not self._loop.is_closed():
                self._connection.world.checkers.code_crashed(self._connection.host.name, error)
            self._status = (grpc.StatusCode.UNKNOWN, repr(error), ())
        if not self._loop.is_closed():
            self._connection.send(False, partial(self._client.finish, self._status))

    async def read(self) -> Any:
        data = await self._inbox.get()
        return grpc.aio.EOF if data is None else (self._handler.request_deserializer or bytes)(data)

    async def write(self, message: Any) -> None:
        if self._cancelled:
            raise grpc.aio.UsageError("RPC already finished.")
        data = (self._handler.response_serializer or bytes)(message)
        self._connection.send(False, partial(self._client.receive, data))
        await asyncio.sleep(0)

    async def abort(self, code: grpc.StatusCode, details: str = "", trailing: Sequence[tuple[str, Any]] = ()) -> None:
        if code is grpc.StatusCode.INTERNAL and not self._loop.is_closed():
            error = sys.exception() or RuntimeError(f"{self._path}: {details}")
            self._connection.world.checkers.code_crashed(self._connection.host.name, error)
        self._status = (code, details, trailing)
        raise grpc.aio.AbortError("Locally aborted.")

    def code(self) -> None:
        return None

    def time_remaining(self) -> float | None:
        return None if self._timeout_s is None else max(0.0, self._began_s + self._timeout_s - self._loop.time())

    def peer(self) -> str:
        return "unix:" if self._connection.local else "ipv4:192.0.2.1:50000"

    def peer_identities(self) -> None:
        return None

    def auth_context(self) -> dict[str, list[bytes]]:
        return {}

    def invocation_metadata(self) -> Metadata:
        return self._metadata


class Channel:
    """A replacement for ``grpc.aio.Channel``. A call reconnects if the connection has failed."""

    def __init__(self, connect: Callable[[], Connection]) -> None:
        self._connect = connect
        self._connection = connect()

    def get_state(self, try_to_connect: bool = False) -> grpc.ChannelConnectivity:
        return self._connection.state

    async def wait_for_state_change(self, last: grpc.ChannelConnectivity) -> None:
        while self._connection.state is last:
            self._connection.changed.clear()
            await self._connection.changed.wait()

    def stream_stream(
        self, path: str, request_serializer: Any = None, response_deserializer: Any = None, **_: Any
    ) -> Callable[..., ClientCall]:
        """Return a function that starts a call. Only calls with a single request pass that request to it."""

        def start(request: Any = None, timeout: float | None = None, metadata: Metadata = ()) -> ClientCall:
            if self._connection.state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
                self._connection = self._connect()
            call = ClientCall(self._connection, path, timeout, metadata, request_serializer, response_deserializer)
            if request is not None:
                call.send(request)
            return call

        return start

    unary_unary = unary_stream = stream_unary = stream_stream

    async def close(self, grace: float | None = None) -> None:
        for call in self._connection.calls:
            call.cancel()
