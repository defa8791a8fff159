"""Registers the API on a gRPC server.

Each RPC method is served by the snake_case method of the same name on one of the RESOURCES. For example,
``acquire_lease`` serves ``AcquireLease``, both as a unary call and as a stream operation.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import Any

import grpc
from google.protobuf.descriptor import MethodDescriptor
from tenure.v1 import (
    access_pb2,
    approval_pb2,
    audit_pb2,
    budget_pb2,
    cluster_pb2,
    dedup_pb2,
    job_pb2,
    lease_pb2,
    limit_pb2,
    overview_pb2,
    session_pb2,
    story_pb2,
    switch_pb2,
    tenant_pb2,
    watch_pb2,
)

from sidecar.services.access import AccessControl
from sidecar.services.apply_file import Files
from sidecar.services.approvals import Approvals
from sidecar.services.audit import Audit
from sidecar.services.budgets import Budgets
from sidecar.services.calls.access.authentication import Authenticator
from sidecar.services.calls.access.catch_up import CatchUp
from sidecar.services.calls.availability import check_available
from sidecar.services.calls.caller import Admission, Caller, Operation
from sidecar.services.calls.handlers import Handlers
from sidecar.services.calls.notices import EventDispatcher
from sidecar.services.calls.reads import Reads
from sidecar.services.calls.turns import Turns
from sidecar.services.calls.unicode import NameNormalizer
from sidecar.services.calls.window import Window
from sidecar.services.calls.wire import SERVER_OPTIONS as SERVER_OPTIONS
from sidecar.services.cluster import Cluster
from sidecar.services.health import Health, Reflection
from sidecar.services.jobs import Jobs
from sidecar.services.leases import Leases
from sidecar.services.levels import Levels
from sidecar.services.limits import Limits
from sidecar.services.members import Members
from sidecar.services.occurrences import Occurrences
from sidecar.services.overview.occurrence_list import OccurrenceLists
from sidecar.services.overview.operations import Overviews
from sidecar.services.progress import Steps
from sidecar.services.records import Records
from sidecar.services.runs import Runs
from sidecar.services.runtime import Runtime
from sidecar.services.sessions.operations import Sessions
from sidecar.services.sessions.stream import Streams
from sidecar.services.stories import Stories
from sidecar.services.switches import Switches
from sidecar.services.tenants import Tenants
from sidecar.services.watch import Watches
from sidecar.services.webhooks import TestMessages

RESOURCES = (
    Sessions, Leases, Records, Jobs, Occurrences, Runs, Switches, Watches, Cluster, Levels, Tenants, Overviews,
    AccessControl, Audit, Limits, Budgets, Approvals, Members, Steps, Stories, TestMessages, OccurrenceLists,
)  # fmt: skip
API = (
    session_pb2, lease_pb2, dedup_pb2, job_pb2, switch_pb2, tenant_pb2, watch_pb2, cluster_pb2, overview_pb2,
    access_pb2, audit_pb2, limit_pb2, budget_pb2, approval_pb2, story_pb2,
)  # fmt: skip


class Api:
    """The API of one sidecar: its operations by method name, and the admission check in front of them."""

    def __init__(self, runtime: Runtime) -> None:
        machine = runtime.proposer.machine
        self.notices = EventDispatcher(runtime.proposer)
        self.turns = Turns(runtime, Window(runtime.proposer))
        reads = Reads(runtime)
        self.admission = Admission(
            runtime.settings.tenants,
            NameNormalizer(machine),
            lambda digest: machine.token(digest, runtime.clock.wall_ms()),
            partial(check_available, runtime),
            CatchUp(reads).wait,
            machine.session,
            rpcs_max=runtime.settings.rpcs_max,
        )

        resources: list[Any] = [kind(runtime, self.notices, reads) for kind in RESOURCES]
        resources.append(Files(runtime, resources[RESOURCES.index(Jobs)], self._admit_part))
        self.services = [service for file in API for service in file.DESCRIPTOR.services_by_name.values()]
        self.operations: dict[str, Operation] = {}
        for service in self.services:
            for method in service.methods:
                if not method.client_streaming:
                    self.operations[method.name] = Operation(method, _find_operation(method, resources))

        # The stream comes last, because it carries the other operations.
        connect = Streams(runtime, self.notices, self.admission, self.turns, self.operations.values()).operation
        self.operations[connect.name] = connect
        self._runtime = runtime

    def _admit_part(self, method: str, part: object, caller: Caller) -> Caller:
        return self.admission.admit(self.operations[method], part, caller.peer, caller.timeout_ms)

    def add_to(self, server: grpc.aio.Server, authenticator: Authenticator) -> None:
        """Register all services, including health and reflection, on one listener's server.

        Call this on the event loop before the server starts.
        """
        handlers_of = partial(Handlers, self._runtime, self.admission, self.turns, authenticator=authenticator)
        for service in self.services:
            _register(server, handlers_of(service), self.operations)
        names = [service.full_name for service in self.services]
        for standard in (Health(self._runtime, names), Reflection(names)):
            methods = standard.service.methods
            operations = {method.name: Operation(method, _find_operation(method, [standard])) for method in methods}
            _register(server, handlers_of(standard.service), operations)


def _find_operation(method: MethodDescriptor, resources: Sequence[object]) -> Callable[..., Any]:
    """Return the function that serves an RPC method. Exactly one resource must define it."""
    name = re.sub(r"(?<=[a-z])(?=[A-Z])", "_", method.name).lower()
    found = [getattr(resource, name) for resource in resources if hasattr(resource, name)]
    assert len(found) == 1, f"{len(found)} resources have the operation {name} for {method.full_name}"
    serve: Callable[..., Any] = found[0]
    return serve


def _register(server: grpc.aio.Server, handlers: Handlers, operations: Mapping[str, Operation]) -> None:
    for method in handlers.service.methods:
        handlers.add(operations[method.name])
    handlers.register(server)
