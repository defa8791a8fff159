"""A cluster of real sidecar processes, with real disks and sockets, that can be killed, paused and restarted.

.. code-block:: python

    async with Cluster(Path(".tenure/chaos"), writer, size=3, network="proxies") as cluster:
        await cluster.until_ready()
        cluster.address("n1")            # unix:..., for the agents of n1
        await cluster.kill("n1")         # kill -9; the node stays down
        await cluster.start("n1")

Rules:
1. All files are in one directory, which only one runner can use at a time. The sidecars die with the runner, even if it
   is killed. The next run in that directory removes any leftover files.
2. A node that was stopped on purpose stays down until ``start`` is called. A node that exits by itself is restarted
   after ``RESTART_DELAY_S``, as an orchestrator would do.
3. Each lifetime of a node's process is recorded as a line in the history.
"""

from __future__ import annotations

import asyncio
import datetime
import os
import shutil
import signal
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path

import msgspec

from chaos.history import Process as Lifetime
from chaos.history import Writer
from chaos.live.launcher import EQUIPMENT, TAMPERED, AgentLinks, OwnDisks
from chaos.live.mutants import MUTANT_VARIABLE
from chaos.live.network import NETWORKS, Network
from sidecar.config.settings import variable
from sidecar.core.kernel.levels import OLDEST_SERVED
from sidecar.dev.errors import DevError
from sidecar.dev.processes import Process, last_error
from sidecar.dev.sidecars import SERVE, Sidecar
from sidecar.dev.state_dir import StateDir
from sidecar.tls.issue import LOCAL_HOSTS, write_certificates, write_development_certificates

CLUSTER_ID = "chaos"
STOP_S = 5.0
DAY_S = 86_400
RESTART_DELAY_S = 2.0


class Cluster:
    """A group of sidecar processes and the network between them."""

    def __init__(
        self,
        root: Path,
        writer: Writer,
        *,
        size: int = 3,
        network: str = "proxies",
        settings: Mapping[str, str | int | bool] | None = None,
        equipment: Iterable[str] = (),
        variables: Callable[[str], Mapping[str, str]] = lambda _: {},
    ) -> None:
        """Configure the cluster without starting it.

        * ``root`` is a directory that the cluster creates and later removes.
        * ``network`` is a key of ``NETWORKS``.
        * ``settings`` apply to every sidecar and use the names of the configuration file.
        * ``equipment`` lists the optional node features that the planned faults need, such as an adjustable clock. The
          values are keys of ``EQUIPMENT``.
        * ``variables`` returns further environment variables for a node, for example to select a release.
        """
        self.nodes = tuple(f"n{number}" for number in range(1, size + 1))
        self.folder = StateDir(root)
        self.network: Network = NETWORKS[network](self.nodes)
        self.equipment = {
            name: EQUIPMENT[name](self.folder, self.nodes) for name in EQUIPMENT if name in set(equipment)
        }
        self.processes: dict[str, Sidecar] = {}
        self._settings = {variable(name): str(value).lower() for name, value in (settings or {}).items()}
        self._variables = variables
        # One lock per node, because one fault may start a node while another fault stops it.
        self._changing = {node: asyncio.Lock() for node in self.nodes}
        self.replacing = asyncio.Lock()  # held by a `replace` fault while the members that it removed are missing
        self._writer = writer
        self._lifetimes: dict[str, Lifetime] = {}
        self._restarts: set[asyncio.Task[None]] = set()
        self._stopping = False

    async def __aenter__(self) -> Cluster:
        """Start the network and all nodes, without waiting until they are ready.

        Raise ``DevError`` if the directory is in use.
        """
        self.folder.open(keep=False)
        try:
            write_development_certificates(self.folder.certificates, self.nodes, CLUSTER_ID)
            await self.network.start()
            for each in self.equipment.values():
                await each.open()
            for name in self.nodes:
                self.processes[name] = self._sidecar(name)
                await self.start(name)
        except BaseException:
            await self.stop()
            raise
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.stop()

    async def stop(self) -> None:
        """Stop all processes and remove all files. This also works after a partial start."""
        self._stopping = True
        for restart in self._restarts:
            restart.cancel()
        try:
            await asyncio.gather(*(self.terminate(name) for name in self.processes))
        finally:
            await asyncio.gather(self.network.stop(), *(each.close() for each in self.equipment.values()))
            self.folder.close(keep=False)

    async def until_ready(self, timeout_s: float = 60.0) -> None:
        """Wait until every running node is ready, at a level that clients accept. An old release is ready earlier.

        Raise ``TimeoutError`` after ``timeout_s``, or ``DevError`` if a node exits first.
        """
        try:
            async with asyncio.timeout(timeout_s), asyncio.TaskGroup() as waiting:
                for name in self.running():
                    waiting.create_task(self.processes[name].until_ready(OLDEST_SERVED))
        except ExceptionGroup as failures:
            raise failures.exceptions[0] from None

    def running(self) -> list[str]:
        """Return the nodes whose process is alive, including paused nodes."""
        return [name for name, process in self.processes.items() if process.running]

    def address(self, node: str) -> str:
        return self.processes[node].address

    def address_for_agents(self, node: str) -> str:
        links = self.equipment.get("agent links")
        return links.address(node) if isinstance(links, AgentLinks) else self.address(node)

    def pid(self, node: str) -> int:
        """Return the node's process id, or 0 if the node is not running."""
        process = self.processes[node]
        return process.pid if process.running else 0

    # ---- node operations -------------------------------------------------------------------------------------------

    async def start(self, node: str) -> None:
        """Start the node with the data that is on its disk. Do nothing if the node is already running."""
        async with self._changing[node]:
            if not self.processes[node].running:
                lifetime = Lifetime(name=node, kind="node", from_us=self._writer.now_us())
                await self.processes[node].start()
                self._lifetimes[node] = lifetime
                self._writer.write(lifetime)

    async def kill(self, node: str) -> None:
        """Send SIGKILL to the node and wait for it to exit."""
        async with self._changing[node]:
            await self.processes[node].kill()

    async def terminate(self, node: str) -> None:
        """Stop the node as an orchestrator does: send SIGTERM, then SIGKILL after a timeout."""
        async with self._changing[node]:
            self.resume(node)
            await self.processes[node].stop(STOP_S)

    def pause(self, node: str) -> None:
        """Send SIGSTOP to the node. Its connections stay open, but it does not respond."""
        self.processes[node].signal(signal.SIGSTOP)

    def resume(self, node: str) -> None:
        self.processes[node].signal(signal.SIGCONT)

    def wipe(self, node: str) -> None:
        """Delete all data of a node. The node must be down."""
        assert not self.processes[node].running, f"{node} is still running"
        _empty(self._disk(node))

    async def copy_disk(self, node: str) -> None:
        """Save a copy of a node's data. The node must be down."""
        await asyncio.to_thread(_replace, self._disk(node), self.folder.root / f"{node}.copy")

    async def restore_disk(self, node: str) -> None:
        copy = self.folder.root / f"{node}.copy"
        if not copy.exists():
            raise DevError(f"there is no copy of the disk of {node}: add an earlier copy-disk fault for {node}")
        await asyncio.to_thread(_replace, copy, self._disk(node))

    def _disk(self, node: str) -> Path:
        own = self.equipment.get("own disks")
        return own.data(node) if isinstance(own, OwnDisks) else self.processes[node].data

    def issue_certificates(self, lifetime_s: int = DAY_S) -> None:
        """Issue new certificates for all nodes, which expire after ``lifetime_s``."""
        folder = self.folder.certificates
        now = datetime.datetime.now(datetime.UTC)
        for node in self.nodes:
            (folder / f"{node}.pem").unlink()
            (folder / f"{node}.key").unlink()
        begun = now - datetime.timedelta(seconds=DAY_S - lifetime_s)
        write_certificates(folder, CLUSTER_ID, dict.fromkeys(self.nodes, LOCAL_HOSTS), days=1, now=begun)

    async def upgrade(self, node: str) -> None:
        """Restart a node on the current version and wait until it is ready, as one step of a rolling upgrade."""
        await self.equipment["old versions"].set(node, 0)
        await self.terminate(node)
        self.processes[node] = self._sidecar(node)
        await self.start(node)
        await self.processes[node].until_ready()

    def _sidecar(self, name: str) -> Sidecar:
        command: Sequence[str] = TAMPERED if MUTANT_VARIABLE in os.environ else SERVE
        variables = {**self._settings, **self._variables(name)}
        peers = self.network.peers(name)
        for each in self.equipment.values():
            command = each.command(command)
            variables |= each.variables(name)
            peers = {peer: at if peer == name else each.peer_address(at) for peer, at in peers.items()}
        command = [*self.network.inside(name), *command]
        return Sidecar(name, CLUSTER_ID, peers, self.folder, self._on_exit, variables, command)

    def _on_exit(self, process: Process) -> None:
        if process.killed:
            how = "killed" if process.exit_status == -signal.SIGKILL else "stopped"
        else:
            how = f"status {process.exit_status}: {last_error(process.log_tail(100))}"
            if not self._stopping:
                restart = asyncio.create_task(self._restart_later(process))
                self._restarts.add(restart)
                restart.add_done_callback(self._restarts.discard)
        lifetime = self._lifetimes[process.name]
        self._writer.write(msgspec.structs.replace(lifetime, until_us=self._writer.now_us(), how=how))

    async def _restart_later(self, process: Process) -> None:
        await asyncio.sleep(RESTART_DELAY_S)
        # If a fault took the node down during the delay, the node must stay down until that fault ends.
        if not process.killed:
            await self.start(process.name)


def _empty(folder: Path) -> None:
    for path in folder.iterdir() if folder.exists() else ():
        shutil.rmtree(path) if path.is_dir() else path.unlink()


def _replace(source: Path, target: Path) -> None:
    """Replace the contents of ``target`` with those of ``source``. Keep the directory: it may be a mount point."""
    _empty(target)
    shutil.copytree(source, target, dirs_exist_ok=True, ignore=shutil.ignore_patterns("lost+found"))
