"""The table of roles has every operation, and the entrance goes by it."""

from __future__ import annotations

from typing import Any

import pytest
from google.protobuf.descriptor import MethodDescriptor
from grpc_health.v1 import health_pb2
from grpc_reflection.v1alpha import reflection_pb2
from tenure.v1 import budget_pb2, job_pb2, session_pb2

from sidecar.core.kernel.identity import Role
from sidecar.observability.metrics import Metrics
from sidecar.services.calls.access import roles
from sidecar.services.calls.all_tenants import list_across_tenants
from sidecar.services.calls.caller import Access, Caller, Peer
from sidecar.services.calls.errors import ApiError
from sidecar.services.registration import API
from sidecar.web.health import Health, HealthServer
from tests.services.api import Code
from tests.services.asked import Noting, api_with
from tests.services.calls.test_caller import addressed

METHODS = [
    method
    for file in (*API, health_pb2, reflection_pb2)
    for service in file.DESCRIPTOR.services_by_name.values()
    for method in service.methods
]
OURS = [
    pytest.param(method, id=method.name) for method in METHODS if method.containing_service.file.package == "tenure.v1"
]


def test_every_operation_has_a_role() -> None:
    """An operation on a stream is the unary one with the same request. What is not in the table is for nobody."""
    assert set(roles.NEEDED) == {roles.name_of(method) for method in METHODS}
    assert set(roles.FLEET) <= set(roles.NEEDED)
    assert set(roles.ROUTES) == set(HealthServer(Metrics(), _well, _well).paths)


def _well() -> Health:
    return Health("", {})


def let_in(method: MethodDescriptor, role: Role, tenant: str = "", *, named: str = "default") -> Caller:
    """The caller that the entrance makes; raises ApiError."""
    api = api_with(Noting())
    kind = session_pb2.Attach.DESCRIPTOR if method.client_streaming else method.input_type
    request = addressed(kind, named)
    for field, value in (("session_id", "s1-a"), ("for_ms", 1)):  # without these, some calls need an operator
        if field in kind.fields_by_name:
            setattr(request, field, value)
    return api.admission.admit(api.operations[method.name], request, Peer("unix:", Access("me", role, tenant)), 1_000)


@pytest.mark.parametrize("method", OURS)
@pytest.mark.gate
def test_each_operation_requires_its_role(method: MethodDescriptor, monkeypatch: pytest.MonkeyPatch) -> None:
    needed = roles.NEEDED[roles.name_of(method)]
    let_in(method, needed)
    if needed is Role.NOBODY:
        return
    with pytest.raises(ApiError, match=f"role {needed.name.lower()}") as caught:
        let_in(method, Role(needed - 1))
    assert (caught.value.code, caught.value.reason) == (Code.PERMISSION_DENIED, "NOT_ALLOWED")
    monkeypatch.setattr(roles, "NEEDED", {})
    with pytest.raises(ApiError, match="not available to any role"):
        let_in(method, Role.ADMIN)


@pytest.mark.gate
@pytest.mark.parametrize("method", OURS)
def test_tenant_role_applies_only_to_its_tenant(method: MethodDescriptor) -> None:
    """Whatever names a tenant is refused for another one, and whatever concerns the cluster is refused at all."""
    if roles.NEEDED[roles.name_of(method)] is Role.ADMIN:
        with pytest.raises(ApiError, match="concerns all tenants"):
            let_in(method, Role.ADMIN, "default")
        return
    assert let_in(method, Role.ADMIN, "default").tenants == ("default",)
    if "tenant" in addressed(method.input_type).DESCRIPTOR.fields_by_name or method.client_streaming:
        with pytest.raises(ApiError, match="for tenant default only") as caught:
            let_in(method, Role.ADMIN, "default", named="other")
        assert caught.value.reason == "NOT_ALLOWED"


def test_fleet_operations_need_role_in_all_tenants() -> None:
    """Its switches can be seen by everybody."""
    methods: dict[str, Any] = {
        method.name: method
        for file in API
        for service in file.DESCRIPTOR.services_by_name.values()
        for method in service.methods
    }
    for name in ("SetSwitch", "ClearSwitch"):
        let_in(methods[name], Role.OPERATOR, named="")
        with pytest.raises(ApiError, match="needs the role operator"):
            let_in(methods[name], Role.AGENT, named="")
        with pytest.raises(ApiError, match="concerns all tenants"):
            let_in(methods[name], Role.OPERATOR, "default", named="")
    for name in ("GetSwitch", "ListSwitches", "Watch"):
        assert let_in(methods[name], Role.VIEWER, "other", named="").tenants == ("other",)


@pytest.mark.parametrize(
    "part",
    [
        {"limits": [{"tenant": ""}]},
        {"limits": [{"tenant": "other"}]},
        {"budgets": [{"tenant": "", "spec": {}}]},
        {"budgets": [{"tenant": "other", "spec": {}}]},
        {"apply": {"jobs": [{"tenant": "other"}]}},
        {"rollback": {"tenant": "other"}},
    ],
)
def test_each_part_of_a_file_needs_its_own_rights(part):
    operation = api_with(Noting()).operations["ApplyFile"]
    request = budget_pb2.ApplyFileRequest(**{"limits": [{"tenant": "default", "name": "own", "actor": "ann"}]} | part)
    with pytest.raises(ApiError) as caught:
        operation.serve(request, let_in(operation.method, Role.OPERATOR, "default"), None)
    assert caught.value.reason == "NOT_ALLOWED"


def test_list_for_a_tenant_that_the_node_lacks_names_that_tenant() -> None:
    method = job_pb2.DESCRIPTOR.services_by_name["JobService"].methods_by_name["ListJobs"]
    caller = let_in(method, Role.VIEWER, "gone", named="")
    serve = list_across_tenants("jobs")(lambda *_: pytest.fail("a tenant was listed"))
    with pytest.raises(ApiError, match="no tenant 'gone'"):
        serve(None, job_pb2.ListJobsRequest(), caller, pytest.fail)
