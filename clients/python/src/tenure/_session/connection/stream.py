"""One ``SessionService.Connect`` stream. It sends a session's operations in batches and delivers the responses."""

from __future__ import annotations

import asyncio
from collections.abc import Callable

import grpc
import grpc.aio

from tenure._base import errors
from tenure._base.clock import Clock
from tenure._base.runtime import forks
from tenure._session.connection import addresses, level_check
from tenure._session.connection.quota_log import log_if_exhausted
from tenure._session.connection.session import Session
from tenure.v1 import session_pb2, session_pb2_grpc

_Call = grpc.aio.StreamStreamCall[session_pb2.ConnectRequest, session_pb2.ConnectResponse]


class Stream:
    """A stream to a sidecar. Open it with `dial`, start it with `carry`, wait for `ended`, and always `close` it."""

    def __init__(self, address: addresses.Address, channel: grpc.aio.Channel, clock: Clock) -> None:
        self.address = address
        self.node_id = ""
        self.attach_sent_at = 0.0
        self.generation = 0
        # The response to the attach request. It can also contain pushes and results.
        self.first = session_pb2.ConnectResponse()
        self.ended = asyncio.Event()
        self.on_end: Callable[[], None] = lambda: None
        # The error that ended the stream, or None if the sidecar ended it gracefully.
        self.error: errors.TenureError | None = None
        self._clock = clock
        self._owner = forks.Owner()
        self._channel = channel
        # The stream has no deadline, because it lives as long as the client. Each operation has its own timeout.
        self._call: _Call = session_pb2_grpc.SessionServiceStub(channel).Connect()
        forks.keep_from_child(wire_object=self._call)
        self._ready = asyncio.Event()
        self._tasks: list[asyncio.Task[None]] = []
        self._superseded = False

    @classmethod
    async def dial(
        cls,
        address: addresses.Address,
        credentials: grpc.ChannelCredentials | None,
        attach: session_pb2.Attach,
        timeout: float | None,
        clock: Clock,
        was_too_old: bool,
    ) -> tuple[Stream, session_pb2.Attached]:
        """Connect and attach. Raise the sidecar's rejection, or ConnectError if the sidecar does not answer.

        ``was_too_old`` means that the previous dial of this address has found too low a feature level.
        """
        channel = addresses.open_channel(address, credentials)
        forks.keep_from_child(wire_object=channel)
        stream: Stream | None = None
        try:
            async with asyncio.timeout(timeout):
                await _wait_until_ready(address, channel)
                if was_too_old:
                    await level_check.check_status(channel)
                stream = cls(address, channel, clock)
                attached = await stream._attach(attach)
                await level_check.check_attached(channel, attach, attached)
        except BaseException as error:
            await (channel if stream is None else stream).close()
            if not isinstance(error, TimeoutError):
                raise
            # The sidecar's own report of an unknown outcome is a TimeoutError too.
            why = f": {error.message}" if isinstance(error, errors.TenureError) else f" within {timeout} s"
            raise errors.ConnectError(
                f"{address}: connected, but the sidecar did not attach the session{why}", reason="NO_ANSWER"
            ) from None
        return stream, attached

    async def _attach(self, attach: session_pb2.Attach) -> session_pb2.Attached:
        self.attach_sent_at = self._clock()
        self.generation = attach.generation
        try:
            await self._call.write(session_pb2.ConnectRequest(attach=attach))
            answer = await self._call.read()
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            # The call has ended. `_failure` reads the reason from its status.
            answer = grpc.aio.EOF
        if not isinstance(answer, session_pb2.ConnectResponse):
            raise await self._failure()
        if not answer.HasField("attached") or not answer.attached.session.session_id:
            raise errors.ConnectError(
                f"{self.address}: the first response was not an attached session", reason="PROTOCOL"
            )
        self.node_id = answer.attached.node_id
        self.first = answer
        return answer.attached

    @property
    def direct(self) -> bool:
        """True if no forwarder is in between. Only then does the sidecar shorten the session when this stream ends."""
        return self.first.attached.disconnect_rule == session_pb2.DISCONNECT_RULE_GRACE

    def carry(self, session: Session) -> None:
        """Start sending the session's outgoing messages and passing responses to the session."""
        session.hooks.wake = self._ready.set
        for work, name in ((self._write(session), "write"), (self._read(session), "read")):
            task = asyncio.get_running_loop().create_task(work, name=f"tenure-stream-{name}")
            forks.keep_from_child(task=task)
            task.add_done_callback(self._task_done)
            self._tasks.append(task)

    def supersede(self) -> None:
        """Ignore further responses, and the stream's end. A newer stream has attached the session."""
        self.on_end = lambda: None
        self._superseded = True

    async def _write(self, session: Session) -> None:
        loop = asyncio.get_running_loop()
        while True:
            # Operations that are queued during a write are batched into the next message.
            await self._ready.wait()
            self._ready.clear()
            while (message := session.outgoing(now := loop.time())) is not None:
                self._owner.check()
                try:
                    await self._call.write(message)
                except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
                    return  # Stop writing. The reader task sees the same failure and reports it.
            if session.opens_at > now:
                loop.call_at(session.opens_at, self._ready.set)

    async def _read(self, session: Session) -> None:
        try:
            while True:
                message = await self._call.read()
                if not isinstance(message, session_pb2.ConnectResponse):
                    break
                # Once a newer stream has attached, this one's messages may be outdated.
                if not self._superseded:
                    session.on_message(message)
        except (grpc.aio.AioRpcError, asyncio.InvalidStateError):
            pass  # the call's status, read below, gives the reason
        if await self._call.code() != grpc.StatusCode.OK:
            self.error = await self._failure()
        self._end()

    def _end(self) -> None:
        if not self.ended.is_set() and self._owner.is_current:
            self.ended.set()
            self.on_end()

    def _task_done(self, task: asyncio.Task[None]) -> None:
        if task.cancelled() or task.exception() is None or not self._owner.is_current:
            return
        context = {"message": "a tenure stream failed", "exception": task.exception(), "task": task}
        task.get_loop().call_exception_handler(context)
        self._end()

    async def _failure(self) -> errors.TenureError:
        """Return the error with which the sidecar or the transport ended the call."""
        code = await self._call.code()
        details = await self._call.details()
        metadata = await self._call.trailing_metadata()
        error = grpc.aio.AioRpcError(code, await self._call.initial_metadata(), metadata, details=details)
        found = errors.from_rpc_error(error, metadata, read_only=True)
        log_if_exhausted(found)
        # A sidecar's rejection has a reason code, so this error comes from the transport.
        if isinstance(found, errors.Unavailable) and not found.reason:
            return errors.ConnectError(f"{self.address}: {details or 'the connection broke'}", reason="DISCONNECTED")
        return found

    async def close(self) -> None:
        """Cancel the call and close the channel. Do nothing in a forked child, because both belong to the parent."""
        if not self._owner.is_current:
            return
        self._call.cancel()
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            await asyncio.wait(self._tasks)
        self._tasks.clear()
        await self._channel.close()
        self.ended.set()


async def _wait_until_ready(address: addresses.Address, channel: grpc.aio.Channel) -> None:
    """Wait until the channel is ready. Raise ConnectError if the connection or its handshake fails."""
    while (state := channel.get_state(try_to_connect=True)) is not grpc.ChannelConnectivity.READY:
        if state is grpc.ChannelConnectivity.TRANSIENT_FAILURE:
            raise errors.ConnectError(
                f"{address}: the connection failed; the sidecar hangs, is starting or is short of connections (see its "
                "log), or something else listens there",
                reason="DISCONNECTED",
            )
        await channel.wait_for_state_change(state)
