"""A bootstrap node loses its disk after its cluster has grown: real voters and a real relay, with certificates."""

import asyncio
import contextlib
import shutil

import grpc
import pytest
import tenure
from tenure.v1 import cluster_pb2, cluster_pb2_grpc, lease_pb2, lease_pb2_grpc, session_pb2, session_pb2_grpc

from scripts.relays import relay_environment
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir
from sidecar.services.calls.wire import RELAY_DECLARATIONS, RELAYED, RELAYED_CLUSTER, RELAYED_TENANT
from sidecar.tls.issue import write_certificates
from tests.end_to_end.operating import DEADLINE_S, command
from tests.support.sidecars import Process, all_ready, running_relay
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

NAMES = ("n1", "n2", "n3")
UNTIL_CALLED_MS = 3_600_000  # With this listening time, a test does not depend on how soon the other members dial.


class Site:
    """n1 bootstraps alone, and its settings name no other node. The chart renders the same for a single voter."""

    def __init__(self, path):
        self.folder = StateDir(path / "s")
        self.folder.open(keep=False)
        ports = dict(zip(NAMES, free_ports(3), strict=True))
        self.addresses = {name: f"127.0.0.1:{port}" for name, port in ports.items()}
        self.nodes = {}
        for name, port in zip(NAMES, free_ports(3), strict=True):
            files = {"cert": f"{name}.pem", "key": f"{name}.key", "ca": "ca.pem"}
            tls = {f"peer_tls_{kind}": self.folder.certificates / file for kind, file in files.items()}
            tls |= {f"grpc_tls_{kind}": tls[f"peer_tls_{kind}"] for kind in ("cert", "key")}
            settings = {"grpc_tls_client_ca": tls["peer_tls_ca"], "grpc_listen": f"127.0.0.1:{port}", "insecure": None}
            peers = {node: ports[node] for node in ("n1", name)}
            self.nodes[name] = Process(path, name, peers, bootstrap=name == "n1", **tls, **settings)
        self.name_cluster("c1")

    def name_cluster(self, cluster_id):
        write_certificates(self.folder.certificates, cluster_id, dict.fromkeys(NAMES, ("127.0.0.1",)))
        for node in self.nodes.values():
            node.settings["cluster_id"] = cluster_id

    def relay_settings(self, *names):
        addresses = [self.nodes[name].settings["grpc_listen"] for name in names]
        return relay_environment(self.folder, self.nodes["n1"].settings["cluster_id"], addresses)

    async def grow(self):
        for node in self.nodes.values():
            node.start()
        await identity_of(self.nodes["n1"])
        for name in NAMES[1:]:
            await self._change(action="MEMBER_ACTION_ADD", node_id=name, address=self.addresses[name])
        for name in NAMES[1:]:
            await self._change(action="MEMBER_ACTION_PROMOTE", node_id=name)
        await all_ready(list(self.nodes.values()))
        return self.nodes.values()

    async def _change(self, **change):
        request = cluster_pb2.ChangeMemberRequest(actor="ann", reason="grow", **change)

        async def is_done():
            async with self.nodes["n1"].channel() as channel:
                with contextlib.suppress(grpc.aio.AioRpcError):
                    return await cluster_pb2_grpc.ClusterServiceStub(channel).ChangeMember(request, timeout=DEADLINE_S)

        await eventually(is_done, DEADLINE_S)


@pytest.fixture
def site(tmp_path):
    made = Site(tmp_path)
    yield made
    for node in made.nodes.values():
        node.kill()
    made.folder.close(keep=False)


async def status_when(node, condition):
    found = []

    async def holds():
        async with node.channel() as channel:
            stub = cluster_pb2_grpc.ClusterServiceStub(channel)
            found.append(await stub.GetStatus(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S))
        return condition(found[-1])

    await node.listening()
    await eventually(holds, DEADLINE_S)
    return found[-1]


async def identity_of(node):
    return (await status_when(node, lambda status: status.ready and status.cluster_identity)).cluster_identity


def lose_disk(node, **settings):
    node.kill()
    shutil.rmtree(node.settings["data_dir"])
    node.settings |= settings


async def restore(node, *arguments):
    settings = {name: value for name, value in node.settings.items() if value is not None}
    await command("backup", "restore", *arguments, **settings)


async def relay_reports(relay, text):
    async def is_reported():
        return text in (await relay.readiness()).get("reason", "")

    await eventually(is_reported, DEADLINE_S)


def connect(address):
    # The tests may kill the voters while the client reattaches. The client then relies only on its grace period.
    timing = {"ttl_ms": 600_000, "disconnect_grace_ms": 600_000}
    return tenure.connect(address, timeout=DEADLINE_S, connect_timeout=DEADLINE_S, **timing)


async def test_emptied_bootstrap_node_rejoins_grown_cluster(site):
    n1 = site.nodes["n1"]
    await restore(n1, "--if-empty")
    _, n2, _ = await site.grow()
    identity = await identity_of(n2)
    for restored in (True, False):
        lose_disk(n1, bootstrap_listen_ms=UNTIL_CALLED_MS)
        if restored:
            await restore(n1, "--if-empty")
        n1.start()
        status = await status_when(n1, lambda status: status.ready)
        assert (status.cluster_identity, len(status.members)) == (identity, 3)


async def test_relay_avoids_an_emptied_bootstrap_node(site):
    n1, n2, n3 = await site.grow()
    settings = site.relay_settings(*NAMES)
    async with running_relay("r", site.folder, settings) as relay:
        await relay.voter()
        n2.kill()
        n3.kill()
        lose_disk(n1, bootstrap_listen_ms=UNTIL_CALLED_MS)
        n1.start()
        await relay_reports(relay, "it does not have the identity of this relay's cluster")
        assert "has not joined a cluster yet" in await call_as_relay(settings, n1)


async def check_that_it_halts(n1, start_members):
    """Check that an agent of the second cluster loses its lease as soon as the members call."""
    async with connect(n1.address) as agent, n1.channel() as channel:
        lost = asyncio.Event()
        agent.on_session_lost(lambda _: lost.set())
        sessions = session_pb2_grpc.SessionServiceStub(channel)
        leases = lease_pb2_grpc.LeaseServiceStub(channel)
        opened = await sessions.OpenSession(
            session_pb2.OpenSessionRequest(tenant="default", ttl_ms=600_000), timeout=DEADLINE_S
        )
        with pytest.raises(tenure.LeaseLost):
            async with agent.lease("pay", wait=DEADLINE_S) as lease:
                start_members()
                await asyncio.wait_for(asyncio.Event().wait(), DEADLINE_S)
        await asyncio.wait_for(lost.wait(), DEADLINE_S)
        with pytest.raises(grpc.aio.AioRpcError, match="has ended"):
            renewal = session_pb2.RenewSessionRequest(tenant="default", session_id=opened.session.session_id)
            await sessions.RenewSession(renewal, timeout=DEADLINE_S)
        with pytest.raises(grpc.aio.AioRpcError, match="runs a second cluster"):
            await leases.CheckLease(
                lease_pb2.CheckLeaseRequest(tenant="default", name="pay", token=lease.token), timeout=DEADLINE_S
            )
        assert (
            await leases.GetLease(lease_pb2.GetLeaseRequest(tenant="default", name="pay"), timeout=DEADLINE_S)
        ).lease.holders


async def test_second_cluster_is_reported_isolated_and_fixable(site):
    n1, n2, n3 = await site.grow()
    identity = await identity_of(n2)
    settings = site.relay_settings(*NAMES)
    async with running_relay("r", site.folder, settings) as relay, contextlib.AsyncExitStack() as stack:
        await relay.voter()
        async with connect(relay.address) as agent, agent.lease("pay", wait=DEADLINE_S) as lease:
            # The other members are down while n1 listens, so it bootstraps again.
            n2.kill()
            n3.kill()
            lose_disk(n1)
            n1.start()
            assert await identity_of(n1) != identity
            await relay_reports(relay, "it belongs to another cluster")
            assert "identity of the relay's cluster" in await call_as_relay(settings, n1, (RELAYED_CLUSTER, identity))
            assert (await status_when(n1, lambda status: status.ready)).sessions == 0
            late = await stack.enter_async_context(running_relay("late", site.folder, settings))
            await late.voter()

            await check_that_it_halts(n1, lambda: (n2.start(), n3.start()))
            second = await status_when(n1, lambda status: status.second_cluster)
            assert not second.ready
            with pytest.raises(tenure.TenureError):
                await tenure.connect(n1.address, connect_timeout=0.3)
            member = await status_when(n2, lambda status: any("second cluster" in each for each in status.warnings))
            for text in (second.not_ready_reason, *(str(each) for each in (member.warnings, n1.lines(), n2.lines()))):
                assert "n1 runs a second cluster" in text and "stop n1, move its data directory" in text
                assert "restart each relay" in text

            # A restarted n1 stays halted while it listens, and serves again only if no member has called.
            listen_ms = n1.settings.get("bootstrap_listen_ms")
            for node in (n1, n2, n3):
                node.kill()
            n1.settings["bootstrap_listen_ms"] = UNTIL_CALLED_MS
            n1.start()
            restarted = await status_when(n1, lambda status: status.leader_id)
            assert "n1 ran a second cluster before it was restarted" in restarted.not_ready_reason
            n1.kill()
            n1.settings["bootstrap_listen_ms"] = listen_ms
            n1.start()
            await status_when(n1, lambda status: status.ready)
            async with connect(n1.address):
                n2.start()
                n3.start()
                await status_when(n2, lambda status: "second cluster with" in str(status.warnings))

            # These are also the chart's settings with voters.founders=1 and voters.resizeTo=3.
            lose_disk(n1, bootstrap=False)
            n1.start()
            assert await identity_of(n1) == identity
            await status_when(n2, lambda status: "second cluster with" not in str(status.warnings))
            await relay_reports(late, "or if the relay first used a second cluster")
            await relay.voter()
            assert (await agent.get_lease("pay")).holders[0].token == lease.token


async def call_as_relay(settings, voter, *known):
    """Return the error message of a relayed call that reaches ``voter`` before the relay has checked it."""
    files = (settings[f"TENURE_JOIN_TLS_{kind}"] for kind in ("CA", "KEY", "CERT"))
    credentials = grpc.ssl_channel_credentials(*[await asyncio.to_thread(read, file) for file in files])
    metadata = ((RELAYED_TENANT, "default"), *((key, "1") for key in RELAY_DECLARATIONS), *known)
    async with grpc.aio.secure_channel(voter.settings["grpc_listen"], credentials) as channel:
        call = channel.unary_unary(f"/{RELAYED}tenure.v1.SessionService/OpenSession")
        with pytest.raises(grpc.aio.AioRpcError) as raised:
            await call(b"", timeout=DEADLINE_S, metadata=metadata)
    assert raised.value.code() is grpc.StatusCode.UNAVAILABLE
    return raised.value.details()


def read(file):
    with open(file, "rb") as stream:
        return stream.read()


async def test_relay_follows_restored_cluster_with_new_certificate(site, tmp_path):
    n1 = site.nodes["n1"]
    n1.start()
    identity = await identity_of(n1)
    async with running_relay("r", site.folder, site.relay_settings("n1")) as relay:
        await relay.voter()
        await command("backup", "save", tmp_path / "state", "--timeout", 60, address=n1.address)
        lose_disk(n1)
        shutil.rmtree(site.folder.certificates)
        site.name_cluster("c2")
        await restore(n1, tmp_path / "state")
        n1.start()
        assert await identity_of(n1) != identity
        await relay_reports(relay, "After a restore, install the new cluster's certificates")
        site.relay_settings("n1")
        await relay.voter()
        async with connect(relay.address):
            assert (await relay.readiness())["status"] == "ok"
