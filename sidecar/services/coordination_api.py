"""Registers the session, lease and dedup services on a gRPC server. registration.py adds the others.

Each RPC method is served by the snake_case method of the same name on one resource. For example,
``acquire_lease`` serves ``AcquireLease``, both as a unary call and as a stream operation.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from functools import partial
from types import ModuleType

import grpc
from google.protobuf.descriptor import MethodDescriptor, ServiceDescriptor
from tenure.v1 import (
    dedup_pb2,
    lease_pb2,
    session_pb2,
)

from sidecar.services.attachments import ServiceAttachments
from sidecar.services.calls.access.authentication import Authenticator
from sidecar.services.calls.access.catch_up import CatchUp
from sidecar.services.calls.availability import check_available
from sidecar.services.calls.caller import Admission, Operation
from sidecar.services.calls.handlers import Handlers
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.calls.reads import Reads
from sidecar.services.calls.turns import Turns
from sidecar.services.calls.unicode import NameNormalizer
from sidecar.services.calls.window import Window
from sidecar.services.leases import Leases
from sidecar.services.node_runtime import NodeRuntime
from sidecar.services.records import Records
from sidecar.services.sessions.operations import Sessions
from sidecar.services.sessions.stream import Streams

COORDINATION_API = (session_pb2, lease_pb2, dedup_pb2)


class CoordinationApi:
    """The operations of one sidecar by method name, and the admission check in front of them."""

    def __init__(self, runtime: NodeRuntime, attached: ServiceAttachments) -> None:
        machine = runtime.proposer.machine
        self._runtime = runtime
        self.notices = EventDispatcher(runtime.proposer)
        self.turns = Turns(runtime, Window(runtime.proposer))
        self._reads = Reads(runtime)
        self.admission = Admission(
            runtime.settings.tenants,
            NameNormalizer(machine),
            attached.find_access,
            partial(check_available, runtime),
            CatchUp(self._reads).wait,
            machine.session,
            rpcs_max=runtime.settings.rpcs_max,
            key_salt=attached.key_salt,
        )
        self._streams = Streams(runtime, self.notices, self.admission, self.turns, attached)
        self.services: list[ServiceDescriptor] = []
        self.operations = {self._streams.operation.name: self._streams.operation}
        shared = (runtime, self.notices, self._reads)
        self._serve(COORDINATION_API, [Sessions(*shared, attached), Leases(*shared), Records(*shared, attached)])

    def _serve(self, files: Sequence[ModuleType], resources: Sequence[object]) -> None:
        """Serve the services of some .proto files with the operations of ``resources``."""
        services = [service for file in files for service in file.DESCRIPTOR.services_by_name.values()]
        self.services += services
        for service in services:
            for method in service.methods:
                if not method.client_streaming:
                    self.operations[method.name] = find_operation(method, resources)
                    self._streams.offer(self.operations[method.name])

    def add_to(self, server: grpc.aio.Server, authenticator: Authenticator) -> None:
        """Register all services on one listener's server. Call this on the event loop, before the server starts."""
        for service in self.services:
            self._register(server, authenticator, service, self.operations)

    def _register(
        self,
        server: grpc.aio.Server,
        authenticator: Authenticator,
        service: ServiceDescriptor,
        operations: Mapping[str, Operation],
    ) -> None:
        handlers = Handlers(self._runtime, self.admission, self.turns, service, authenticator=authenticator)
        for method in service.methods:
            handlers.add(operations[method.name])
        handlers.register(server)


def find_operation(method: MethodDescriptor, resources: Sequence[object]) -> Operation:
    """Return an RPC method with the function that serves it. Exactly one resource must define it."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", method.name).lower()
    found = [getattr(resource, name) for resource in resources if hasattr(resource, name)]
    assert len(found) == 1, f"{len(found)} resources have the operation {name} for {method.full_name}"
    return Operation(method, found[0])
