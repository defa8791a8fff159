"""Check a client against the numbered requirements in docs/reference/protocol.md.

    python clients/conformance/conform.py --sidecar unix:.tenure/dev/n1.sock --listen unix:/tmp/conform.sock

Have your client connect to ``--listen``, hold a lease, and serve a job that runs every few seconds. Restart the client
whenever it exits.

This program forwards every call to a real sidecar and injects faults. It drops responses, breaks the first stream,
interrupts runs, and transfers a lease that the client did not request. It also withholds the confirmations of renewals
once, for longer than the TTL.

It prints a report when it has observed every requirement that it can check, or when you press Ctrl-C. The exit status
is 1 if the client violated a requirement.
"""

from __future__ import annotations

import argparse
import asyncio
import signal
import sys
from collections.abc import AsyncIterator, Coroutine
from contextlib import suppress
from typing import Any

import grpc
from checker import Checker
from google.protobuf.descriptor import MethodDescriptor
from google.protobuf.message_factory import GetMessageClass
from tenure.v1 import cluster_pb2, dedup_pb2, job_pb2, lease_pb2, session_pb2, switch_pb2, watch_pb2

API = (session_pb2, lease_pb2, dedup_pb2, job_pb2, switch_pb2, watch_pb2, cluster_pb2)
METHODS: dict[str, MethodDescriptor] = {
    f"/{service.full_name}/{method.name}": method
    for file in API
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
POLL_S = 0.5
BREAK_AFTER_S = 3.0
SILENT_FROM = 12  # withhold confirmations once a session has sent this many renewals
SILENT_TTLS = 3
ACKNOWLEDGED_BY = 100
OPERATIONS = {
    field.name: "".join(word.capitalize() for word in field.name.split("_"))
    for field in session_pb2.Operation.DESCRIPTOR.oneofs_by_name["body"].fields
}


class FaultProxy(grpc.GenericRpcHandler):
    """A proxy between a client and a real sidecar that injects faults and reports to the checker."""

    def __init__(self, checker: Checker, channel: grpc.aio.Channel) -> None:
        self._checker = checker
        self._channel = channel
        self._streams = 0
        self._broken = False  # True from the injected stream failure until the client attaches again
        self._runs: set[str] = set()
        # the session that gets no confirmations, and until when
        self._silent = ""
        self._silent_until_s = 0.0
        self._transferred = False
        self._tasks: set[asyncio.Task[None]] = set()
        # State of the session on the current stream.
        self._tenant = ""
        self._session = ""
        self._generation = 0
        self._last_id = 0
        self._open: dict[int, session_pb2.Operation] = {}  # operations that have no final response yet, by id

    def service(self, details: grpc.HandlerCallDetails) -> grpc.RpcMethodHandler[Any, Any] | None:
        method = METHODS.get(details.method)
        if method is None:
            return None
        codec: dict[str, Any] = {
            "request_deserializer": GetMessageClass(method.input_type).FromString,
            "response_serializer": GetMessageClass(method.output_type).SerializeToString,
        }

        async def call(request: Any, context: Any) -> Any:
            return await self._call(details.method, request, context)

        async def stream(requests: Any, context: Any) -> AsyncIterator[Any]:
            relayed = self._connect if method.client_streaming else self._watch
            async for answer in relayed(details.method, requests, context):
                yield answer

        if method.client_streaming:
            return grpc.stream_stream_rpc_method_handler(stream, **codec)
        if method.server_streaming:
            return grpc.unary_stream_rpc_method_handler(stream, **codec)
        return grpc.unary_unary_rpc_method_handler(call, **codec)

    def _remote(self, path: str) -> Any:
        method = METHODS[path]
        kinds = {(False, False): "unary_unary", (False, True): "unary_stream", (True, True): "stream_stream"}
        return getattr(self._channel, kinds[method.client_streaming, method.server_streaming])(
            path,
            request_serializer=GetMessageClass(method.input_type).SerializeToString,
            response_deserializer=GetMessageClass(method.output_type).FromString,
        )

    # ---- calls -------------------------------------------------------------------------------------------------------

    async def _call(self, path: str, request: Any, context: Any) -> Any:
        checker = self._checker
        name = path.rpartition("/")[2]
        left_s = context.time_remaining()
        arrived_s = asyncio.get_running_loop().time()
        checker.check_call(name, request, arrived_s, deadline=left_s is not None)
        if name == "RenewSession":
            checker.on_renewal(request.session_id, arrived_s, 2)
        try:
            answer: Any = await self._remote(path)(request, timeout=left_s)
        except grpc.aio.AioRpcError as error:
            return await context.abort(error.code(), error.details(), tuple(error.trailing_metadata() or ()))
        if name == "OpenSession":
            checker.on_session_opened(answer.session.session_id, answer.session.ttl_ms, arrived_s)
        elif name == "RenewSession":
            await asyncio.sleep(self._silence_left_s(request.session_id))
            checker.on_confirmation(request.session_id, answer.ttl_ms, arrived_s)
            checker.on_renewal_response(answer, asyncio.get_running_loop().time())
        elif name == "ClaimRun" and answer.HasField("run"):
            self._on_run_assigned(answer.run)
        elif name == "AcquireLease":
            self._on_lease_acquired(request.tenant, request.session_id)
        if checker.should_drop_response(name, request):
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the conformance test dropped the response on purpose")
        return answer

    def _silence_left_s(self, session: str) -> float:
        """Return for how many more seconds to withhold the session's confirmations. Only one session is affected."""
        now_s = asyncio.get_running_loop().time()
        known = self._checker.sessions.get(session)
        if not self._silent and known is not None and known.renewals >= SILENT_FROM:
            self._silent = session
            self._silent_until_s = now_s + SILENT_TTLS * known.ttl_s
        return max(0.0, self._silent_until_s - now_s) if session == self._silent else 0.0

    def _on_run_assigned(self, run: job_pb2.Run) -> None:
        """Interrupt every run but the first, until the client's reaction has been observed.

        One interrupt is not enough, because a short run may finish before the interrupt arrives.
        """
        if run.run_id not in self._runs:
            self._runs.add(run.run_id)
            if len(self._runs) > 1 and not self._checker.has_observed(3):
                self._spawn(self._interrupt(run))

    def _on_lease_acquired(self, tenant: str, session: str) -> None:
        """Transfer an unrequested lease to the client after its first successful acquire."""
        if not self._transferred:
            self._transferred = True
            self._spawn(self._transfer_lease(tenant, session))

    def _spawn(self, work: Coroutine[Any, Any, None]) -> None:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    async def _interrupt(self, run: job_pb2.Run) -> None:
        stop = job_pb2.InterruptRunRequest(
            tenant=run.tenant, run_id=run.run_id, actor="conformance", reason="to see whether the client stops"
        )
        await self._remote("/tenure.v1.JobService/InterruptRun")(stop, timeout=5)

    async def _transfer_lease(self, tenant: str, session: str) -> None:
        opening = session_pb2.OpenSessionRequest(tenant=tenant)
        opened = await self._remote("/tenure.v1.SessionService/OpenSession")(opening, timeout=5)
        lease = {"tenant": tenant, "name": "conformance/gift", "session_id": opened.session.session_id}
        wanted = lease_pb2.AcquireLeaseRequest(**lease)
        grant = await self._remote("/tenure.v1.LeaseService/AcquireLease")(wanted, timeout=5)
        transfer = lease_pb2.TransferLeaseRequest(**lease, token=grant.token, to_session_id=session)
        await self._remote("/tenure.v1.LeaseService/TransferLease")(transfer, timeout=5)

    # ---- streams -----------------------------------------------------------------------------------------------------

    async def _watch(self, path: str, request: Any, context: Any) -> AsyncIterator[Any]:
        async for answer in self._remote(path)(request):
            yield answer

    async def _connect(self, path: str, requests: Any, context: Any) -> AsyncIterator[Any]:
        loop = asyncio.get_running_loop()
        first = await anext(requests)
        if self._silence_left_s(first.attach.session_id):
            await context.abort(grpc.StatusCode.UNAVAILABLE, "the conformance test is simulating a sidecar outage")
        self._streams += 1
        breaks_s = loop.time() + BREAK_AFTER_S if self._streams == 1 else float("inf")
        sent: dict[int, float] = {}  # when each keepalive was sent, by id; id 0 is the attach
        answered = asyncio.Event()
        call = self._remote(path)(self._forward_requests(first, requests, sent, answered))
        try:
            async for answer in call:
                if answer.results and loop.time() > breaks_s:
                    self._broken = True
                    await context.abort(grpc.StatusCode.UNAVAILABLE, "the stream was broken on purpose")
                if self._silence_left_s(self._session):
                    answer.ClearField("keep_alive_acks")
                self._on_response(answer, sent)
                answered.set()
                yield answer
        except grpc.aio.AioRpcError as error:
            await context.abort(error.code(), error.details(), tuple(error.trailing_metadata() or ()))
        finally:
            # This can run after gRPC has freed the call, and using the context then crashes the process.
            call.cancel()

    async def _forward_requests(
        self,
        first: session_pb2.ConnectRequest,
        requests: AsyncIterator[Any],
        sent: dict[int, float],
        answered: asyncio.Event,
    ) -> AsyncIterator[Any]:
        checker = self._checker
        loop = asyncio.get_running_loop()
        self._check_attach(first.attach)
        sent[0] = loop.time()
        yield first
        async for request in requests:
            if first.attach.session_id:
                checker.record(10, kept=answered.is_set(), how="a message followed an attach that had no answer yet")
            if request.HasField("keep_alive"):
                sent[request.keep_alive.id] = loop.time()
                checker.on_renewal(self._session, loop.time(), 11)
            if request.acknowledged_id:
                checker.record(15, kept=True, how="")
            for operation in request.operations:
                self._check_operation(operation)
            yield request

    def _check_attach(self, attach: session_pb2.Attach) -> None:
        if self._broken:
            self._broken = False
            kept = attach.session_id == self._session and attach.generation > self._generation
            how = f"after a break it attached to {attach.session_id or 'a new session'!r}"
            self._checker.record(12, kept=kept, how=how)
        self._tenant = attach.tenant
        self._generation = attach.generation
        if not attach.session_id:
            self._last_id = 0
            self._open.clear()

    def _check_operation(self, operation: session_pb2.Operation) -> None:
        before = self._open.get(operation.id)
        kept = operation.id > self._last_id or before is not None
        how = f"operation {operation.id} arrived after {self._last_id}, but is not a retry of an open operation"
        self._checker.record(13, kept=kept, how=how)
        self._last_id = max(self._last_id, operation.id)
        body = operation.WhichOneof("body")
        if before is None and body:
            now_s = asyncio.get_running_loop().time()
            self._checker.check_request(OPERATIONS[body], getattr(operation, body), self._session, now_s)
        self._open[operation.id] = operation
        if operation.id == ACKNOWLEDGED_BY and not self._checker.has_observed(15):
            self._checker.record(15, kept=False, how=f"{ACKNOWLEDGED_BY} operations, and none was acknowledged")

    def _on_response(self, answer: session_pb2.ConnectResponse, sent: dict[int, float]) -> None:
        checker = self._checker
        now_s = asyncio.get_running_loop().time()
        runs = list[job_pb2.Run]()
        if answer.HasField("attached"):
            session = answer.attached.session
            self._session = session.session_id
            checker.on_session_opened(session.session_id, session.ttl_ms, sent[0])
            runs += answer.attached.runs
        for result in answer.results:
            if not result.error.detail.retry_delay_ms:  # with a retry delay, the client may send the operation again
                self._open.pop(result.id, None)
            if result.HasField("acquire_lease"):
                self._on_lease_acquired(self._tenant, self._session)
        for acknowledged in answer.keep_alive_acks:
            checker.on_confirmation(self._session, acknowledged.ttl_ms, sent[acknowledged.id])
        for push in answer.pushes:
            checker.on_push(push, now_s)
            runs += [push.run_assigned.run] if push.HasField("run_assigned") else []
        for run in runs:
            self._on_run_assigned(run)


async def main() -> int:
    """Run the proxy and print the report. Return 1 if the client violated a requirement, and 0 otherwise."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sidecar", required=True, help="the address of a real sidecar, for example from 'tenure dev'")
    parser.add_argument("--listen", required=True, help="where your client connects: unix:PATH or HOST:PORT")
    arguments = parser.parse_args()
    checker = Checker()
    stopping = asyncio.Event()
    for each in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(each, stopping.set)
    async with grpc.aio.insecure_channel(arguments.sidecar) as channel:
        server = grpc.aio.server()
        server.add_generic_rpc_handlers((FaultProxy(checker, channel),))
        server.add_insecure_port(arguments.listen)
        await server.start()
        print(
            f"waiting for your client at {arguments.listen}; the report follows in about a minute, or on Ctrl-C",
            flush=True,
        )
        while not stopping.is_set() and not checker.has_observed_all():
            with suppress(TimeoutError):
                await asyncio.wait_for(stopping.wait(), POLL_S)
        await server.stop(0)
    print(checker.format_report(asyncio.get_running_loop().time()))
    return 1 if checker.missed else 0


if __name__ == "__main__":
    sys.exit(asyncio.run(main()))
