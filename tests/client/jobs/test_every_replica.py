"""Functions that run on every replica, against a real sidecar."""

from __future__ import annotations

from datetime import UTC, datetime

import grpc.aio
import pytest
import tenure
from tenure._session.connection import quota_log as _quota_log
from tenure.v1 import tenant_pb2, tenant_pb2_grpc

from tests.client.sidecar_helpers import options, until_ended, until_served, working
from tests.support.sidecars import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


async def test_every_replica_runs_the_function_once(sidecar: Process) -> None:
    heard: list[tuple[str, datetime]] = []
    async with tenure.connect(sidecar.address) as one, tenure.connect(sidecar.address) as two:

        @one.on_every_replica("refresh", **options(overlap_policy="buffer_all"))
        async def refresh(due: datetime) -> None:
            heard.append(("one", due))

        @two.on_every_replica("refresh", **options(overlap_policy="buffer_all"))
        def refresh_in_a_thread(due: datetime) -> None:
            heard.append(("two", due))
            raise ValueError("harms nobody")

        async with working(one):
            await until_served(one, "refresh")

            async def both_listen() -> bool:
                await two.trigger_job("refresh")
                return {who for who, _ in heard} == {"one", "two"}

            await eventually(both_listen)
            due = datetime.fromtimestamp((await two.trigger_job("refresh")).due_wall_ms / 1000, UTC)
            await eventually(lambda: {("one", due), ("two", due)} <= set(heard))
            assert len(heard) == len(set(heard)), "once each"


async def test_replica_over_watch_quota_logs_and_misses_nothing(
    sidecar: Process, caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(_quota_log, "_logged_at", {})
    heard: list[tuple[str, str]] = []

    def register(client: tenure.Client, who: str, job: str) -> None:
        client.on_every_replica(job, **options())(lambda due: heard.append((who, job)))

    async with (
        grpc.aio.insecure_channel(sidecar.address) as channel,
        tenure.connect(sidecar.address) as one,
        tenure.connect(sidecar.address) as two,
    ):
        tenants = tenant_pb2_grpc.TenantServiceStub(channel)

        async def allow(watches: int) -> bool:
            request = tenant_pb2.SetTenantSharesRequest(shares={"watches": watches}, actor="ann", reason="fair")
            try:
                await tenants.SetTenantShares(request, timeout=10)
            except grpc.aio.AioRpcError:  # the new cluster has not yet raised its feature level
                return False
            return True

        await eventually(lambda: allow(0))
        register(one, "one", "prices")
        await eventually(lambda: "its quota of 0 watches" in caplog.text)
        async with working(one):
            await until_served(one, "prices")
            await one.trigger_job("prices")
            await until_ended(one, "prices", state="succeeded")
            await eventually(lambda: heard == [("one", "prices")])

            # One watch per client serves all of its jobs, also a job that is added while the watch is open.
            assert await allow(2)
            register(two, "two", "prices")

            async def both_watch() -> bool:
                listed = await tenants.ListTenants(tenant_pb2.ListTenantsRequest(), timeout=10)
                return any(use.kind == "watches" and use.used == 2 for use in listed.cluster.uses)

            await eventually(both_watch)
            register(two, "two", "rates")
            register(one, "one", "rates")
            await until_served(one, "rates")
            await one.trigger_job("rates")
            await eventually(lambda: {("one", "rates"), ("two", "rates")} <= set(heard))
    assert sorted(heard) == [("one", "prices"), ("one", "rates"), ("two", "rates")], "once each"
    assert caplog.text.count("WATCHERS_FULL") == 1
