"""One tenant's watches, lease observers and events leave those of other tenants working."""

from __future__ import annotations

from pathlib import Path

import pytest
from tenure.v1 import lease_pb2, session_pb2, tenant_pb2

from sidecar.core.commands import Limits
from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S, refused_stream
from tests.services.cluster import Cluster, running_cluster
from tests.services.test_tenants import uses
from tests.services.test_watch import take, watch
from tests.support.waiting import eventually


@pytest.mark.gate
async def test_tenant_at_limits_does_not_affect_other_watchers(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, limits=Limits(events_max=10), watchers_max=20) as cluster:
        stubs = cluster.stubs()
        machine = cluster[0].runtime.proposer.machine
        await eventually(lambda: machine.level == LEVEL and machine.limits.events_max == 10)

        async def open_session(tenant: str) -> str:
            request = session_pb2.OpenSessionRequest(tenant=tenant, ttl_ms=60_000)
            return str((await stubs.session.OpenSession(request, timeout=DEADLINE_S)).session.session_id)

        early = await open_session("default")
        for _ in range(30):
            await open_session("other")
        assert (await refused_stream(watch(stubs, 1, tenant="other"))).reason == "REVISION_COMPACTED"
        held = [watch(stubs, tenant="other") for _ in range(20)]
        for stream in held:
            await stream.read()
        assert (await refused_stream(watch(stubs, tenant="other"))).reason == "WATCHERS_FULL"

        quiet = watch(stubs, 1)
        assert [event.subject for event in await take(quiet, 1)] == [early]
        for _ in range(15):
            await open_session("other")
        late = await open_session("default")
        assert [event.subject for event in await take(quiet, 1)] == [late]
        listed = await stubs.tenant.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
        shown = [(uses(each)["watches"], uses(each)["events"]) for each in listed.tenants]
        assert shown == [((1, 20), (2, 10)), ((20, 20), (10, 10))]


async def test_observer_quota_rejects_only_its_tenant(cluster: Cluster) -> None:
    stubs = cluster.stubs()
    runtime = cluster[0].runtime
    await eventually(lambda: runtime.proposer.machine.level == LEVEL)
    quota = tenant_pb2.SetTenantSharesRequest(shares={"observers": 1}, actor="ann", reason="fair")
    await stubs.tenant.SetTenantShares(quota, timeout=DEADLINE_S)
    requests = [lease_pb2.ObserveLeaseRequest(tenant=tenant, name="leader") for tenant in ("other", "default")]
    held = [stubs.lease.ObserveLease(request) for request in requests]
    for stream in held:
        await stream.read()
    refusal = await refused_stream(stubs.lease.ObserveLease(requests[0]))
    assert refusal.reason == "WATCHERS_FULL" and "tenant other uses 1 of its quota of 1 observers" in refusal.message
    held[0].cancel()
    await eventually(lambda: runtime.hub.observers.total == 1)
    assert (await stubs.lease.ObserveLease(requests[0]).read()).lease.name == "leader"
