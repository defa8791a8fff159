"""The gRPC handlers around the operations: deadlines, malformed messages, rich error statuses and metrics.

Handlers are registered by hand instead of through the generated servicers. That way, a message that cannot be parsed
(truncated, or with invalid UTF-8) reaches the handler as ``Malformed`` and is rejected like any other bad input. With
the default deserializer, gRPC would return UNKNOWN without a useful message.

Every method is registered as a client stream, so that its handler decides when to read the request (message_memory.py).
Clients see no difference on the wire.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor import ServiceDescriptor
from google.protobuf.message import DecodeError, Message
from google.protobuf.message_factory import GetMessageClass
from msgspec.structs import replace

from sidecar.host.version import FROM_CLI
from sidecar.services.calls import fields as check
from sidecar.services.calls.access.authentication import OPEN, Authenticator
from sidecar.services.calls.access.authentication import Context as Context
from sidecar.services.calls.access.redaction import for_caller, is_slow_to_redact
from sidecar.services.calls.batching import Batcher
from sidecar.services.calls.caller import Admission, Caller, Operation
from sidecar.services.calls.errors import ApiError, Problem, problem
from sidecar.services.calls.lanes import lane_of, run_in_thread
from sidecar.services.calls.message_memory import drop_frames
from sidecar.services.calls.queued_calls import QueuedCall
from sidecar.services.calls.turns import Turns
from sidecar.services.calls.waiting import Running
from sidecar.services.calls.wire import OWN_QUEUES
from sidecar.services.node_runtime import NodeRuntime

log = logging.getLogger("tenure.services")

# DEADLINE_DEFAULT_MS applies to a call that has no deadline, if the settings allow such calls. Every deadline is
# shortened by up to ANSWER_MARGIN_MAX_MS, so that the response arrives before the client times out.
DEADLINE_DEFAULT_MS = 10_000
ANSWER_MARGIN_MAX_MS = 50
WRITE_MAX_S = 30.0


class Malformed:
    """A placeholder for a message that could not be parsed."""

    def __init__(self, error: DecodeError) -> None:
        self.error = error


def parser(kind: type[Message]) -> Callable[[bytes], Message | Malformed]:
    def parse(data: bytes) -> Message | Malformed:
        try:
            return kind.FromString(data)
        except DecodeError as error:
            return Malformed(error)

    return parse


def require_parsed(message: Any) -> Any:
    """Return the message, or raise ApiError if it is malformed."""
    if isinstance(message, Malformed):
        raise malformed_error(message)
    return message


def malformed_error(message: Malformed) -> ApiError:
    return problem(Problem.MALFORMED_MESSAGE, f"the message could not be parsed: {message.error}")


async def serve_unary(
    operation: Operation,
    request: Any,
    caller: Caller,
    send: Callable[[Message], Awaitable[None]] | None = None,
    turns: Turns | None = None,
) -> Message:
    """Run a unary operation and return its response, redacted for viewers. Raise ApiError if it fails.

    The operation is cancelled if the caller disconnects before the response is ready. If ``send`` is given, this
    function also sends the response, and cancels the operation if sending fails. With ``turns``, a write waits for its
    turn.
    """
    running: Running | None = None
    answered: asyncio.Future[Message | ApiError] = asyncio.get_running_loop().create_future()

    def answer(result: Message | ApiError) -> None:
        if not answered.done():
            answered.set_result(result)

    def begin(waited_ms: int, _: bool) -> Any:
        return operation.serve(request, caller.within(caller.timeout_ms - waited_ms) if waited_ms else caller, answer)

    if operation.is_coroutine:
        answer(await operation.serve(request, caller))
    elif turns is not None and operation.changes:
        running = call = QueuedCall(turns, operation, begin, answer)
        call.enqueue(caller.source, caller.timeout_ms)
    else:
        running = operation.serve(request, caller, answer)
    try:
        result = await answered
        if isinstance(result, ApiError):
            raise result
        # The holder of an approval link is an approver, whatever role the connection has.
        is_viewer = caller.is_viewer and operation.name != "OpenApprovalLink"
        redact = partial(for_caller, result, caller.hide_key, is_viewer=is_viewer)
        if not operation.changes and is_slow_to_redact(result, is_viewer=is_viewer):
            result = await run_in_thread(lane_of(request, caller), redact)
        else:
            result = redact()
        if send is not None:
            await send(result)
    except (asyncio.CancelledError, grpc.aio.BaseError):
        if running is not None:
            running.give_up()
        raise
    return result


class Handlers:
    """The gRPC handlers of one service on one listener. Each handler admits the call before serving it."""

    def __init__(
        self,
        runtime: NodeRuntime,
        admission: Admission,
        turns: Turns,
        service: ServiceDescriptor,
        authenticator: Authenticator = OPEN,
    ) -> None:
        self._runtime = runtime
        self._admission = admission
        self._memory = admission.memory
        self._turns = turns
        self._authenticator = authenticator
        self._batcher = Batcher(lambda: runtime.proposer.in_flight > 0)
        self.service = service
        self._parsers: dict[str, Callable[[bytes], Message | Malformed]] = {}
        self._by_name: dict[str, grpc.RpcMethodHandler[Any, Any]] = {}

    def add(self, operation: Operation) -> None:
        """Add the kind of handler that the operation's method needs."""
        if operation.method.client_streaming:
            self.bidirectional(operation)
        elif operation.method.server_streaming:
            self.server_stream(operation)
        elif not operation.ours:  # a standard gRPC service, such as the health check
            self.probe(operation)
        elif operation.undoable:
            self.unary_undoable(operation)
        else:
            self.unary(operation)

    def unary(self, operation: Operation) -> None:
        async def handle(_: object, context: Context) -> Any:
            return await self._run_with_metrics(operation, context, self._run(operation, context))

        self._add(grpc.stream_unary_rpc_method_handler, operation, handle)

    def unary_undoable(self, operation: Operation) -> None:
        """Add a unary handler that cancels its operation if the response cannot be sent.

        A normal unary handler returns before its response is sent, so it would never learn that sending failed. This
        handler is therefore registered as a stream with one response.
        """

        async def handle(_: object, context: Context) -> None:
            await self._run_with_metrics(operation, context, self._run(operation, context))

        self._add(grpc.stream_stream_rpc_method_handler, operation, handle)

    def probe(self, operation: Operation) -> None:
        """Add a handler for health probes. They need no deadline and are too frequent to be counted in metrics."""

        async def handle(_: object, context: Context) -> Any:
            try:
                message, size = await self._read(operation, context)
                await self._admit(operation, message, size, context)
            except ApiError as error:
                return await abort(context, error)
            return await operation.serve(message, context)

        self._add(grpc.stream_unary_rpc_method_handler, operation, handle)

    def server_stream(self, operation: Operation) -> None:
        """Add a handler for a server-streaming method. Such calls need no deadline."""

        async def run(context: Context) -> None:
            message, size = await self._read(operation, context)
            caller = await self._admit(operation, message, size, context)
            release = self._admission.open_calls.acquire(caller.peer.socket_id, caller.tenants)
            try:
                await operation.serve(message, caller, Writer(context, caller, self._admission))
            finally:
                release()

        async def handle(_: object, context: Context) -> None:
            await self._run_with_metrics(operation, context, run(context))

        self._add(grpc.stream_stream_rpc_method_handler, operation, handle)

    def bidirectional(self, operation: Operation) -> None:
        """Add a handler for a bidirectional stream. Such calls need no deadline.

        The operation reads and writes the stream itself, and must check for malformed messages. If its first message
        names the tenant, the operation must also admit the call itself.
        """

        async def run(context: Context) -> None:
            peer = self._authenticator.peer(context)
            await self._admission.wait_for_token(peer)
            if not operation.names_tenant:
                self._admission.admit(operation, None, peer, timeout_ms=0)
            await operation.serve(context, peer)

        async def handle(_: object, context: Context) -> None:
            await self._run_with_metrics(operation, context, run(context))

        self._add(grpc.stream_stream_rpc_method_handler, operation, handle)

    def generic(self) -> grpc.GenericRpcHandler:
        """Return all added handlers as one generic handler for the gRPC server."""
        return grpc.method_handlers_generic_handler(self._authenticator.prefix + self.service.full_name, self._by_name)

    def register(self, server: grpc.aio.Server) -> None:
        """Give all added handlers to a server that has not started."""
        server.add_generic_rpc_handlers((self.generic(),))
        for name in OWN_QUEUES.get(self.service.full_name, ()):
            service = self._authenticator.prefix + self.service.full_name
            server.add_registered_method_handlers(service, {name: self._by_name[name]})

    def _add(
        self, kind: Callable[..., grpc.RpcMethodHandler[Any, Any]], operation: Operation, handle: Callable[..., Any]
    ) -> None:
        self._parsers[operation.name] = parser(GetMessageClass(operation.method.input_type))
        parse = self._parsers[operation.name] if operation.method.client_streaming else None
        self._by_name[operation.name] = kind(handle, request_deserializer=parse, response_serializer=_serialize)

    async def _run(self, operation: Operation, context: Context) -> Message:
        """Read, admit and serve a unary call. A write first joins a batch, so that it can share a log entry."""

        async def send(response: Message) -> None:
            owner = (caller.tenant, operation.name)
            self._memory.hold_for_call(owner, response.ByteSize(), may_be_applied=operation.changes)
            if operation.undoable:
                await context.write(response)

        message, size = await self._read(operation, context)
        try:
            if operation.changes:
                await self._batcher.join()
            caller = await self._admit(operation, message, size, context, timed=True)
            if operation.call_class in ("stop", "renewal"):  # These are not counted (open_calls.py).
                return await serve_unary(operation, message, caller, send, self._turns)
            release = self._admission.open_calls.acquire(
                caller.peer.socket_id, caller.tenants, is_urgent=operation.ends_work
            )
            try:
                return await serve_unary(operation, message, caller, send, self._turns)
            finally:
                release()
        finally:
            if operation.changes:
                self._batcher.leave()

    async def _read(self, operation: Operation, context: Context) -> tuple[Message, int]:
        """Return a call's only request and its size."""
        data = await self._memory.read(context, operation.name)
        return require_parsed(self._parsers[operation.name](data)), len(data)

    async def _admit(
        self, operation: Operation, message: Any, size: int, context: Context, *, timed: bool = False
    ) -> Caller:
        peer = self._authenticator.peer(context)
        if FROM_CLI in tuple(context.invocation_metadata() or ()):
            peer = replace(peer, tool="the command line")
        await self._admission.wait_for_token(peer)
        caller = self._admission.admit(operation, message, peer, self._timeout_ms(context) if timed else 0)
        self._memory.hold_for_call((caller.tenant, operation.name), size)
        return caller

    def _timeout_ms(self, context: Context) -> int:
        """Return the time that the sidecar may spend on a call, which leaves a margin for sending the response."""
        remaining_s: float | None = context.time_remaining()
        if remaining_s is None:
            if self._runtime.settings.require_deadline:
                message = "the call has no deadline; set one to limit how long the sidecar waits for the outcome"
                raise problem(Problem.DEADLINE_REQUIRED, message)
            return DEADLINE_DEFAULT_MS
        remaining_ms = min(int(remaining_s * 1000), check.DEADLINE_MAX_MS)
        return remaining_ms - min(ANSWER_MARGIN_MAX_MS, remaining_ms // 10)

    async def _run_with_metrics(self, operation: Operation, context: Context, work: Awaitable[Any]) -> Any:
        """Await a call's work, turn its errors into gRPC statuses, and record its status and duration."""
        loop = asyncio.get_running_loop()
        started_s = loop.time()
        code = grpc.StatusCode.OK
        try:
            return await work
        except ApiError as error:
            code = error.code
            drop_frames(error)
            return await abort(context, error)
        except (asyncio.CancelledError, grpc.aio.BaseError):  # the caller left, or its read was rejected
            code = context.code() or grpc.StatusCode.CANCELLED
            raise
        except Exception:
            code = grpc.StatusCode.INTERNAL
            log.exception("%s failed", operation.method.full_name)
            return await abort(context, problem(Problem.INTERNAL, "internal error; see the sidecar's log for details"))
        finally:
            # A stream lasts as long as its client wants, so its duration is not a latency.
            seconds = None if operation.method.server_streaming else loop.time() - started_s
            self._runtime.observe_request(self.service.full_name, operation.name, code.name, seconds)


async def abort(context: Context, error: ApiError) -> Any:
    """End the call with the error as a rich status. Always raises."""
    await context.abort(error.code, error.message, error.trailing_metadata())


class Writer:
    """Writes the responses of a server stream. Disconnects a client that blocks a write for WRITE_MAX_S."""

    def __init__(self, context: Context, caller: Caller, admission: Admission) -> None:
        self._context = context
        self._caller = caller
        self._admission = admission
        self._limit: asyncio.Timeout | None = None

    async def write(self, message: Message, resume_revision: int = 0) -> None:
        """Send one message, redacted for viewers.

        If the write times out, the stream ends with the error SLOW_READER, which tells the client to resume from
        ``resume_revision``. gRPC delivers ``message`` before the error, so the client does not miss it.
        """
        self._admission.recheck(self._caller.peer)
        message = for_caller(message, self._caller.hide_key, is_viewer=self._caller.is_viewer)
        try:
            async with asyncio.timeout(WRITE_MAX_S) as self._limit:
                await self._context.write(message)
        except TimeoutError:
            raise problem(
                Problem.SLOW_READER, "the client stopped reading the stream", resume_revision=resume_revision
            ) from None
        finally:
            self._limit = None

    def time_out_write(self) -> None:
        """Make a blocked write time out immediately."""
        if self._limit is not None:
            self._limit.reschedule(asyncio.get_running_loop().time())


def _serialize(message: Message) -> bytes:
    return message.SerializeToString()
