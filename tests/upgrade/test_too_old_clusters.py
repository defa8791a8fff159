"""The Python client does no work in a cluster below feature level 10, says why, and starts once that is upgraded."""

from __future__ import annotations

import asyncio
import hashlib
import secrets
import shutil
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import replace

import grpc.aio
import pytest
import tenure
from tenure.v1 import access_pb2, access_pb2_grpc, cluster_pb2

from scripts import releases
from scripts.relays import relay_environment
from tests.support.sidecars import running_relay
from tests.support.waiting import eventually
from tests.upgrade.cluster import CLUSTER_ID, NOW, STOP_S, Cluster, cluster

pytestmark = pytest.mark.process

TOO_OLD = (
    "the cluster is below feature level 10, which this client needs. Upgrade it as docs/operate/upgrade.md describes"
)
# Each rejected call retries for this long, so all of them run at once.
WAIT_S = 4
JOB = {"owner": "tests", "runbook_url": "https://runbooks.test/report", "schedule": "manual"}


@contextmanager
def too_old() -> Iterator[None]:
    with pytest.raises(tenure.ConnectError) as raised:
        yield
    assert (raised.value.message, raised.value.reason) == (TOO_OLD, "NOT_ENABLED_YET")


async def rejected(call) -> None:
    with too_old():
        await call


async def check_calls_are_rejected(address: str, **options) -> None:
    options |= {"connect_timeout": WAIT_S, "timeout": WAIT_S}
    agent = tenure.Agent("caller", address, **options)
    blocking_agent = tenure.Agent("blocking-caller", address, **options)

    async def take_lease():
        async with agent.lease("report"):
            pytest.fail("the lease was granted")

    @agent.idempotent(key=lambda: "pay")
    async def pay():
        pytest.fail("the record was begun")

    def trigger_without_session():
        with tenure.connect_sync(address, session=False, **options) as client:
            client.trigger_job("report", key="order-1")

    async with tenure.connect(address, session=False, **options) as unary:
        calls = [
            tenure.connect(address, **options),
            asyncio.to_thread(tenure.connect_sync, address, **options),
            take_lease(),
            pay(),
            asyncio.to_thread(blocking_agent.trigger_job_sync, "report"),
            asyncio.to_thread(trigger_without_session),
            unary.occurrences("report"),
            unary.delete_job("report", erase=True),
            unary.wait_for_result("report", key="order-1", timeout=WAIT_S),
            anext(unary.watch()),
        ]
        try:
            await asyncio.gather(*map(rejected, calls))
        finally:
            await agent.close()
            for opened in blocking_agent._opened.values():  # Otherwise it keeps waiting until the process exits.
                await opened.client.close()


async def check_nothing_is_left(nodes: Cluster) -> None:
    status = await nodes.status("n1")
    assert (status.sessions, status.leases, status.records, status.jobs, status.runs) == (0, 0, 0, 0, 0)


def make_worker(address: str, **options) -> tenure.Agent:
    agent = tenure.Agent("worker", address, **options)
    agent.job("report", **JOB)(lambda run: "done")
    return agent


async def check_job_runs(address: str, **options) -> None:
    async with tenure.connect(address, session=False, timeout=STOP_S, **options) as client:

        async def is_defined():
            return [job async for job in client.list_jobs()]

        await eventually(is_defined, STOP_S, "the waiting agent has defined its job")
        assert await client.wait_for_result(await client.trigger_job("report", key="order-1")) == "done"


async def check_agent_waits(nodes: Cluster, address: str, upgrade, caplog, **options) -> None:
    async with make_worker(address, **options).lifespan():
        await check_calls_are_rejected(address, **options)
        await eventually(lambda: f"the jobs of worker are waiting for a sidecar: {TOO_OLD}" in caplog.text, 90)
        await check_nothing_is_left(nodes)
        await upgrade(nodes)
        await check_job_runs(address, **options)


async def start_at_level_9(nodes: Cluster) -> None:
    release = releases.get("0.10.0")
    await nodes.start("n1", replace(release, environment=release.environment | {"TENURE_FEATURE_LEVEL_MAX": "9"}))

    async def has_its_level():
        return (await nodes.status("n1")).feature_level.level == 9

    await eventually(has_its_level, STOP_S)


async def finish_upgrade(nodes: Cluster) -> None:
    await nodes.stop("n1")
    await nodes.start("n1", releases.get("0.10.0"))

    async def is_raised():
        request = cluster_pb2.RaiseFeatureLevelRequest(level=10, actor="ann", reason="test")
        async with nodes.asking("n1") as stub:
            with suppress(grpc.aio.AioRpcError):  # The node may not lead yet.
                await stub.RaiseFeatureLevel(request, timeout=STOP_S)
        return (await nodes.status("n1")).feature_level.level == 10

    await eventually(is_raised, STOP_S)


async def install_this_version(nodes: Cluster) -> None:
    await nodes.stop("n1")
    await nodes.start("n1", NOW)


@pytest.mark.parametrize("release", ["0.1.0", "0.3.0", "0.5.0", "0.8.0", "0.9.0"])
async def test_client_waits_until_old_sidecar_is_replaced(release, tmp_path, caplog):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start("n1", releases.get(release))
        await check_agent_waits(nodes, nodes.address("n1"), install_this_version, caplog)


async def test_agent_token_waits_for_pinned_level(tmp_path, caplog):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start_at_level_9(nodes)
        token = f"tenure_{secrets.token_urlsafe(32)}"
        request = access_pb2.CreateTokenRequest(
            name="agents",
            tenant="default",
            role=access_pb2.ACCESS_ROLE_AGENT,
            sha256=hashlib.sha256(token.encode()).digest(),
            expires_after_ms=3_600_000,
            actor="ann",
            reason="test",
        )
        async with grpc.aio.insecure_channel(nodes.address("n1")) as channel:
            await access_pb2_grpc.AccessServiceStub(channel).CreateToken(request, timeout=STOP_S)
        await check_agent_waits(nodes, nodes.address("n1"), finish_upgrade, caplog, token=token)


async def test_relayed_client_waits_for_pinned_level(tmp_path, caplog):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        nodes.with_relays = True
        await start_at_level_9(nodes)
        environment = relay_environment(nodes.folder, CLUSTER_ID, nodes.for_relays.values())
        async with running_relay("r1", nodes.folder, environment) as relay:

            async def has_voter():
                return (await relay.readiness())["voter"]

            await eventually(has_voter, STOP_S)
            await check_agent_waits(nodes, relay.address, finish_upgrade, caplog)


async def test_reconnect_checks_the_level_again(tmp_path, caplog):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await nodes.start("n1", NOW)
        address = nodes.address("n1")
        worker = make_worker(address, timeout=WAIT_S)
        async with worker.lifespan(), tenure.connect(address, session=False, timeout=WAIT_S) as unary:
            await check_job_runs(address)
            await unary.occurrences("report")

            await nodes.stop("n1")
            shutil.rmtree(nodes.folder.data("n1"))
            await nodes.start("n1", releases.get("0.9.0"))
            await eventually(lambda: f"waiting for a sidecar: {TOO_OLD}" in caplog.text, STOP_S)
            calls = [unary.occurrences("report"), worker.occurrences("report"), worker.trigger_job("report")]
            await asyncio.gather(*map(rejected, calls))
            await check_nothing_is_left(nodes)

            await install_this_version(nodes)
            await check_job_runs(address)


@pytest.mark.parametrize("session", [True, False])
async def test_client_waits_out_the_first_level_of_a_new_cluster(session, tmp_path):
    async def list_jobs(address):
        async with tenure.connect(address, session=session, connect_timeout=60, timeout=60) as client:
            return [job async for job in client.list_jobs()]

    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        listing = asyncio.create_task(list_jobs(nodes.address("n1")))
        await nodes.start("n1", releases.get("0.10.0"))
        assert await listing == []


@pytest.mark.parametrize("release", ["0.9.0", "0.10.0", "this version"])
async def test_empty_node_without_leader_is_not_too_old(release, tmp_path):
    async def check(address, session):
        with pytest.raises(tenure.Unavailable) as raised:
            async with tenure.connect(address, session=session, connect_timeout=WAIT_S, timeout=WAIT_S) as client:
                await client.occurrences("report")
        assert raised.value.reason != "NOT_ENABLED_YET"
        assert "feature level" not in raised.value.message

    async def has_status():
        with suppress(grpc.aio.AioRpcError):
            return await nodes.status("n1")

    async with cluster(tmp_path / "c") as nodes:
        await nodes.launch("n1", NOW if release == NOW.name else releases.get(release))
        await eventually(has_status, STOP_S)
        assert (await nodes.status("n1")).feature_level.level == 1
        await asyncio.gather(*(check(nodes.address("n1"), session) for session in (True, False)))
