"""Start sidecar processes for tests. No other test file runs ``tenure serve``.

* ``running`` and ``running_sync`` provide a single node for the duration of a ``with`` block.
* ``one`` and ``three`` return nodes that the test configures, starts and kills itself.
* ``start_tls_voter``, ``start_relay`` and ``running_relay`` start the nodes of ``tenure dev``, which use mutual TLS.
"""

from __future__ import annotations

import asyncio
import json
import socket
import subprocess
import sys
import tempfile
import urllib.error
import urllib.request
from collections.abc import AsyncIterator, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from signal import Signals
from typing import Any

import grpc
import tenure
from tenure.v1 import lease_pb2_grpc, session_pb2_grpc

from scripts.relays import RelayProcess
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment, tie_to_parent
from sidecar.dev.sidecars import SERVE, Sidecar
from sidecar.dev.state_dir import StateDir
from tests.support.waiting import eventually, wait_until

ROOT = Path(__file__).resolve().parents[2]
START_S = 90.0  # The start timeout allows for a busy machine.
TEST_TIMING = {"heartbeat_ms": 60, "election_min_ms": 500, "election_max_ms": 900, "drain_timeout_ms": 10_000}
DEFAULT_TIMING = dict.fromkeys(TEST_TIMING)  # Pass these settings to use the product's defaults instead.


class Process:
    """One ``tenure serve`` process, which keeps its data, socket and log in ``folder`` across restarts.

    ``settings`` become environment variables at each start. A setting of None keeps the product's default. The process
    is not bound to an event loop, so synchronous tests and module-scoped fixtures can use it.
    """

    def __init__(self, folder: Path, node: str, peers: dict[str, int], **settings: object) -> None:
        self.folder = folder
        self.node = node
        self.http_port = free_ports(1)[0]
        self.socket = folder / f"{node}.sock"
        self.log = folder / f"{node}.log"
        self.settings: dict[str, object] = {
            "node_id": node,
            "cluster_id": "c1",
            "peers": ",".join(f"{peer}=127.0.0.1:{port}" for peer, port in peers.items()),
            "data_dir": folder / node,
            "socket": self.socket,
            "http_listen": f"127.0.0.1:{self.http_port}",
            "page_listen": "",
            "bootstrap": "true",
            "insecure": "true",
            # Only a node with certificates listens before it bootstraps. Released versions reject this setting.
            **({"bootstrap_listen_ms": 0} if settings.get("peer_tls_cert") else {}),
            **TEST_TIMING,
            **settings,
        }
        self.process: subprocess.Popen[bytes] | None = None
        self._command: Sequence[str] = SERVE

    def use_mutant(self, name: str) -> None:
        """Run one of the simulator's mutants from the next start on."""
        program = (
            "import runpy\nfrom chaos.sim.mutants import apply_mutant\n"
            f"with apply_mutant({name!r}): runpy.run_module('sidecar', run_name='__main__')"
        )
        self._command = (sys.executable, "-c", program, "serve")

    def use_prelude(self, code: str) -> None:
        """Run Python code in the process before the sidecar, from the next start on."""
        program = f"{code}\nimport runpy\nrunpy.run_module('sidecar', run_name='__main__')"
        self._command = (sys.executable, "-c", program, "serve")

    @property
    def address(self) -> str:
        return f"unix:{self.socket}"

    def start(self, python: str = "", environment: Mapping[str, str] | None = None, **ids: Any) -> None:
        """Start the process. The arguments serve to run it as another user: ``ids`` are those of Popen."""
        own = {f"TENURE_{name.upper()}": str(value) for name, value in self.settings.items() if value is not None}
        with self.log.open("ab") as log:
            # Tests suspend sidecars, and the kernel sends SIGHUP to a process group that becomes orphaned while one of
            # its members is suspended. In a session of its own, no other test's processes share the sidecar's group.
            self.process = subprocess.Popen(
                [python if python and word == sys.executable else word for word in tie_to_parent(self._command)],
                env={**(environment or base_environment()), **own},
                stdout=log,
                stderr=log,
                cwd=ROOT,
                start_new_session=True,
                **ids,
            )

    async def listening(self) -> None:
        """Wait until the socket accepts connections. The node may not have a leader yet."""
        await eventually(self._accepts_connections, START_S, f"{self.node} listens on {self.socket}")

    async def ready(self) -> None:
        """Wait until ``/readyz`` reports that the node is ready."""
        await eventually(lambda: self.get("readyz")[0] == 200, START_S, f"{self.node} ready: {self.lines()[-5:]}")

    async def ended(self, timeout_s: float = START_S) -> int:
        """Wait until the process has exited, and return its exit status."""
        assert self.process is not None
        await eventually(lambda: self.process is not None and self.process.poll() is not None, timeout_s)
        return int(self.process.returncode)

    def signal(self, number: Signals) -> None:
        assert self.process is not None
        self.process.send_signal(number)

    def terminate(self) -> None:
        self.signal(Signals.SIGTERM)

    def kill(self) -> None:
        """Send SIGKILL and wait for the exit. Do nothing if the process is not running."""
        if self.process is not None and self.process.poll() is None:
            self.process.kill()
            self.process.wait()

    def get(self, path: str) -> tuple[int, Any]:
        """Return the HTTP status and body of ``path``. The status is 0 if the node does not respond."""
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{self.http_port}/{path}", timeout=2) as response:
                status = response.status
                body = response.read()
        except urllib.error.HTTPError as error:
            status = error.code
            body = error.read()
        except OSError:
            return 0, None
        return status, json.loads(body) if path.endswith("z") else body.decode()

    def lines(self) -> list[str]:
        """Return the lines of the log, except for a last line that is still incomplete."""
        return self.log.read_text().split("\n")[:-1] if self.log.exists() else []

    def events(self) -> list[dict[str, Any]]:
        """Return the lines of the log, parsed as JSON."""
        return [json.loads(line) for line in self.lines()]

    def channel(self) -> grpc.aio.Channel:
        return grpc.aio.insecure_channel(self.address)

    def _assert_running(self) -> None:
        assert self.process is not None and self.process.poll() is None, self.lines()[-20:]

    def _accepts_connections(self) -> bool:
        self._assert_running()
        with socket.socket(socket.AF_UNIX) as probe:
            return probe.connect_ex(str(self.socket)) == 0

    def _opens_sessions(self) -> bool:
        self._assert_running()
        try:
            tenure.connect_sync(self.address, connect_timeout=1.0).close()
        except tenure.TenureError:
            return False
        return True


def one(folder: Path, **settings: object) -> Process:
    """Return the only node of a new cluster, without starting it."""
    return Process(folder, "n1", {"n1": free_ports(1)[0]}, **settings)


def three(folder: Path, **settings: object) -> dict[str, Process]:
    """Return the three nodes of a new cluster by id, without starting them."""
    names = ("n1", "n2", "n3")
    peers = dict(zip(names, free_ports(3), strict=True))
    return {name: Process(folder, name, peers, **settings) for name in names}


async def all_ready(processes: list[Process]) -> None:
    await asyncio.gather(*(process.ready() for process in processes))


@asynccontextmanager
async def running(folder: Path) -> AsyncIterator[Process]:
    """Run a single node with default timing, and yield it as soon as it listens."""
    node = one(folder, **DEFAULT_TIMING)
    node.start()
    try:
        await node.listening()
        yield node
    finally:
        if node.process is not None and node.process.poll() is not None:
            # pytest shows this if the test fails. The log is deleted with its directory.
            print(f"the sidecar exited with status {node.process.returncode}:", *node.lines()[-20:], sep="\n")
        node.kill()


@contextmanager
def running_sync(**settings: object) -> Iterator[Process]:
    """Run a single node with default timing in a temporary directory, and yield it once it can open sessions."""
    with tempfile.TemporaryDirectory(prefix="tn-") as folder:
        node = one(Path(folder), **DEFAULT_TIMING, **settings)
        node.start()
        try:
            wait_until(node._opens_sessions, START_S, "the sidecar opens sessions")
            yield node
        finally:
            node.kill()


async def start_tls_voter(
    node: str,
    cluster_id: str,
    peers: Mapping[str, str],
    folder: StateDir,
    environment: Mapping[str, str],
    launcher: Sequence[str] = (),
) -> Sidecar:
    """Start a voter whose certificates are in ``folder``. The caller waits for readiness, and kills the voter.

    ``launcher`` is a command to run instead of ``tenure``.
    """
    command = (*launcher, "serve") if launcher else SERVE
    voter = Sidecar(node, cluster_id, peers, folder, lambda _: None, environment, command)
    await voter.start()
    return voter


async def start_relay(name: str, folder: StateDir, environment: Mapping[str, str]) -> RelayProcess:
    """Start a relay. The caller waits for readiness, and kills the relay."""
    relay = RelayProcess(name, folder, environment)
    await relay.start()
    return relay


@asynccontextmanager
async def running_relay(name: str, folder: StateDir, environment: Mapping[str, str]) -> AsyncIterator[RelayProcess]:
    """Run a relay, and yield it without waiting for a voter. Fail afterwards if the relay logged a traceback."""
    relay = await start_relay(name, folder, environment)
    try:
        yield relay
    finally:
        await relay.kill()
    assert "Traceback" not in relay.log_tail(1_000), relay.log_tail(1_000)


def sessions(channel: grpc.aio.Channel) -> session_pb2_grpc.SessionServiceAsyncStub:
    return session_pb2_grpc.SessionServiceStub(channel)


def leases(channel: grpc.aio.Channel) -> lease_pb2_grpc.LeaseServiceAsyncStub:
    return lease_pb2_grpc.LeaseServiceStub(channel)


@contextmanager
def launched(launcher: Sequence[str], flags: Sequence[str], log: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a sidecar with only these flags. ``launcher`` runs ``tenure`` in namespaces, where defaults are safe."""
    with log.open("wb") as file:
        process = subprocess.Popen(tie_to_parent([*launcher, "serve", *flags]), stdout=file, stderr=file)
    try:
        yield process
    finally:
        process.kill()
        process.wait()
