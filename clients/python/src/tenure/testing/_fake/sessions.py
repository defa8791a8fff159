"""The base of the fake sidecar: the gRPC server, sessions, timers, and the dispatch of calls.

Subclasses add resources by defining methods, which are found by name:

* A stream operation such as ``begin_record`` goes to ``_begin_record``, which returns None if it will respond later.
* A unary call such as ``ListLeases`` goes to the coroutine ``_call_list_leases``. A call without a method is rejected.
"""

from __future__ import annotations

import asyncio
import re
import time
from collections.abc import AsyncIterator, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from google.protobuf import descriptor_pool, message_factory

from tenure._base import clock
from tenure.testing._fake.checks import Rejected, refusal, unsupported_error
from tenure.v1 import error_pb2, session_pb2

POLL_S = 0.005


@dataclass(eq=False)
class Session:
    session_id: str
    request_id: str
    ttl_ms: int
    grace_ms: int
    answers: dict[int, session_pb2.OperationResult] = field(default_factory=dict)
    stream: Link | None = None
    tenant: str = "default"
    info: session_pb2.AgentInfo = field(default_factory=session_pb2.AgentInfo)

    def send(self, message: session_pb2.ConnectResponse | None) -> None:
        """Send a message if the session is connected. None breaks the stream."""
        if self.stream is not None:
            self.stream.outbox.put_nowait(message)


@dataclass(eq=False)
class Link:
    """One Connect stream. Putting None in ``outbox`` breaks the stream."""

    context: Any
    outbox: asyncio.Queue[session_pb2.ConnectResponse | None] = field(default_factory=asyncio.Queue)


async def until(predicate: Callable[[], bool]) -> None:
    while not predicate():  # noqa: ASYNC110  no single event signals the change
        await asyncio.sleep(POLL_S)


class _Router(grpc.GenericRpcHandler):
    def __init__(self, find: Callable[[str], Any]) -> None:
        self._find = find

    def service(self, handler_call_details: Any) -> Any:
        return self._find(handler_call_details.method)


class FakeSessions:
    """The server and its sessions. Access all state only from the event loop that called `start`."""

    def __init__(self, path: Path) -> None:
        self.address = f"unix:{path}"
        self.sessions: dict[str, Session] = {}
        self.last_token = 0
        self.attaches: list[session_pb2.Attach] = []
        self.received: list[session_pb2.ConnectRequest] = []
        self.closed_sessions: list[str] = []
        self.with_attached: list[session_pb2.Push] = []  # pushes to include in each attach response
        self.advanced_ms = 0  # the total time skipped by `advance`
        # Faults that a test can switch on.
        self.disconnect_rule = session_pb2.DISCONNECT_RULE_GRACE
        self.mute = False  # read all requests but never respond
        self.acknowledge = True  # if False, confirm neither keepalives nor attaches
        self.drop_answers = False  # apply operations but drop the responses
        self.refuse: Callable[[session_pb2.Operation], error_pb2.OperationError | None] = lambda operation: None
        self._tenants: dict[tuple[str, str], str] = {}  # the tenant that uses each (resource kind, name)
        self._timers: dict[asyncio.TimerHandle, tuple[float, Callable[[], None]]] = {}
        self._server: grpc.aio.Server | None = None

    # ---- the server --------------------------------------------------------------------------------------------

    async def start(self) -> None:
        self._server = grpc.aio.server()
        self._server.add_generic_rpc_handlers((_Router(self._handler_for),))
        self._server.add_insecure_port(self.address)
        await self._server.start()

    def _handler_for(self, path: str) -> Any:
        """Return the gRPC handler for a path such as "/tenure.v1.LeaseService/ListLeases"."""
        service, name = path.strip("/").split("/")
        if name == "Connect":
            return grpc.stream_stream_rpc_method_handler(
                self._connect,
                request_deserializer=session_pb2.ConnectRequest.FromString,
                response_serializer=session_pb2.ConnectResponse.SerializeToString,
            )
        snake_case = re.sub("[A-Z]", lambda letter: f"_{letter[0].lower()}", name)  # such as "_list_leases"
        call = getattr(self, f"_call{snake_case}", None)

        async def respond(data: bytes, context: Any) -> Any:
            try:
                if call is None:
                    raise unsupported_error(f"the call {name}")
                method = descriptor_pool.Default().FindServiceByName(service).methods_by_name[name]
                request = message_factory.GetMessageClass(method.input_type).FromString(data)
                return (await call(request, context)).SerializeToString()
            except Rejected as rejected:
                await self._abort(context, rejected.error)

        return grpc.unary_unary_rpc_method_handler(respond)

    async def stop(self, grace: float | None = None) -> None:
        """Stop serving and keep all state. Without ``grace``, streams break as if the process had died."""
        server = self._server
        self._server = None
        if server is not None:
            await server.stop(grace)
        for session in self.sessions.values():
            session.stream = None

    def break_streams(self) -> None:
        for session in self.sessions.values():
            session.send(None)

    def push(self, push: session_pb2.Push) -> None:
        for session in self.sessions.values():
            session.send(session_pb2.ConnectResponse(pushes=[push]))

    # ---- the stream --------------------------------------------------------------------------------------------

    async def _connect(self, request_iterator: AsyncIterator[session_pb2.ConnectRequest], context: Any) -> None:
        """Serve one Connect stream: attach its session, and then send the outbox while a task reads the requests."""
        first = await anext(aiter(request_iterator))
        self.attaches.append(first.attach)
        if self.mute or not self.acknowledge:
            await asyncio.Event().wait()  # never respond
        session = await self._attach(first.attach, context)
        link = Link(context)
        session.stream = link
        session_message = session_pb2.Session(
            session_id=session.session_id, ttl_ms=session.ttl_ms, disconnect_grace_ms=session.grace_ms
        )
        attached = session_pb2.Attached(
            session=session_message,
            node_id="pretend",
            resumed=bool(first.attach.session_id),
            held_complete=True,
            disconnect_rule=self.disconnect_rule,
        )
        self._fill_attached(session, attached)
        reader = asyncio.create_task(self._read(session, link, request_iterator))
        try:
            await context.write(session_pb2.ConnectResponse(attached=attached, pushes=self.with_attached))
            while (message := await link.outbox.get()) is not None:
                await context.write(message)
            await context.abort(grpc.StatusCode.UNAVAILABLE, "broken on request")
        except grpc.aio.InternalError as error:
            # A write failed because the client has left. With several event loops in the process, gRPC may not know
            # that yet, and would log an error in the user's test. It logs none for a cancelled handler.
            raise asyncio.CancelledError from error
        finally:
            reader.cancel()
            if session.stream is link:  # A newer stream may have resumed the session.
                session.stream = None

    async def _attach(self, attach: session_pb2.Attach, context: Any) -> Session:
        """Resume the named session, or open one. A repeated request to open gets the same session."""
        if attach.session_id:
            if attach.session_id not in self.sessions:
                await self._abort(context, refusal(grpc.StatusCode.NOT_FOUND, "SESSION_NOT_FOUND"))
            return self.sessions[attach.session_id]
        for session in self.sessions.values():
            if session.request_id == attach.open.request_id:
                return session
        number = len(self.sessions) + len(self.closed_sessions) + 1
        session = Session(
            session_id=f"s{number}",
            request_id=attach.open.request_id,
            ttl_ms=attach.open.ttl_ms or 15_000,
            grace_ms=attach.open.disconnect_grace_ms or 1_000,
        )
        session.tenant = attach.tenant or session.tenant
        session.info = attach.open.info
        self.sessions[session.session_id] = session
        return session

    async def _abort(self, context: Any, error: error_pb2.OperationError) -> None:
        status = error_pb2.RichStatus(code=error.code, message=error.message)
        status.details.add().Pack(error.detail)
        context.set_trailing_metadata((("grpc-status-details-bin", status.SerializeToString()),))
        code = next(code for code in grpc.StatusCode if code.value[0] == error.code)
        await context.abort(code, error.message)

    async def _read(self, session: Session, link: Link, requests: AsyncIterator[session_pb2.ConnectRequest]) -> None:
        async for message in requests:
            self.received.append(message)
            if self.mute:
                continue
            if message.HasField("keep_alive") and self.acknowledge:
                ack = session_pb2.KeepAliveAck(id=message.keep_alive.id, ttl_ms=session.ttl_ms)
                link.outbox.put_nowait(session_pb2.ConnectResponse(keep_alive_acks=[ack]))
            for operation in message.operations:
                self._start(session, operation)
            for cancelled in message.cancelled_ids:
                self._cancel(session, cancelled)

    def _fill_attached(self, session: Session, attached: session_pb2.Attached) -> None:
        """Add the resources that the session holds to an attach response. Subclasses extend this."""

    def _cancel(self, session: Session, number: int) -> None:
        """Cancel a waiting operation. Subclasses extend this."""

    def _start(self, session: Session, operation: session_pb2.Operation) -> None:
        """Perform an operation, unless it is a repeat, which gets its saved result, or the test rejects it."""
        if operation.id in session.answers:
            self._send(session, session.answers[operation.id])
        elif (error := self.refuse(operation)) is not None:
            # This result is not saved in `answers`, so a retry of the operation can succeed.
            self._send(session, session_pb2.OperationResult(id=operation.id, error=error))
        else:
            body = operation.WhichOneof("body")
            assert body is not None
            self._perform(session, operation.id, body, getattr(operation, body))

    def _report_stalls(self, session: Session, number: int, request: session_pb2.ReportStallsRequest) -> Any:
        return session_pb2.ReportStallsResponse()

    def _perform(self, session: Session, number: int, body: str, request: Any) -> None:
        """Call the method of the operation named ``body``. Send its response or error, unless it responds later."""
        try:
            outcome = getattr(self, f"_{body}")(session, number, request)
        except Rejected as rejected:
            outcome = rejected.error
        if outcome is not None:
            name = "error" if isinstance(outcome, error_pb2.OperationError) else body
            fields: dict[str, Any] = {name: outcome}
            self._respond(session, session_pb2.OperationResult(id=number, **fields))

    def _respond(self, session: Session, result: session_pb2.OperationResult) -> None:
        session.answers[result.id] = result
        self._send(session, result)

    def _send(self, session: Session, result: session_pb2.OperationResult) -> None:
        if not self.drop_answers:
            session.send(session_pb2.ConnectResponse(results=[result]))

    def _claim(self, tenant: str, kind: str, name: str) -> None:
        """Reject a name that another tenant already uses, because the fake keeps all tenants in one namespace."""
        if self._tenants.setdefault((kind, name), tenant) != tenant:
            raise unsupported_error(f"two tenants that both use the {kind} {name!r}")

    def _is_visible(self, tenant: str, kind: str, name: str) -> bool:
        """Return whether a name is this tenant's or unclaimed. The tenant "" sees all names."""
        return not tenant or self._tenants.get((kind, name), tenant) == tenant

    # ---- the end of a session ----------------------------------------------------------------------------------

    def _close_session(self, session: Session, number: int, request: session_pb2.CloseSessionRequest) -> Any:
        self.end_session(session.session_id)
        return session_pb2.CloseSessionResponse()

    def expire(self, session_id: str) -> None:
        """Expire a session and break its stream."""
        session = self.sessions[session_id]
        self.end_session(session_id)
        session.send(None)

    def end_session(self, session_id: str) -> None:
        """End a session. Subclasses release the resources that the session held."""
        if self.sessions.pop(session_id, None) is not None:
            self.closed_sessions.append(session_id)

    async def _call_close_session(self, request: session_pb2.CloseSessionRequest, context: Any) -> Any:
        self.end_session(request.session_id)
        return session_pb2.CloseSessionResponse()

    # ---- time --------------------------------------------------------------------------------------------------

    def wall_ms(self) -> int:
        return round(time.time() * 1000) + self.advanced_ms

    def _schedule_after(self, delay_ms: float, action: Callable[[], None]) -> None:
        """Call ``action`` after the delay. Time skipped by `advance` counts toward the delay."""
        self._schedule_at(clock.now() + delay_ms / 1000, action)

    def _schedule_at(self, when: float, action: Callable[[], None]) -> None:
        def fire() -> None:
            del self._timers[timer]
            action()

        timer: asyncio.TimerHandle = asyncio.get_running_loop().call_later(when - clock.now(), fire)
        self._timers[timer] = (when, action)

    def advance(self, milliseconds: int) -> None:
        """Fire or reschedule the timers after the caller has moved `tenure.now()` forward by ``milliseconds``."""
        self.advanced_ms += milliseconds
        for when, action in self.cancel_timers():
            if when <= clock.now():
                action()
            else:
                self._schedule_at(when, action)

    def cancel_timers(self) -> list[tuple[float, Callable[[], None]]]:
        """Cancel all timers and return them, earliest first."""
        timers = self._timers
        self._timers = {}
        for timer in timers:
            timer.cancel()
        return sorted(timers.values(), key=lambda timer: timer[0])

    # ---- for tests ---------------------------------------------------------------------------------------------

    def operations(self, body: str) -> list[session_pb2.Operation]:
        """Return all received operations of one kind, including retries."""
        return [each for message in self.received for each in message.operations if each.HasField(body)]  # type: ignore[arg-type]

    def tell(self, session_id: str, **kind: Any) -> None:
        """Send a push to one session, if it is connected."""
        self.sessions[session_id].send(session_pb2.ConnectResponse(pushes=[session_pb2.Push(**kind)]))
