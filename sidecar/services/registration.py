"""The whole API of a sidecar: that of coordination_api.py, and the services of jobs, extensions and the cluster."""

from __future__ import annotations

from typing import Any

import grpc
from tenure.v1 import (
    access_pb2,
    approval_pb2,
    audit_pb2,
    budget_pb2,
    cluster_pb2,
    job_pb2,
    limit_pb2,
    overview_pb2,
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
from sidecar.services.calls.caller import Caller
from sidecar.services.calls.wire import SERVER_OPTIONS as SERVER_OPTIONS
from sidecar.services.cluster import Cluster
from sidecar.services.coordination_api import COORDINATION_API, CoordinationApi, find_operation
from sidecar.services.health import Health, Reflection
from sidecar.services.job_attachments import JobAttachments
from sidecar.services.jobs import Jobs
from sidecar.services.levels import Levels
from sidecar.services.limits import Limits
from sidecar.services.members import Members
from sidecar.services.occurrences import Occurrences
from sidecar.services.overview.occurrence_list import OccurrenceLists
from sidecar.services.overview.operations import Overviews
from sidecar.services.progress import Steps
from sidecar.services.runs import Runs
from sidecar.services.runtime import Runtime
from sidecar.services.stories import Stories
from sidecar.services.switches import Switches
from sidecar.services.tenants import Tenants
from sidecar.services.watch import Watches
from sidecar.services.webhooks import TestMessages

RESOURCES = (
    Jobs, Occurrences, Runs, Switches, Watches, Cluster, Levels, Tenants, Overviews,
    AccessControl, Audit, Limits, Budgets, Approvals, Members, Steps, Stories, TestMessages, OccurrenceLists,
)  # fmt: skip
OTHER_API = (
    job_pb2, switch_pb2, tenant_pb2, watch_pb2, cluster_pb2, overview_pb2, access_pb2, audit_pb2, limit_pb2, budget_pb2,
    approval_pb2, story_pb2,
)  # fmt: skip
API = (*COORDINATION_API, *OTHER_API)


class Api(CoordinationApi):
    _runtime: Runtime

    def __init__(self, runtime: Runtime) -> None:
        super().__init__(runtime, JobAttachments(runtime))
        resources: list[Any] = [kind(runtime, self.notices, self._reads) for kind in RESOURCES]
        resources.append(Files(runtime, resources[RESOURCES.index(Jobs)], self._admit_part))
        self._serve(OTHER_API, resources)

    def _admit_part(self, method: str, part: object, caller: Caller) -> Caller:
        return self.admission.admit(self.operations[method], part, caller.peer, caller.timeout_ms)

    def add_to(self, server: grpc.aio.Server, authenticator: Authenticator) -> None:
        """Register health and reflection too."""
        super().add_to(server, authenticator)
        names = [service.full_name for service in self.services]
        for standard in (Health(self._runtime, names), Reflection(names)):
            operations = {method.name: find_operation(method, [standard]) for method in standard.service.methods}
            self._register(server, authenticator, standard.service, operations)
