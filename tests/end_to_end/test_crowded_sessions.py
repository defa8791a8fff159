"""No flood delays a keepalive, lets an ending pass its checkpoint, or locks out a kill."""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, lease_pb2, session_pb2, switch_pb2, tenant_pb2

from sidecar.cli.terminal.stubs import find_rpc
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

TIMEOUT_S = 120
BY: dict[str, Any] = {"tenant": "default", "actor": "ann", "reason": "test"}


@asynccontextmanager
async def voter(folder: Path, **settings: object) -> AsyncIterator[sidecars.Process]:
    node = sidecars.one(folder, **settings)
    node.start()
    try:
        await node.ready()
        yield node
    finally:
        node.kill()


def call(channel: grpc.aio.Channel, request: Any) -> Any:
    return find_rpc(channel, request)(request, timeout=TIMEOUT_S, wait_for_ready=True)


@asynccontextmanager
async def leading(address: str) -> AsyncIterator[tuple[tenure.Client, tenure.Lease]]:
    terms: asyncio.Queue[tenure.Lease] = asyncio.Queue()
    agent = tenure.Agent("feed", address=address, timeout=TIMEOUT_S, ttl_ms=60_000)

    @agent.leader("feed")
    async def lead(lease: tenure.Lease) -> None:
        terms.put_nowait(lease)
        await asyncio.Event().wait()

    running = asyncio.create_task(agent.work())
    try:
        lease = await asyncio.wait_for(terms.get(), TIMEOUT_S)
        yield await agent.connect(), lease
    finally:
        running.cancel()
        await asyncio.gather(running, return_exceptions=True)


@pytest.mark.parametrize("obstacle", ["backlog", "quota"])
@pytest.mark.parametrize("ending", ["release", "close"])
async def test_successor_reads_the_last_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, obstacle: str, ending: str
) -> None:
    monkeypatch.setattr("tenure._session.connection.connection.CLOSE_TIMEOUT", TIMEOUT_S)
    async with voter(tmp_path) as node, node.channel() as channel:
        spec = {"owner": "test", "runbook_url": "https://wiki.example/mail", "schedule": {"manual": {}}}
        job: Any = {"tenant": "default", "name": "mail", "spec": spec}
        await call(channel, job_pb2.ApplyJobsRequest(jobs=[job], actor="ann", reason="test"))
        async with leading(node.address) as (client, lease):
            if obstacle == "quota":  # The first checkpoint uses up this second's quota.
                await call(channel, tenant_pb2.SetTenantSharesRequest(shares={"requests": 1}, **BY))
                earlier = [lease.checkpoint(41)]
            else:
                earlier = [client.trigger_job("mail") for _ in range(1_500)]
            end = lease.release() if ending == "release" else client.close()
            *_, saved, _ = await asyncio.gather(*earlier, lease.checkpoint(42), end, return_exceptions=True)
            assert saved is None
        await call(channel, tenant_pb2.SetTenantSharesRequest(**BY))
        async with leading(node.address) as (_, lease):
            assert lease.last_checkpoint == b"42"


async def test_session_is_renewed_while_its_operations_pause(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with voter(tmp_path) as node, tenure.connect(node.address, ttl_ms=60_000, keep_alive_ms=50) as client:
        lease = await client.acquire("held")
        with monkeypatch.context() as patch:
            patch.setattr("tenure._session.connection.flow_control.FlowControl.opens_at", time.monotonic() + 3_600)
            paused = asyncio.create_task(client.acquire("other", timeout=TIMEOUT_S))
            for _ in range(3):
                await eventually(lambda before=lease.safe_until: lease.safe_until > before)
            assert not paused.done()
        await paused


async def test_kills_and_renewals_pass_a_flood_of_releases(tmp_path: Path) -> None:
    async with voter(tmp_path, rpcs_max=4, inflight_max=16) as node, node.channel() as channel:
        opened = await call(channel, session_pb2.OpenSessionRequest(tenant="default", ttl_ms=600_000))
        session: dict[str, Any] = {"tenant": "default", "session_id": opened.session.session_id}
        kill = switch_pb2.SetSwitchRequest(scope="SWITCH_SCOPE_TENANT", mode="SWITCH_MODE_KILL", **BY)
        release = lease_pb2.ReleaseLeaseRequest(name="lock", token=1, **session)

        async def flood_fills_the_listener() -> bool:
            releases = []
            urgent = []
            for _ in range(100):
                releases += [call(channel, release) for _ in range(5)]
                urgent += [call(channel, kill), call(channel, session_pb2.RenewSessionRequest(**session))]
            failures = await asyncio.gather(*releases, return_exceptions=True)
            await asyncio.gather(*urgent)
            return any("RESOURCE_EXHAUSTED" in str(each) for each in failures)

        await eventually(flood_fills_the_listener, TIMEOUT_S)


async def test_session_resumes_on_a_full_listener(tmp_path: Path) -> None:
    async with voter(tmp_path, rpcs_max=4) as node, node.channel() as channel:
        streams = []

        async def attach(**fields: Any) -> Any:
            streams.append(sidecars.sessions(channel).Connect())
            await streams[-1].write(session_pb2.ConnectRequest(attach=session_pb2.Attach(tenant="default", **fields)))
            return await streams[-1].read()

        opened = await call(channel, session_pb2.OpenSessionRequest(tenant="default", ttl_ms=600_000))
        for _ in range(4):
            await attach(open={"ttl_ms": 600_000})
        with pytest.raises(grpc.aio.AioRpcError, match="limit of 4 open calls"):
            await attach(open={"ttl_ms": 600_000})
        assert (await attach(session_id=opened.session.session_id)).attached.resumed
