"""Each tenant's usage and quotas."""

from __future__ import annotations

from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import grpc
import pytest
from tenure.v1 import job_pb2, lease_pb2, limit_pb2, session_pb2, tenant_pb2

from sidecar.core.commands import Limits
from sidecar.core.coordination.tenants import REQUESTS
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.tenants import QUOTA_KINDS
from tests.services.api import DEADLINE_S, Code, agent, refused
from tests.services.cluster import Cluster, running_cluster
from tests.services.work import apply, definition
from tests.support.waiting import eventually


def uses(tenant: tenant_pb2.Tenant) -> dict[str, tuple[int, int]]:
    return {use.kind: (use.used, use.most) for use in tenant.uses}


async def open_session(cluster: Cluster, tenant: str) -> None:
    request = session_pb2.OpenSessionRequest(tenant=tenant, ttl_ms=60_000)
    await cluster.stubs().session.OpenSession(request, timeout=DEADLINE_S)


async def test_noisy_tenant_leaves_capacity_for_others(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, limits=Limits(sessions_max=20)) as cluster:
        await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
        for _ in range(20):
            await open_session(cluster, "other")
        with pytest.raises(grpc.aio.AioRpcError, match="tenant other uses 20 of it"):
            await open_session(cluster, "other")
        await open_session(cluster, "default")
        listed = await cluster.stubs().tenant.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
        assert [each.tenant for each in listed.tenants] == ["default", "other"]
        assert uses(listed.tenants[0])["sessions"] == (1, 20)
        assert uses(listed.tenants[1])["sessions"] == (20, 20)
        assert uses(listed.cluster)["sessions"] == (21, 20)


async def test_tenant_using_all_open_calls_leaves_reserve(tmp_path: Path) -> None:
    async with running_cluster(tmp_path, rpcs_max=20) as cluster:
        async with AsyncExitStack() as streams:
            for _ in range(20):
                await streams.enter_async_context(agent(cluster.stubs(), tenant="other"))
            with pytest.raises(grpc.aio.AioRpcError, match="limit of 20 open calls"):
                await open_session(cluster, "other")
            for _ in range(3):  # A call that has ended no longer counts.
                await open_session(cluster, "default")
        await eventually(lambda: not cluster[0].runtime.streams)
        await open_session(cluster, "other")


async def test_notifications_cached_results_and_audit_rows_are_listed(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().tenant
    request = tenant_pb2.SetTenantSharesRequest(
        tenant="other", shares={"notifications": 7}, actor="ann", reason="fair", request_id="once"
    )
    await stub.SetTenantShares(request, timeout=DEADLINE_S)
    listed = await stub.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
    kinds = ("notifications", "request_results", "audit_rows", "agent_audit_rows")
    assert [uses(listed.tenants[1])[kind] for kind in kinds] == [(0, 7), (1, 200_000), (1, 10_000), (0, 9_000)]
    assert [uses(listed.tenants[0])[kind][0] for kind in kinds] == [0, 0, 0, 0]
    assert uses(listed.cluster)["notifications"] == (0, 20_007)


async def test_quota_limits_one_tenant(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().tenant
    request = tenant_pb2.SetTenantSharesRequest(tenant="other", shares={"sessions": 1}, actor="ann", reason="fair")
    await stub.SetTenantShares(request, timeout=DEADLINE_S)
    await open_session(cluster, "other")
    with pytest.raises(grpc.aio.AioRpcError, match="its share of 1 sessions"):
        await open_session(cluster, "other")
    await open_session(cluster, "default")
    listed = await stub.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
    other = listed.tenants[1]
    assert (other.has_shares, other.actor, other.reason, uses(other)["sessions"]) == (True, "ann", "fair", (1, 1))


async def test_request_rate_quota_rejects_only_its_tenant(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().tenant
    request = tenant_pb2.SetTenantSharesRequest(tenant="other", shares={"requests": 0}, actor="ann", reason="fair")
    await stub.SetTenantShares(request, timeout=DEADLINE_S)
    answer = await refused(
        cluster.stubs().session.OpenSession(session_pb2.OpenSessionRequest(tenant="other"), timeout=5)
    )
    assert answer.reason == "OVERLOADED" and answer.definite and "its quota of 0 changes" in answer.message
    await open_session(cluster, "default")


@pytest.mark.asyncio(loop_scope="module")
@pytest.mark.parametrize(
    ("wrong", "reason"),
    [
        ({"shares": {"sesions": 1}}, "FIELD_INVALID"),
        ({"shares": {"sessions": -1}}, "VALUE_OUT_OF_RANGE"),
        ({"reason": ""}, "FIELD_REQUIRED"),
        ({"tenant": "nobody"}, "TENANT_NOT_FOUND"),
    ],
)
async def test_invalid_quota_is_rejected(shared: Cluster, wrong: dict[str, Any], reason: str) -> None:
    request = tenant_pb2.SetTenantSharesRequest(**{"tenant": "other", "actor": "ann", "reason": "fair", **wrong})
    answer = await refused(shared.stubs().tenant.SetTenantShares(request, timeout=DEADLINE_S))
    assert (answer.code in (Code.INVALID_ARGUMENT, Code.NOT_FOUND), answer.reason) == (True, reason)


async def test_lists_span_all_tenants(cluster: Cluster) -> None:
    stubs = cluster.stubs()
    await apply(stubs, *(definition(f"j{n}", tenant=tenant) for tenant in ("default", "other") for n in range(3)))
    for tenant in ("default", "other"):
        await open_session(cluster, tenant)
    for size in (1, 2, 3, 4, 6, 100):
        names = list[str]()
        token = ""
        while not names or token:
            request = job_pb2.ListJobsRequest(page_size=size, page_token=token)
            page = await stubs.job.ListJobs(request, timeout=DEADLINE_S)
            assert len(page.jobs) <= size
            names += [f"{job.tenant}/{job.name}" for job in page.jobs]
            token = page.next_page_token
        assert names == [f"{tenant}/j{n}" for tenant in ("default", "other") for n in range(3)]
    sessions = await stubs.session.ListSessions(session_pb2.ListSessionsRequest(), timeout=DEADLINE_S)
    assert [each.tenant for each in sessions.sessions] == ["default", "other"]
    runs = await stubs.job.ListRuns(job_pb2.ListRunsRequest(), timeout=DEADLINE_S)
    assert not runs.runs and not runs.next_page_token
    answer = await refused(stubs.job.ListJobs(job_pb2.ListJobsRequest(page_token="x"), timeout=DEADLINE_S))
    assert answer.reason == "PAGE_TOKEN_INVALID"


async def test_list_works_with_hundreds_of_tenants(tmp_path: Path) -> None:
    tenants = tuple(f"t{number}" for number in range(600))
    async with running_cluster(tmp_path, tenants=tenants) as cluster:
        request = job_pb2.ListJobsRequest(consistency=lease_pb2.CONSISTENCY_LOCAL)
        assert not (await cluster.stubs().job.ListJobs(request, timeout=DEADLINE_S)).jobs


async def test_a_dry_run_is_rejected_by_the_job_quota(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs()
    quota = tenant_pb2.SetTenantSharesRequest(tenant="other", shares={"jobs": 1}, actor="ann", reason="fair")
    await stubs.tenant.SetTenantShares(quota, timeout=DEADLINE_S)
    jobs = [definition(name, tenant="other") for name in ("one", "two")]
    await apply(stubs, jobs[0], dry_run=True)
    for dry_run in (True, False):
        assert (await refused(apply(stubs, *jobs, dry_run=dry_run))).reason == "JOBS_FULL"


async def test_limits_are_listed_over_all_tenants(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().limit
    for tenant in ("", "default", "other"):
        request = limit_pb2.SetLimitRequest(tenant=tenant, name="api", actor="ann", reason="fair")
        request.bounds.runs_at_once = 1
        await stub.SetLimit(request, timeout=DEADLINE_S)
    for tenant, expected in (("", ["default", "other", ""]), ("other", ["other", ""])):
        listed = await stub.ListLimits(limit_pb2.ListLimitsRequest(tenant=tenant), timeout=DEADLINE_S)
        assert [limit.tenant for limit in listed.limits] == expected


@pytest.mark.parametrize("tenant", ["other", ""])
async def test_every_quota_above_its_maximum_gets_a_warning(cluster: Cluster, tenant: str) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stub = cluster.stubs().tenant

    async def warnings(quotas: dict[str, int]) -> list[str]:
        request = tenant_pb2.SetTenantSharesRequest(tenant=tenant, shares=quotas, actor="ann", reason="fair")
        return list((await stub.SetTenantShares(request, timeout=DEADLINE_S)).warnings)

    found = await warnings(dict.fromkeys(QUOTA_KINDS, 2**50))
    listed = await stub.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
    (other,) = (each for each in listed.tenants if each.tenant == "other")
    in_force = {kind: uses(other)[kind][1] for kind in sorted(QUOTA_KINDS) if kind != REQUESTS}
    for warning, (kind, most) in zip(found, in_force.items(), strict=True):
        assert warning.startswith(f"{kind}={2**50} is above the maximum of {most},")
    assert not await warnings(in_force)
