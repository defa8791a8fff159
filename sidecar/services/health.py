"""The standard gRPC health service (grpc.health.v1) for load balancers and probes, and the reflection service.

While this node is ready, the status is SERVING for every API service and for the name "", which means the whole server.
A node is ready if it has caught up, knows a leader with a quorum, and is not draining. Health calls need no deadline.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Sequence
from typing import Any

import grpc
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection, reflection_pb2

from sidecar.services.calls.caller import Caller, Peer
from sidecar.services.calls.handlers import Context, Writer, require_parsed
from sidecar.services.runtime import Runtime

Status = health_pb2.HealthCheckResponse
# Watchers are notified as soon as the runtime reports a change. Polling at this interval catches any other change.
POLL_S = 0.5


class Health:
    service = health_pb2.DESCRIPTOR.services_by_name["Health"]

    def __init__(self, runtime: Runtime, services: Sequence[str]) -> None:
        self._runtime = runtime
        self._services = frozenset(("", self.service.full_name, *services))
        self._changed = asyncio.Event()
        runtime.on_ready_change.append(self._ready_changed)

    async def check(self, request: health_pb2.HealthCheckRequest, context: Context) -> health_pb2.HealthCheckResponse:
        if request.service not in self._services:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"unknown service {request.service}")
        return Status(status=self._status(request.service))

    async def list(self, _: health_pb2.HealthListRequest, __: Context) -> health_pb2.HealthListResponse:
        statuses = {service: Status(status=self._status(service)) for service in sorted(self._services)}
        return health_pb2.HealthListResponse(statuses=statuses)

    async def watch(self, request: health_pb2.HealthCheckRequest, _: Caller, writer: Writer) -> None:
        """Send the status, then every change. An unknown service gets SERVICE_UNKNOWN, as the protocol requires."""
        sent = None
        while True:
            status = self._status(request.service)
            if status != sent:
                await writer.write(Status(status=status))
                sent = status
            changed = self._changed
            try:
                await asyncio.wait_for(changed.wait(), POLL_S)
            except TimeoutError:
                continue

    def _status(self, service: str) -> Status.ServingStatus:
        if service not in self._services:
            return Status.SERVICE_UNKNOWN
        not_ready_reason = self._runtime.ready()
        return Status.NOT_SERVING if not_ready_reason else Status.SERVING

    def _ready_changed(self, _: str) -> None:
        """Wake all watchers. The event is replaced, so that none of them has to clear it."""
        changed = self._changed
        self._changed = asyncio.Event()
        changed.set()


class Reflection:
    """The standard gRPC reflection service, which lets tools such as grpcurl discover the API."""

    service = reflection_pb2.DESCRIPTOR.services_by_name["ServerReflection"]

    def __init__(self, services: Sequence[str]) -> None:
        names = (*services, Health.service.full_name, self.service.full_name)
        self._servicer: Any = reflection.aio.ReflectionServicer(names)  # type: ignore[no-untyped-call]

    async def server_reflection_info(self, context: Context, _: Peer) -> None:
        async for answer in self._servicer.ServerReflectionInfo(_messages(context), context):
            await context.write(answer)


async def _messages(context: Context) -> AsyncIterator[Any]:
    while (message := await context.read()) is not grpc.aio.EOF:
        yield require_parsed(message)
