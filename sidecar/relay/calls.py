"""Forwarding of the calls on a relay's socket to a voter.

Calls are forwarded as raw bytes, so a relay supports methods and fields that are newer than its own release. The voter
handles authorization. The relay never retries a call, because only the agent knows whether a retry is safe.
"""

from __future__ import annotations

import asyncio
import contextlib
import math
from functools import partial
from typing import Any

import grpc
from tenure.v1 import job_pb2, lease_pb2

from sidecar.host.open_files import OpenFiles
from sidecar.host.version import FROM_CLI
from sidecar.relay import lag, rejections
from sidecar.relay.pacing import Pacing
from sidecar.relay.rejections import Code, Context
from sidecar.relay.stream import CONNECT, RelayedStream, read_first_message
from sidecar.relay.voters import Voters
from sidecar.services.calls.disconnects import OUTLIVE_S
from sidecar.services.calls.message_memory import SMALL_BYTES, MessageMemory, drop_frames
from sidecar.services.calls.rejection import ApiError

VOTER_WAIT_S = 2.0
# An agent that uses only unary calls has no stream to show that it is connected. The relay counts such an agent as
# connected for this long after the agent opens or renews its session.
UNARY_QUIET_S = 5.0
# A relay that is shutting down stays up for this long after an agent's stream ends. It must outlive the stream, and
# then reach the voter, or a crashed agent would keep its leases for the full TTL.
STREAM_QUIET_S = OUTLIVE_S + 0.3
_OPEN = "/tenure.v1.SessionService/OpenSession"
_RENEW = "/tenure.v1.SessionService/RenewSession"
# The relay inspects these unary calls to keep its list of each session's leases and runs current. The calls change that
# list, but the voter reports nothing about them on the session's stream.
_TRACKED_CALLS: dict[str, tuple[str, Any, Any]] = {
    "AcquireLease": ("acquire_lease", lease_pb2.AcquireLeaseRequest, lease_pb2.AcquireLeaseResponse),
    "CompleteRun": ("complete_run", job_pb2.CompleteRunRequest, job_pb2.CompleteRunResponse),
    "FailRun": ("fail_run", job_pb2.FailRunRequest, job_pb2.FailRunResponse),
    "AcknowledgeInterrupt": (
        "acknowledge_interrupt",
        job_pb2.AcknowledgeInterruptRequest,
        job_pb2.AcknowledgeInterruptResponse,
    ),
}


class Calls(grpc.GenericRpcHandler):
    def __init__(self, voters: Voters, rpcs_max: int) -> None:
        self._voters = voters
        self._pacing = Pacing(rpcs_max)
        self._cli_pacing = Pacing(rpcs_max)  # so that a person does not wait behind the agents
        self._memory = MessageMemory()
        self._now = asyncio.get_running_loop().time
        self.streams: set[RelayedStream] = set()
        self.open_files = OpenFiles()
        self.draining = False
        self._drain_ends_s: float | None = None
        self.had_agents = False
        self.socket_id = ""  # identifies the relay's socket file once it exists
        self.stopping = asyncio.Event()
        self._busy_until_s = -math.inf

    def service(self, handler_call_details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any]:
        return self.make_handler(handler_call_details.method)

    def make_handler(self, method: str) -> grpc.RpcMethodHandler[Any, Any]:
        if method == CONNECT:
            return grpc.stream_stream_rpc_method_handler(self._connect)
        if method.startswith("/grpc.reflection."):
            return grpc.stream_stream_rpc_method_handler(partial(self._forward, "stream_stream", method))
        # Serve a unary call with a streaming handler. On the wire, one message is the same as a stream of one.
        return grpc.stream_stream_rpc_method_handler(partial(self._forward_unary, method))

    def idle_for(self, seconds: float) -> bool:
        return not self.streams and self._now() - self._busy_until_s >= seconds

    def drain(self, stops_in_ms: int) -> None:
        self.draining = True
        self._drain_ends_s = self._now() + stops_in_ms / 1000
        for stream in self.streams:
            stream.announce_drain(self._drain_ends_s)

    def _mark_busy(self, seconds: float) -> None:
        self._busy_until_s = max(self._busy_until_s, self._now() + seconds)

    async def _connect(self, _: object, context: Context) -> None:
        """Serve an agent's session stream. While draining, accept only streams of existing sessions."""
        try:
            first = await read_first_message(context)
            if not first.attach.session_id:
                self._check_new_session(self.socket_id)
            stream = RelayedStream(self._voters, context, first, self.stopping, self.socket_id, self._memory)
            stream.announce_drain(self._drain_ends_s)
            release = self.open_files.count_stream(self.socket_id)
            self.streams.add(stream)
            try:
                await stream.run()
            finally:
                release()
                self.streams.remove(stream)
                self.had_agents |= bool(stream.session)
                # Keep the socket a little longer. A client that finds it gone would rely on its full TTL.
                self._mark_busy(STREAM_QUIET_S)
        except (ApiError, grpc.aio.AioRpcError) as error:
            await rejections.abort(context, error)

    def _check_new_session(self, listener: str | None = None) -> None:
        if self.draining:
            raise rejections.draining()
        if shortage := self.open_files.find_shortage(listener):
            raise rejections.rejection("OVERLOADED", shortage)

    async def _forward_unary(self, method: str, _: object, context: Context) -> None:
        try:
            await self._forward("unary_stream", method, await self._memory.read(context, method), context)
        except grpc.aio.AbortError as error:
            drop_frames(error)
            raise

    async def _forward(self, kind: str, method: str, request: Any, context: Context) -> None:
        """Forward one call to the current voter, and pass its responses or its error back to the agent."""
        try:
            if kind == "unary_stream":
                self._memory.hold_for_call(("", method), len(request))
            if method == _OPEN:
                self._check_new_session()
            if method in (_OPEN, _RENEW):
                # An agent without a stream shows its presence only through these calls.
                self.had_agents = True
                self._mark_busy(UNARY_QUIET_S)
            pacing = self._cli_pacing if FROM_CLI in tuple(context.invocation_metadata() or ()) else self._pacing
            async with (
                pacing.take_turn(method, context.time_remaining() or math.inf),
                contextlib.AsyncExitStack() as cleanup,
            ):
                # Wait for at most half of the agent's timeout, so that it gets a definite error before its deadline.
                voter = await self._voters.wait_for_voter(min(VOTER_WAIT_S, (context.time_remaining() or math.inf) / 2))
                call = voter.call(kind, method, request, context.time_remaining(), context)
                cleanup.callback(call.cancel)  # Propagate the agent's cancellation to the voter.
                if method in (_OPEN, _RENEW):
                    timer = asyncio.get_running_loop().call_later(lag.OVERDUE_S, self._voters.report_overdue, voter)
                    cleanup.callback(timer.cancel)
                async for response in call:
                    if method == _RENEW:
                        voter.note_renewal()
                    self._record_unary(method, request, response)
                    with contextlib.ExitStack() as unsent:
                        if len(response) > SMALL_BYTES:
                            unsent.callback(self._memory.hold(("", method), len(response), may_be_applied=True))
                        await context.write(response)
        except ApiError as error:
            await rejections.abort(context, error)
        except grpc.aio.AioRpcError as error:
            if error.code() is Code.UNAVAILABLE:
                self._voters.request_check()
            await rejections.abort(context, error)
        except asyncio.CancelledError:
            task = asyncio.current_task()
            is_task_cancelled = task is None or task.cancelling()
            if is_task_cancelled:
                raise
            # Only the forwarded call was cancelled, because the relay closed the connection to that voter.
            # Send no error details, so the client treats the outcome as unknown, as after a broken connection.
            await context.abort(Code.UNAVAILABLE, "the relay switched to another voter during this call")

    def _record_unary(self, method: str, request: bytes, response: bytes) -> None:
        """Update the session's streams if this call changed its leases or runs (see ``_TRACKED_CALLS``)."""
        _, _, method_name = method.rpartition("/")
        if method_name not in _TRACKED_CALLS:
            return
        body, request_type, response_type = _TRACKED_CALLS[method_name]
        parsed_request = request_type.FromString(request)
        parsed_response = response_type.FromString(response)
        for stream in self.streams:
            if stream.session == parsed_request.session_id:
                stream.conversation.record_success(body, parsed_request, parsed_response)
