"""Real processes with few open files: a crowd is rejected, a failed check is survived, and leases stay."""

import asyncio
import contextlib
import resource
import socket
import sys

import pytest
import tenure
from tenure.v1 import cluster_pb2

from sidecar.dev.ports import free_ports
from tests.services.api import Agent, AttachRefused, acquire, open_session, refused, release
from tests.services.cluster import Stubs
from tests.support.sidecars import ROOT, Process, all_ready, one, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

FILES = 256  # This leaves 96 connections for agents.
CROWD = FILES + 20
SHORT = "short of connections"


def limit_files(node, soft, hard):
    node.use_prelude(f"import resource; resource.setrlimit(resource.RLIMIT_NOFILE, ({soft}, {hard}))")


@contextlib.contextmanager
def started(*nodes):
    try:
        for node in nodes:
            node.start()
        yield
    finally:
        for node in nodes:
            node.kill()


@contextlib.contextmanager
def silent_crowd(*addresses):
    """Open more connections to each socket or port than the process has files, and send nothing."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    with contextlib.ExitStack() as crowd:
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4_096), hard))
        crowd.callback(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        for address in addresses:
            is_port = isinstance(address, int)
            for _ in range(CROWD):
                connection = crowd.enter_context(socket.socket(socket.AF_INET if is_port else socket.AF_UNIX))
                connection.settimeout(30)
                connection.connect(("127.0.0.1", address) if is_port else str(address))
        yield


async def status_of(path):
    command = (sys.executable, "-m", "sidecar", "status", "--address", f"unix:{path}", "--timeout", "30")
    process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE, cwd=ROOT)
    output, _ = await process.communicate()
    return output.decode()


def count_logged(node, text):
    return sum(text in line for line in node.lines())


async def test_soft_limit_is_raised(tmp_path):
    node = one(tmp_path)
    limit_files(node, FILES, 2_000)
    with started(node):
        await node.ready()
        assert resource.prlimit(node.process.pid, resource.RLIMIT_NOFILE) == (2_000, 2_000)


@pytest.mark.parametrize("kind", ["voter", "relay"])
async def test_crowd_of_sessions_is_rejected_with_the_remedy(tmp_path, kind):
    port = free_ports(1)[0]
    voter = one(
        tmp_path, **({"grpc_listen": f"127.0.0.1:{port}", "grpc_default_role": "agent"} if kind == "relay" else {})
    )
    node = voter
    if kind == "relay":
        node = Process(tmp_path, "relay", {})
        kept = {name: node.settings[name] for name in ("http_listen", "insecure")}
        node.settings = {**kept, "join": f"127.0.0.1:{port}", "agent_socket": node.socket, "cluster_id": "c1"}
    limit_files(node, FILES, FILES)
    with started(*{voter, node}):
        await all_ready([voter, node])
        await (await tenure.connect(node.address, connect_timeout=60)).close()  # A relay has now found its voter.
        async with contextlib.AsyncExitStack() as crowd:

            async def attach(session=""):
                stubs = Stubs(node.address)
                crowd.push_async_callback(stubs.channel.close)
                agent = Agent(stubs)
                crowd.push_async_callback(agent.hang_up)
                await agent.attach(session, ttl_ms=300_000)
                return agent

            holder = await attach()
            await holder.acquire(1, "held")
            admitted = 1
            with pytest.raises(AttachRefused, match=f"{SHORT}.*{FILES} open files.*ulimit -Hn"):
                while admitted < CROWD:
                    await attach()
                    admitted += 1
            with pytest.raises(tenure.TenureError, match=SHORT):
                await tenure.connect(node.address, connect_timeout=2)
            for _ in range(admitted):  # A client's unary calls have a connection of their own.
                stubs = Stubs(node.address)
                crowd.push_async_callback(stubs.channel.close)
                await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=30)
            assert SHORT in (await refused(open_session(stubs))).message
            resumed = await attach(holder.session)
            assert [each.name for each in resumed.attached.held] == ["held"]
        await (await tenure.connect(node.address, connect_timeout=30)).close()
        assert count_logged(node, SHORT) == 1


async def test_silent_crowds_on_all_listeners_stop_nothing(tmp_path):
    nodes = three(tmp_path)
    node = nodes["n1"]
    grpc_port, page_port = free_ports(2)
    peer_port = int(node.settings["peers"].split(",")[0].rpartition(":")[2])
    operators = tmp_path / "operator.sock"
    node.settings |= {
        "socket": None,
        "agent_socket": node.socket,
        "operator_socket": operators,
        "grpc_listen": f"127.0.0.1:{grpc_port}",
        "grpc_default_role": "agent",
        "page_listen": f"127.0.0.1:{page_port}",
    }
    limit_files(node, FILES, FILES)
    with started(*nodes.values()):
        await all_ready(list(nodes.values()))
        operator = Stubs(f"unix:{operators}")
        async with operator.channel, await tenure.connect(node.address) as client, client.lease("held") as lease:
            await operator.channel.channel_ready()
            nodes["n2"].kill()
            with silent_crowd(peer_port, node.http_port, page_port, grpc_port, node.socket, operators):
                nodes["n2"].start()
                assert node.get("healthz")[0] == 200
                await operator.cluster.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=30)
                await eventually(lambda: count_logged(node, SHORT), 30)
                await eventually(lambda: list((tmp_path / "n1" / "snapshots").glob("*")), 30)
                await eventually(lambda: "tenure_raft_peers_connected 2.0" in (node.get("metrics")[1] or ""), 60)
                assert "n1 is ready" in await status_of(operators)
                assert await client.check("held", lease.token)
            await (await tenure.connect(node.address, connect_timeout=30)).close()
        assert not count_logged(node, "Too many open files") and not count_logged(node, "descriptor limit")


async def test_failed_disk_check_makes_the_voter_unready_until_it_works(tmp_path):
    broken = tmp_path / "broken"
    node = one(tmp_path)
    node.use_prelude(
        "import os\n"
        "real = os.statvfs\n"
        f"os.statvfs = lambda path: real('/missing' if os.path.exists({str(broken)!r}) else path)"
    )
    with started(node):
        await node.ready()
        stubs = Stubs(node.address)
        async with stubs.channel:
            broken.touch()
            await eventually(lambda: "cannot read the free disk space" in str(node.get("readyz")), 30)
            assert (node.get("metrics")[0], node.get("healthz")[0]) == (500, 200)
            await acquire(stubs, await open_session(stubs), "served")
            assert "cannot check the disk" in await status_of(node.socket)
            broken.unlink()
            await node.ready()
        assert count_logged(node, "a periodic check failed") == 1


async def test_rejected_release_reads_no_history(tmp_path):
    counts = tmp_path / "counts"
    node = one(tmp_path)
    node.use_prelude(
        "from sidecar.core.kernel.event_history import EventHistory\n"
        "real = EventHistory.events_from\n"
        f"counts = open({str(counts)!r}, 'ab', 0)\n"
        "def counted(*arguments):\n"
        "    events = real(*arguments)\n"
        "    counts.write(bytes(len(events)))\n"
        "    return events\n"
        "EventHistory.events_from = counted"
    )
    with started(node):
        await node.ready()
        stubs = Stubs(node.address)
        async with stubs.channel:
            session = await open_session(stubs, ttl_ms=300_000)
            await asyncio.gather(*(acquire(stubs, session, f"l{number}", 60) for number in range(200)))
            before = counts.stat().st_size
            for _ in range(10):
                assert (await refused(release(stubs, session, "other", 1))).reason == "TOKEN_STALE"
            assert counts.stat().st_size - before < 200
