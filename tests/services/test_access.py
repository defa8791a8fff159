"""Access tokens at followers, and their quota."""

from __future__ import annotations

import asyncio
from hashlib import sha256
from typing import Any

import pytest
from tenure.v1 import access_pb2, access_pb2_grpc, tenant_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S, refused
from tests.services.cluster import Cluster, Stubs
from tests.support.waiting import eventually


async def create(stubs: Stubs, name: str, tenant: str = "") -> None:
    request = access_pb2.CreateTokenRequest(
        name=name, tenant=tenant, role=access_pb2.ACCESS_ROLE_VIEWER, sha256=sha256(f"tenure_{name}".encode()).digest(),
        expires_after_ms=600_000, actor="ann", reason="test",
    )  # fmt: skip
    await access_pb2_grpc.AccessServiceStub(stubs.channel).CreateToken(request, timeout=DEADLINE_S)


async def identify(stubs: Stubs, name: str) -> Any:
    check = access_pb2_grpc.AccessServiceStub(stubs.channel).CheckAccess
    metadata = [("authorization", f"Bearer tenure_{name}")]
    return await check(access_pb2.CheckAccessRequest(), timeout=DEADLINE_S, metadata=metadata)


@pytest.mark.gate
async def test_follower_accepts_new_tokens_and_batches_unknown_lookups(
    trio: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await eventually(lambda: trio.leader.runtime.proposer.machine.level == LEVEL)
    leader = trio.stubs(trio.leader)
    follower = trio.stubs(trio.follower)
    for number in range(15):
        await create(leader, f"t{number}")
        assert (await identify(follower, f"t{number}")).identity == f"token t{number}"

    proposer = trio.follower.runtime.proposer
    barriers = []
    read_barrier = proposer.read_barrier
    admission = trio.follower.api.admission
    arrived = []
    wait_for_token = admission.wait_for_token

    async def count_call(peer: Any) -> None:
        arrived.append(peer)
        await wait_for_token(peer)

    async def count_barrier(timeout_ms: int) -> Any:
        barriers.append(timeout_ms)
        await eventually(lambda: len(arrived) >= 50)
        return await read_barrier(timeout_ms)

    monkeypatch.setattr(admission, "wait_for_token", count_call)
    monkeypatch.setattr(proposer, "read_barrier", count_barrier)
    calls = []
    for number in range(50):
        calls.append(asyncio.create_task(refused(identify(follower, f"unknown{number}"))))
        await eventually(lambda: len(arrived) == len(calls))
    assert {each.reason for each in await asyncio.gather(*calls)} == {"TOKEN_INVALID"}
    await identify(follower, "t0")
    assert 1 <= len(barriers) <= 2


async def test_a_quota_bounds_the_tokens_of_one_tenant(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs()
    quota = tenant_pb2.SetTenantSharesRequest(tenant="other", shares={"tokens": 1}, actor="ann", reason="test")
    await stubs.tenant.SetTenantShares(quota, timeout=DEADLINE_S)
    await create(stubs, "a", "other")
    assert (await refused(create(stubs, "b", "other"))).reason == "TOKENS_FULL"
    await create(stubs, "b", "default")
    listed = await stubs.tenant.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=DEADLINE_S)
    uses = {each.tenant: (use.used, use.most) for each in listed.tenants for use in each.uses if use.kind == "tokens"}
    assert uses == {"default": (1, 1_000), "other": (1, 1)}
