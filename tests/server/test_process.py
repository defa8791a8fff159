"""The sidecar process: starting, refusing to start, being killed, draining, stopping."""

from __future__ import annotations

import asyncio
import contextlib
import os
import resource
import signal
import socket
import stat
import subprocess
import sys
import tempfile
import types
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
from tenure.v1 import (
    cluster_pb2,
    cluster_pb2_grpc,
    dedup_pb2,
    dedup_pb2_grpc,
    job_pb2,
    job_pb2_grpc,
    lease_pb2,
    session_pb2,
)

from sidecar.config.settings import Settings
from sidecar.consensus.files import DiskSpace
from sidecar.consensus.ports import SnapshotMeta
from sidecar.consensus.versions import VoterVersion
from sidecar.core.commands import Tick
from sidecar.core.kernel.levels import LEVEL, OLDEST_SERVED
from sidecar.dev.ports import free_ports
from sidecar.host.version import VERSION
from sidecar.server.assembly import node_settings
from sidecar.server.listeners import ListenError, UnixSocket
from sidecar.server.process import Sidecar, Status
from sidecar.tls.issue import write_certificates
from tests.support.sidecars import Process, all_ready, leases, one, sessions, three
from tests.support.stops import signal_until_exit
from tests.support.waiting import eventually


@pytest.fixture
def folder() -> Iterator[Path]:
    """With a short name: a socket's path is limited."""
    with tempfile.TemporaryDirectory(prefix="t-") as made:
        yield Path(made)


@pytest.fixture
def started() -> Iterator[list[Process]]:
    """Processes a test started; none outlives it."""
    processes: list[Process] = []
    yield processes
    for process in processes:
        process.kill()


async def hold(channel: grpc.aio.Channel, name: str = "job") -> tuple[str, int]:
    """A session with a lease, by unary calls."""
    session = await sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=10)
    session_id = session.session.session_id
    request = lease_pb2.AcquireLeaseRequest(tenant="default", name=name, session_id=session_id)
    return session_id, (await leases(channel).AcquireLease(request, timeout=10)).token


def jobs(channel: grpc.aio.Channel) -> job_pb2_grpc.JobServiceAsyncStub:
    return job_pb2_grpc.JobServiceStub(channel)


# ---- a single process ------------------------------------------------------------------------------------------------


@pytest.mark.process
@pytest.mark.gate
async def test_leases_survive_kill_and_restart(folder: Path, started: list[Process]) -> None:
    node = one(folder)
    started.append(node)
    node.start()
    await node.ready()
    assert stat.S_IMODE(node.socket.stat().st_mode) == 0o660
    assert node.get("healthz")[0] == 200
    assert "tenure_raft_is_leader 1.0" in node.get("metrics")[1]
    async with node.channel() as channel:
        session_id, token = await hold(channel)
    # kill -9: the stale socket is recovered, and nothing that was acknowledged is gone.
    node.kill()
    assert node.socket.exists()
    node.start()
    await node.ready()
    async with node.channel() as channel:
        request = lease_pb2.GetLeaseRequest(tenant="default", name="job")
        (holder,) = (await leases(channel).GetLease(request, timeout=10)).lease.holders
        assert (holder.session_id, holder.token) == (session_id, token)
    node.terminate()
    assert await node.ended() == Status.STOPPED
    assert not node.socket.exists()
    serving = [event for event in node.events() if event["event"] == "serving"]
    assert len(serving) == 2 and serving[0]["socket"] == str(node.socket) and serving[0]["http_port"] == node.http_port


@pytest.mark.process
async def test_restart_after_a_burst_starts_from_a_snapshot(folder: Path, started: list[Process]) -> None:
    node = one(folder, snapshot_entries=10_000, snapshot_bytes=1 << 20)
    started.append(node)
    node.start()
    await node.ready()

    def read_gauge(name: str) -> float:
        return float(node.get("metrics")[1].split(f"\ntenure_{name} ")[1].split()[0])

    # A new feature level takes a snapshot, which must not split the burst.
    async with node.channel() as channel:
        get_status = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus

        async def has_risen() -> bool:
            return (await get_status(cluster_pb2.GetStatusRequest(), timeout=30)).feature_level.level == LEVEL

        await eventually(has_risen)
    schedule = job_pb2.Schedule(once_wall_ms=4_000_000_000_000)
    spec = job_pb2.JobSpec(owner="me", runbook_url="https://example.org", schedule=schedule)
    async with node.channel() as channel:
        for batch in "ab":
            defined = [job_pb2.JobDefinition(tenant="default", name=f"{batch}{n}", spec=spec) for n in range(1_000)]
            request = job_pb2.ApplyJobsRequest(jobs=defined, request_id=batch, actor="me")
            await jobs(channel).ApplyJobs(request, timeout=30)
    burst_index = read_gauge("raft_applied_index")
    await eventually(lambda: read_gauge("snapshot_index") >= burst_index, timeout_s=60)
    node.kill()
    node.start()
    await node.ready()
    async with node.channel() as channel:
        found = await jobs(channel).GetJob(job_pb2.GetJobRequest(tenant="default", name="b999"), timeout=10)
    assert found.job.spec.schedule.once_wall_ms == schedule.once_wall_ms


@pytest.mark.process
async def test_a_socket_may_have_any_path(folder: Path, started: list[Process]) -> None:
    """Also with what means something in a URI."""
    odd = folder / "c# ?a=50% %20"
    odd.mkdir()
    process = one(odd)
    started.append(process)
    process.start()
    await process.ready()
    async with tenure.connect(f"unix:{process.socket}") as client:
        assert (await client.acquire("odd")).valid


@pytest.mark.process
async def test_invalid_settings_exit_with_all_errors(folder: Path, started: list[Process]) -> None:
    node = one(folder, heartbeat_ms=1, log_level="loud")
    started.append(node)
    node.start()
    assert await node.ended() == Status.CONFIG
    text = "\n".join(node.lines())
    assert "TENURE_HEARTBEAT_MS" in text and "TENURE_LOG_LEVEL" in text and "Traceback" not in text


@pytest.mark.process
async def test_second_sidecar_does_not_displace_running_one(folder: Path, started: list[Process]) -> None:
    first = one(folder)
    started.append(first)
    first.start()
    await first.ready()

    async def refused(status: Status, words: str, **settings: object) -> None:
        other = one(folder / "other", **settings)
        other.folder.mkdir(exist_ok=True)
        started.append(other)
        other.start()
        assert await other.ended() == status, other.lines()
        (said,) = (line for line in other.lines() if '"critical"' in line)
        assert words in said and "Traceback" not in "".join(other.lines())
        other.log.unlink()

    await refused(Status.LISTEN, "is served by another sidecar", socket=first.socket)
    await refused(Status.LISTEN, "http_listen", http_listen=f"127.0.0.1:{first.http_port}")
    await refused(Status.STORE, "in use by another process", data_dir=folder / "n1")
    with socket.create_server(("127.0.0.1", 0)) as taken:
        await refused(Status.LISTEN, "grpc_listen", grpc_listen=f"127.0.0.1:{taken.getsockname()[1]}")
    async with first.channel() as channel:
        await hold(channel)


@pytest.mark.process
@pytest.mark.gate
async def test_full_disk_exits_without_losing_acknowledged_writes(folder: Path, started: list[Process]) -> None:
    """Rules out that a full disk spoils the log, and the node does not start again.

    A limit on file sizes stands in for it, which needs no rights.
    """
    node = one(folder)
    started.append(node)
    node.start()
    await node.ready()
    assert node.process is not None
    tokens: dict[str, int] = {}
    async with node.channel() as channel:
        session_id, tokens["job"] = await hold(channel)
        resource.prlimit(node.process.pid, resource.RLIMIT_FSIZE, (200_000, 200_000))
        with pytest.raises(grpc.aio.AioRpcError):
            while True:
                name = f"job-{len(tokens)}"
                request = lease_pb2.AcquireLeaseRequest(tenant="default", name=name, session_id=session_id)
                tokens[name] = (await leases(channel).AcquireLease(request, timeout=10)).token
    assert await node.ended() == Status.FAILED
    node.start()  # there is room again; nothing has to be repaired
    await node.ready()
    async with node.channel() as channel:
        everything = lease_pb2.ListLeasesRequest(tenant="default", page_size=1_000)
        listed = await leases(channel).ListLeases(everything, timeout=10)
        found = {lease.name: lease.holders[0].token for lease in listed.leases}
    assert tokens.items() <= found.items()


@pytest.mark.process
async def test_store_of_another_cluster_is_rejected(folder: Path, started: list[Process]) -> None:
    node = one(folder)
    started.append(node)
    node.start()
    await node.ready()
    node.terminate()
    assert await node.ended() == Status.STOPPED
    node.settings["cluster_id"] = "c2"
    node.start()
    assert await node.ended() == Status.STORE
    assert "c1" in node.lines()[-1] and "c2" in node.lines()[-1]


@pytest.mark.process
async def test_changed_voter_list_is_rejected_at_restart(folder: Path, started: list[Process]) -> None:
    """Rules out that stored membership contradicts the configuration; the first node waits for the second, which waits
    for the first.

    With another list two majorities could form, each without the other; and what began as two clusters never becomes
    one.
    """
    node = one(folder)
    started.append(node)
    node.start()
    await node.ready()
    node.terminate()
    assert await node.ended() == Status.STOPPED
    alone = node.settings["peers"]
    node.settings["peers"] = f"{alone},n2=127.0.0.1:1,n3=127.0.0.1:2"
    node.start()
    assert await node.ended() == Status.STORE
    assert "voters n1," in node.lines()[-1] and "n1, n2, n3" in node.lines()[-1]
    node.settings["peers"] = alone
    node.start()
    await node.ready()


@pytest.mark.process
async def test_tcp_listener_requires_tls(folder: Path, started: list[Process]) -> None:
    authority, issued = write_certificates(folder / "certs", "c1", {"n1": ["127.0.0.1"]})
    port = free_ports(1)[0]
    files = {
        "grpc_tls_cert": issued.certificate,
        "grpc_tls_key": issued.key,
        "grpc_tls_client_ca": authority.certificate,
    }
    node = one(folder, grpc_listen=f"127.0.0.1:{port}", socket="", insecure="false", **files)
    started.append(node)
    node.start()
    await node.ready()
    root = authority.certificate.read_bytes()
    pair = issued.key.read_bytes(), issued.certificate.read_bytes()
    async with grpc.aio.secure_channel(f"127.0.0.1:{port}", grpc.ssl_channel_credentials(root, *pair)) as channel:
        await hold(channel)
    for credentials in (grpc.ssl_channel_credentials(root), grpc.ssl_channel_credentials()):
        async with grpc.aio.secure_channel(f"127.0.0.1:{port}", credentials) as channel:
            with pytest.raises(grpc.aio.AioRpcError):
                await hold(channel)


# ---- the socket ------------------------------------------------------------------------------------------------------


def test_socket_in_use_is_not_replaced(folder: Path) -> None:
    path = folder / "t.sock"
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(str(path))
        server.listen()
        with pytest.raises(ListenError, match="another process is listening on"):
            UnixSocket(str(path), 0o660, "").claim()
        assert path.exists()
    # Nobody answers any more: it is stale.
    place = UnixSocket(str(path), 0o660, "")
    place.claim()
    place.close()


def test_non_socket_file_is_not_removed(folder: Path) -> None:
    path = folder / "t.sock"
    path.write_text("something else")
    with pytest.raises(ListenError, match="is not a socket"):
        UnixSocket(str(path), 0o660, "").claim()
    assert path.read_text() == "something else"


def test_socket_mode_and_group_are_set_before_rename(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = folder / "t.sock"
    group = os.getgid()
    seen: list[tuple[int, int]] = []
    rename = Path.rename

    def watched(self: Path, target: Any) -> Path:
        assert not path.exists()
        facts = self.stat()
        seen.append((stat.S_IMODE(facts.st_mode), facts.st_gid))
        return rename(self, target)

    monkeypatch.setattr(Path, "rename", watched)
    place = UnixSocket(str(path), 0o600, str(group))
    address = place.claim()
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(address.removeprefix("unix:"))
        server.listen()
        place.publish()
        assert seen == [(0o600, group)] and path.exists()
        with pytest.raises(ListenError, match="another sidecar"):
            UnixSocket(str(path), 0o600, "").claim()
        place.close()
        assert not path.exists()


AS_SOMEBODY = """
import os, socket, sys
path, uid, gid = sys.argv[1], *map(int, sys.argv[2:])
if os.geteuid() == 0:
    os.setgroups([gid]); os.setgid(uid); os.setuid(uid)
try:
    socket.socket(socket.AF_UNIX).connect(path)
except PermissionError:
    print("refused")
else:
    print("connected")
"""


@pytest.mark.process
@pytest.mark.parametrize(("uid", "gid", "came_to"), [(2_000, 3_000, "connected"), (4_000, 4_000, "refused")])
def test_socket_admits_only_its_group(folder: Path, uid: int, gid: int, came_to: str) -> None:
    """Rules out that the socket is for nobody, or for everybody.

    An agent of another user, in the group and not. Only root can be others: anybody else is the owner, and for the
    second agent the owner has no rights.
    """
    folder.chmod(0o755)
    is_root = os.geteuid() == 0
    mode = 0o660 if is_root or came_to == "connected" else 0o060
    place = UnixSocket(str(folder / "t.sock"), mode, "3000" if is_root else "")
    address = place.claim()
    with socket.socket(socket.AF_UNIX) as server:
        server.bind(address.removeprefix("unix:"))
        server.listen()
        place.publish()
        command = [sys.executable, "-c", AS_SOMEBODY, str(folder / "t.sock"), str(uid), str(gid)]
        assert subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip() == came_to
    place.close()


# ---- three processes -------------------------------------------------------------------------------------------------


def peer_counter(node: Process, name: str) -> float:
    """Return the node's counter, or 0 if the series does not exist yet."""
    _, text = node.get("metrics")
    series = f"tenure_peer_{name} " if "_total" in name else f"tenure_peer_{name}_total "
    found = [line for line in text.splitlines() if line.startswith(series)]
    return float(found[0].removeprefix(series)) if found else 0.0


@pytest.mark.process
@pytest.mark.gate
async def test_three_nodes_fail_over_until_quorum_is_lost(folder: Path, started: list[Process]) -> None:
    authority, *issued = write_certificates(folder / "certs", "c1", {name: [] for name in ("n1", "n2", "n3")})
    nodes = three(folder, insecure="false", peer_tls_ca=authority.certificate)
    for name, certificate in zip(nodes, issued, strict=True):
        nodes[name].settings |= {"peer_tls_cert": certificate.certificate, "peer_tls_key": certificate.key}
        started.append(nodes[name])
    # One alone is alive and not ready, and says so in time.
    nodes["n1"].start()
    await eventually(lambda: nodes["n1"].get("healthz")[0] == 200, 30)
    status, body = nodes["n1"].get("readyz")
    assert status == 503 and body["reason"]
    async with nodes["n1"].channel() as channel:
        # The rejection must not wait for the caller's deadline.
        call = sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=3_600)
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await asyncio.wait_for(call, 20)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
    nodes["n2"].start()
    nodes["n3"].start()
    await all_ready(list(nodes.values()))
    assert peer_counter(nodes["n1"], "connections") >= 2
    assert peer_counter(nodes["n1"], "frames_received") > 0 and peer_counter(nodes["n1"], "bytes_sent") > 0
    leader = nodes[nodes["n1"].get("readyz")[1]["leader"]]
    other = next(node for node in nodes.values() if node is not leader)
    async with other.channel() as channel:
        session_id, token = await hold(channel)
        leader.kill()
        await eventually(lambda: peer_counter(other, 'connections_dropped_total{cause="reset"}') == 1)
        await eventually(lambda: other.get("readyz")[1]["leader"] not in (leader.node, None), 20)
        renew = session_pb2.RenewSessionRequest(tenant="default", session_id=session_id)
        await sessions(channel).RenewSession(renew, timeout=10)
        leader.start()
        await leader.ready()
        # SIGTERM to the second leader: leadership goes to another before the process ends.
        second = nodes[other.get("readyz")[1]["leader"]]
        second.terminate()
        rest = next(node for node in nodes.values() if node is not second)
        await eventually(lambda: rest.get("readyz")[1]["leader"] not in (second.node, None), 10)
        if second is not other:
            renewed = await sessions(channel).RenewSession(renew, timeout=10)
            assert renewed.ttl_ms == 15_000
    assert await second.ended() == Status.STOPPED
    async with rest.channel() as channel:
        request = lease_pb2.GetLeaseRequest(tenant="default", name="job")
        (holder,) = (await leases(channel).GetLease(request, timeout=10)).lease.holders
        assert holder.token == token
    assert not [event for event in second.events() if event["event"] == "cannot transfer leadership before shutdown"]


@pytest.mark.process
async def test_duplicate_node_id_exits_with_error(folder: Path, started: list[Process]) -> None:
    nodes = three(folder)
    started += nodes.values()
    for node in nodes.values():
        node.start()
    await all_ready(list(nodes.values()))
    (folder / "second").mkdir()
    second = Process(folder / "second", "n3", {})
    second.settings |= {"peers": nodes["n3"].settings["peers"], "peer_listen": f"127.0.0.1:{free_ports(1)[0]}"}
    started.append(second)
    second.start()
    await eventually(lambda: "rejected this process" in (second.get("readyz")[1] or {}).get("reason", ""), 30)
    assert await second.ended() == Status.STORE
    (said,) = [event["error"] for event in second.events() if event["event"].startswith("the other nodes rejected")]
    assert "another process is running" in said and "node_id" in said
    for node in (nodes["n1"], nodes["n2"]):
        assert peer_counter(node, 'connections_refused_total{cause="double"}') > 0
        assert peer_counter(node, 'connections_dropped_total{cause="replaced"}') == 0
    assert nodes["n3"].get("readyz")[0] == 200


# ---- drain -----------------------------------------------------------------------------------------------------------


class Agent:
    """An agent's stream, by hand."""

    def __init__(self, channel: grpc.aio.Channel) -> None:
        self.requests: asyncio.Queue[session_pb2.ConnectRequest | None] = asyncio.Queue()
        self.responses: list[session_pb2.ConnectResponse] = []
        self._call = sessions(channel).Connect(self._outgoing())
        self._reader = asyncio.create_task(self._read())

    async def _outgoing(self) -> AsyncIterator[session_pb2.ConnectRequest]:
        while (request := await self.requests.get()) is not None:
            yield request

    async def _read(self) -> None:
        async for response in self._call:
            self.responses.append(response)

    async def open(self) -> None:
        attach = session_pb2.Attach(tenant="default", open=session_pb2.OpenSessionRequest(request_id="a"))
        await self.requests.put(session_pb2.ConnectRequest(attach=attach))
        await eventually(lambda: self.responses and self.responses[0].HasField("attached"))

    async def do(self, number: int, **body: Any) -> session_pb2.OperationResult:
        operation = session_pb2.Operation(id=number, timeout_ms=10_000, **body)
        await self.requests.put(session_pb2.ConnectRequest(operations=[operation]))
        await eventually(lambda: self._result(number) is not None)
        result = self._result(number)
        assert result is not None
        return result

    def _result(self, number: int) -> session_pb2.OperationResult | None:
        results = [result for response in self.responses for result in response.results if result.id == number]
        return results[0] if results else None

    def told_to_drain(self) -> bool:
        return any(push.HasField("draining") for response in self.responses for push in response.pushes)

    async def close(self) -> None:
        await self.requests.put(None)
        await asyncio.wait([self._reader])
        self._reader.exception()


@pytest.mark.process
async def test_drain_serves_agents_until_they_disconnect(folder: Path, started: list[Process]) -> None:
    """Rules out that the sidecar stops before its agent.

    SIGTERM to both; the agent needs a while, and its release and its goodbye still work.
    """
    node = one(folder, drain_timeout_ms=60_000)
    started.append(node)
    node.start()
    await node.ready()
    async with node.channel() as channel:
        agent = Agent(channel)
        await agent.open()
        granted = await agent.do(1, acquire_lease=lease_pb2.AcquireLeaseRequest(name="job"))
        node.terminate()
        await eventually(agent.told_to_drain)
        assert node.get("readyz")[1]["reason"] == "draining"
        with pytest.raises(grpc.aio.AioRpcError) as caught:
            await sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=10)
        assert caught.value.code() is grpc.StatusCode.UNAVAILABLE
        token = granted.acquire_lease.token
        released = await agent.do(2, release_lease=lease_pb2.ReleaseLeaseRequest(name="job", token=token))
        assert released.HasField("release_lease")
        assert node.process is not None and node.process.poll() is None
        await agent.close()
        assert await node.ended() == Status.STOPPED


@pytest.mark.process
async def test_drain_ends_on_timeout_or_second_signal(folder: Path, started: list[Process]) -> None:
    node = one(folder, drain_timeout_ms=300)
    started.append(node)
    for hurry in (False, True):
        node.settings["drain_timeout_ms"] = 600_000 if hurry else 300
        node.start()
        await node.ready()
        async with node.channel() as channel:
            agent = Agent(channel)
            await agent.open()
            node.terminate()
            await eventually(agent.told_to_drain)
            if hurry:
                assert node.process is not None
                await signal_until_exit(node.process, signal.SIGINT)
            assert await node.ended() == Status.STOPPED
            await agent.close()


# ---- in this process -------------------------------------------------------------------------------------------------


def settings(folder: Path, **changes: Any) -> Settings:
    values: dict[str, Any] = {
        "node_id": "n1",
        "cluster_id": "c1",
        "peers": {"n1": f"127.0.0.1:{free_ports(1)[0]}"},
        "data_dir": folder / "n1",
        "socket": str(folder / "t.sock"),
        "http_listen": "127.0.0.1:0",
        "bootstrap": True,
        "heartbeat_ms": 20,
        "election_min_ms": 100,
        "election_max_ms": 200,
        "shed_lag_ms": 90,
        **changes,
    }
    return Settings(**values)


@pytest.mark.parametrize("where", ["apply", "settle", "poll"])
@pytest.mark.gate
async def test_a_failure_of_the_replicated_core_ends_the_process(
    folder: Path, where: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rules out that the consensus thread is dead, but the process still responds.

    Whatever raises, the sidecar does not go on without consensus.
    """
    sidecar = Sidecar(settings(folder))
    await sidecar.start()
    try:
        await eventually(lambda: not sidecar.runtime.ready())

        def broken(*_: object) -> None:
            raise RuntimeError("injected")

        # The fault is inside the core, as the event loop's last resort has to recognise it.
        inside = types.FunctionType(broken.__code__, {**globals(), "__name__": "sidecar.core.broken"})
        monkeypatch.setattr(sidecar.runtime.proposer, where, inside)
        running = asyncio.ensure_future(sidecar.run())
        async with grpc.aio.insecure_channel(f"unix:{folder / 't.sock'}") as channel:
            with contextlib.suppress(grpc.aio.AioRpcError):
                await sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=1)
        assert await asyncio.wait_for(running, 10) is Status.FAILED
    finally:
        await sidecar.stop()


async def test_a_defect_of_the_scheduler_ends_the_process(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed look is repeated. When it cannot be repeated, nothing would be due on this leader any more."""
    sidecar = Sidecar(settings(folder))
    await sidecar.start()
    try:
        await eventually(lambda: not sidecar.runtime.ready())

        def broken(*_: object) -> None:
            raise RuntimeError("injected")

        monkeypatch.setattr(sidecar.runtime.scheduler, "poll", broken)
        monkeypatch.setattr(sidecar._assembly._duties[0], "_schedule", broken)
        assert await asyncio.wait_for(sidecar.run(), 10) is Status.FAILED
    finally:
        await sidecar.stop()


async def test_a_snapshot_that_cannot_be_encoded_ends_the_process(
    folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Rules out that the consensus thread is dead, but the process still responds.

    Else the log would grow until the disk is full.
    """
    sidecar = Sidecar(settings(folder))
    await sidecar.start()
    try:
        await eventually(lambda: not sidecar.runtime.ready())
        take_snapshot = sidecar.runtime.node.take_snapshot
        # A picture of the state that has no ``encode``, which is called on another thread.
        monkeypatch.setattr(sidecar.runtime.proposer, "capture", object)
        # The snapshot after the raise of the feature level may cover the whole log, so add an entry.
        sidecar.runtime.proposer.submit(Tick(), lambda _: take_snapshot(lambda *_: None), timeout_ms=10_000)
        assert await asyncio.wait_for(sidecar.run(), 10) is Status.FAILED
    finally:
        await sidecar.stop()


async def test_follower_applies_pending_entries_before_stopping(folder, monkeypatch):
    """Otherwise it misses a run that has just begun, and takes away the majority that the run's report needs."""
    monkeypatch.setattr("sidecar.server.process.STOPPED_TOGETHER_S", 1e6)
    peers = {name: f"127.0.0.1:{port}" for name, port in zip(("n1", "n2"), free_ports(2), strict=True)}
    calm = {"peers": peers, "insecure": True, "election_min_ms": 2_000, "election_max_ms": 4_000}
    async with contextlib.AsyncExitStack() as stack:
        pair = [
            Sidecar(settings(folder, node_id=name, data_dir=folder / name, socket=f"{folder / name}.sock", **calm))
            for name in peers
        ]
        for sidecar in pair:
            stack.push_async_callback(sidecar.stop)
            await sidecar.start()
        await eventually(lambda: not any(sidecar.runtime.ready() for sidecar in pair), 30)
        follower, leader = sorted(pair, key=lambda sidecar: sidecar.runtime.node.is_leader())
        running = asyncio.ensure_future(follower.run())
        with monkeypatch.context() as slow:
            slow.setattr(follower.runtime.node._raft, "apply_committed", lambda: None)
            await leader.runtime.proposer.propose(Tick(), timeout_ms=10_000)
            follower.signal("SIGTERM")
            await eventually(lambda: follower.runtime.draining)
            await leader.runtime.proposer.propose(Tick(), timeout_ms=10_000)
            assert not running.done()
        assert await asyncio.wait_for(running, 10) is Status.STOPPED


@pytest.mark.parametrize(
    ("bound", "told"), [(0, LEVEL), (OLDEST_SERVED, OLDEST_SERVED), (LEVEL, LEVEL), (LEVEL + 1, LEVEL)]
)
def test_node_advertises_at_most_its_configured_level(folder: Path, bound: int, told: int) -> None:
    assert node_settings(settings(folder, feature_level_max=bound)).level == told


async def test_readiness_problems_do_not_clear_each_other(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = 1 << 29
    monkeypatch.setattr(
        "sidecar.server.process.disk_space", lambda _, reserve: DiskSpace(free_bytes, 1 << 30, free_bytes < reserve)
    )
    sidecar = Sidecar(settings(folder))
    await sidecar.start()
    try:
        await eventually(lambda: not sidecar.runtime.ready())
        sidecar.fail(RuntimeError("injected"))
        for size_bytes in (1_000, 1 << 29):  # the disk is full, and has room again
            free_bytes = size_bytes
            sidecar._sampler.check_disk()
            assert "the node failed" in sidecar.runtime.ready()
    finally:
        await sidecar.stop()


@pytest.mark.gate
async def test_nearly_full_disk_is_unready_but_serves_agents(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    free_bytes = 1_000
    monkeypatch.setattr(
        "sidecar.server.process.disk_space", lambda _, reserve: DiskSpace(free_bytes, 1 << 30, free_bytes < reserve)
    )
    sidecar = Sidecar(settings(folder))
    await sidecar.start()
    try:
        await eventually(lambda: "bytes left" in sidecar.runtime.ready())
        async with grpc.aio.insecure_channel(f"unix:{folder / 't.sock'}") as channel:
            await hold(channel)
            free_bytes = 1 << 29
            await eventually(lambda: not sidecar.runtime.ready())
    finally:
        await sidecar.stop()


async def test_disk_warning_leaves_space_for_a_large_snapshot(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sidecar = Sidecar(settings(folder))
    await sidecar.start()

    def warns(free_mib: int, files_mib: int) -> bool:
        with monkeypatch.context() as patch:
            patch.setattr(sidecar._assembly.store._state, "snapshot", SnapshotMeta(2, 1, 0, "", 800 << 20, ""))
            patch.setattr("sidecar.server.process.disk_space", lambda *_: DiskSpace(free_mib << 20, 1 << 32, False))
            patch.setattr("sidecar.server.sampler.stored_bytes", lambda _: files_mib << 20)
            sidecar._sampler.check_disk()
            sidecar._sampler.refresh()
        is_shown = any("space for snapshots" in each for each in sidecar.runtime.vitals_now().warnings)
        read = sidecar.runtime.metrics.registry.get_sample_value
        assert (read("tenure_disk_free_bytes") < read("tenure_disk_needed_bytes")) == is_shown
        return is_shown

    try:
        # The node needs 800 MiB for the state, 100 for its growth, and 64 in reserve.
        assert warns(free_mib=963, files_mib=800)
        assert not warns(free_mib=964, files_mib=800)
        assert not warns(free_mib=464, files_mib=1_300)  # The next snapshot is being written.
    finally:
        await sidecar.stop()


async def test_diverged_state_shows_in_readiness_and_metrics(folder: Path) -> None:
    sidecar = Sidecar(settings(folder))
    await sidecar.start()

    async def metric() -> bool:
        return b"tenure_state_differs 1.0" in await sidecar.metrics.render_async()

    try:
        await eventually(lambda: not sidecar.runtime.ready())
        assert not await metric()
        assert sidecar._node.status().versions == {"n1": VoterVersion(LEVEL, VERSION)}
        sidecar._node._digests.differs = "the state of this node differs"
        assert sidecar.runtime.ready() == "the state of this node differs" and await metric()
    finally:
        await sidecar.stop()


async def test_renewed_certificates_are_used_without_a_restart(folder: Path) -> None:
    authorities = [write_certificates(folder / name, "c1", {"n1": ["127.0.0.1"]}) for name in ("old", "new")]
    shown = {"grpc_tls_cert": folder / "cert", "grpc_tls_key": folder / "key", "grpc_tls_client_ca": folder / "ca"}

    def put(which: int, *names: str) -> None:
        authority, issued = authorities[which]
        sources = {"cert": issued.certificate, "key": issued.key, "ca": authority.certificate}
        for name in names:
            (folder / name).write_bytes(sources[name].read_bytes())

    async def works(which: int) -> bool:
        authority, issued = authorities[which]
        files = (authority.certificate, issued.key, issued.certificate)
        credentials = grpc.ssl_channel_credentials(*(file.read_bytes() for file in files))
        options = [("grpc.use_local_subchannel_pool", 1)]
        async with grpc.aio.secure_channel(f"127.0.0.1:{sidecar.grpc_port}", credentials, options) as channel:
            try:
                await sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=10)
            except grpc.aio.AioRpcError as error:
                assert error.code() is grpc.StatusCode.UNAVAILABLE
                return False
        return True

    put(0, "cert", "key", "ca")
    sidecar = Sidecar(settings(folder, grpc_listen="127.0.0.1:0", **shown))
    await sidecar.start()
    try:
        await eventually(lambda: not sidecar.runtime.ready())
        assert await works(0) and not await works(1)
        put(1, "key")  # the certificate does not belong to it: only half of them has been written
        sidecar._sampler.check_certificates()
        assert await works(0) and not await works(1)
        put(1, "cert", "ca")
        sidecar._sampler.check_certificates()
        assert await works(1) and not await works(0)
    finally:
        await sidecar.stop()


# ---- what is measured of jobs ----------------------------------------------------------------------------------------


@pytest.mark.process
async def test_job_outcomes_appear_in_metrics(folder: Path, started: list[Process]) -> None:
    """That nothing runs can be seen, and why."""
    node = one(folder)
    started.append(node)
    node.start()
    await node.ready()
    async with node.channel() as channel:
        spec = job_pb2.JobSpec(owner="me", runbook_url="https://runbooks.test/x")
        spec.schedule.manual.SetInParent()
        spec.retry.attempts_max = 1
        definition = job_pb2.JobDefinition(tenant="default", name="report", spec=spec)
        await jobs(channel).ApplyJobs(job_pb2.ApplyJobsRequest(jobs=[definition], actor="me"), timeout=10)
        session = await sessions(channel).OpenSession(session_pb2.OpenSessionRequest(tenant="default"), timeout=10)
        mine = {"tenant": "default", "session_id": session.session.session_id}
        trigger = job_pb2.TriggerJobRequest(tenant="default", name="report", actor="me", reason="test")
        for ending in ("complete", "fail", "interrupt"):
            await jobs(channel).TriggerJob(trigger, timeout=10)
            claim = job_pb2.ClaimRunRequest(**mine, jobs=["report"], wait_ms=5_000)
            run = (await jobs(channel).ClaimRun(claim, timeout=10)).run
            own = {**mine, "run_id": run.run_id, "token": run.token}
            await end(jobs(channel), ending, own)
        await jobs(channel).TriggerJob(trigger, timeout=10)
        await jobs(channel).TriggerJob(trigger, timeout=10)  # skipped: the one before waits
        dedup = dedup_pb2_grpc.DedupServiceStub(channel)
        await dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**mine, key="k"), timeout=10)
        late = dedup_pb2.CompleteRecordRequest(**mine, key="k", attempt=1, lost_session_id=mine["session_id"])
        await dedup.CompleteRecord(late, timeout=10)
    text = node.get("metrics")[1]
    for line in (
        'tenure_occurrences_ended_total{outcome="succeeded",reason=""} 1.0',
        'tenure_occurrences_ended_total{outcome="failed",reason="attempts_used_up"} 1.0',
        'tenure_occurrences_ended_total{outcome="cancelled",reason="operator"} 1.0',
        'tenure_occurrences_ended_total{outcome="skipped",reason="overlap"} 1.0',
        'tenure_runs_ended_total{cause="interrupted"} 1.0',
        'tenure_late_outcomes_total{outcome="completed"} 1.0',
        "tenure_run_start_lateness_seconds_count 3.0",
        "tenure_interrupt_acknowledged_seconds_count 1.0",
        "tenure_jobs 1.0",
        "tenure_occurrences_pending 1.0",
        "tenure_scheduler_running 1.0",
        "tenure_schedule_lag_seconds 0.0",
        "tenure_tzdata_mismatch 0.0",
    ):
        assert line in text, line


async def end(stub: job_pb2_grpc.JobServiceAsyncStub, ending: str, own: dict[str, Any]) -> None:
    if ending == "complete":
        await stub.CompleteRun(job_pb2.CompleteRunRequest(**own), timeout=10)
    elif ending == "fail":
        await stub.FailRun(job_pb2.FailRunRequest(**own, error="no", retryable=True), timeout=10)
    else:
        by = {"tenant": "default", "run_id": own["run_id"], "actor": "me", "reason": "test"}
        await stub.InterruptRun(job_pb2.InterruptRunRequest(**by), timeout=10)
        await stub.AcknowledgeInterrupt(job_pb2.AcknowledgeInterruptRequest(**own), timeout=10)


def test_files_beside_the_socket_are_not_replaced(tmp_path: Path) -> None:
    files = [tmp_path / "state.new", tmp_path / "state.lock"]
    for file in files:
        file.write_text("other")
    with pytest.raises(ListenError, match=r"state\.new exists and is not a socket"):
        UnixSocket(str(tmp_path / "state"), 0o660, "").claim()
    assert [file.read_text() for file in files] == ["other", "other"]
