"""Equipment: optional ways to start a node, so that faults can manipulate its clock, disk, DNS or agent connections.

Each kind of equipment is controlled by one integer per node. The value 0 means normal operation.
"""

from __future__ import annotations

import asyncio
import fcntl
import os
import struct
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from chaos.live import namespaces, tampered
from chaos.live.namespaces import Namespace
from scripts import releases
from sidecar.dev.links import Link, LinkConditions
from sidecar.dev.ports import free_ports
from sidecar.dev.sidecars import SERVE
from sidecar.dev.state_dir import StateDir

DISK_BYTES = 512 << 20
# The FS_IOC_SHUTDOWN ioctl of ext4 and xfs, and its flag that stops all writes, including those to the journal.
SHUT_DOWN = 0x8004587D
NO_LOG_FLUSH = struct.pack("I", 2)
TAMPERED = (sys.executable, "-m", tampered.__name__, "serve")
AGENTS = "agents"
# Ways to disconnect agents from their sidecar: block traffic from the agents, block traffic to them, block both, or
# drop the connections. When a connection is dropped, the sidecar notices immediately and the agent never does.
BLOCK_FROM_AGENTS = 1
BLOCK_TO_AGENTS = 2
BLOCK_BOTH = 3
DROP_CONNECTIONS = 4
FILLER = "filler"
FILLER_STEPS_BYTES = (16 << 20, 4_096)


class Equipment:
    """Base class for an optional node feature that faults need, such as an adjustable clock.

    One instance serves all nodes of a cluster. The default methods change nothing.
    """

    def __init__(self, folder: StateDir, nodes: Sequence[str]) -> None:
        self._folder = folder
        self._nodes = nodes

    @staticmethod
    def missing() -> str:
        """Explain why this machine cannot provide the equipment, and what it needs. Return "" if it can."""
        return ""

    async def open(self) -> None:
        pass

    async def close(self) -> None:
        pass

    def command(self, command: Sequence[str]) -> Sequence[str]:
        """Return the command that starts a node with this equipment, by wrapping or replacing ``command``."""
        return command

    def variables(self, node: str) -> Mapping[str, str]:
        return {}

    def peer_address(self, address: str) -> str:
        """Return how a node's settings name the peer at ``address``."""
        return address

    async def set(self, node: str, amount: int) -> None:
        """Set the control value for one node. The value 0 restores normal operation."""


class _Tampering(Equipment):
    """Equipment whose control value is in a file that the running sidecar reads. See tampered.py."""

    VARIABLE: str  # the environment variable that holds the path of the file

    async def open(self) -> None:
        for node in self._nodes:
            await self.set(node, 0)

    async def close(self) -> None:
        for node in self._nodes:
            self._file(node).unlink(missing_ok=True)

    def command(self, command: Sequence[str]) -> Sequence[str]:
        return TAMPERED

    def variables(self, node: str) -> Mapping[str, str]:
        return {self.VARIABLE: str(self._file(node))}

    async def set(self, node: str, amount: int) -> None:
        descriptor = os.open(self._file(node), os.O_WRONLY | os.O_CREAT, 0o600)
        # Overwrite the file in place, because the node has memory-mapped it.
        os.pwrite(descriptor, tampered.NUMBER.pack(amount), 0)
        os.close(descriptor)

    def _file(self, node: str) -> Path:
        return self._folder.root / f"{node}.{self.VARIABLE.lower()}"


class Clocks(_Tampering):
    """Offsets a node's wall clock by the control value, in milliseconds. The monotonic clock is not affected."""

    VARIABLE = tampered.CLOCK_OFFSET


class SlowDisks(_Tampering):
    """Delays each disk sync of a node by the control value, in milliseconds."""

    VARIABLE = tampered.SYNC_DELAY


class NameServers(_Tampering):
    """Gives peers host names, and delays lookups by the control value in milliseconds. If it is negative, they fail."""

    VARIABLE = tampered.LOOKUP_DELAY

    def peer_address(self, address: str) -> str:
        return address.replace(":", f"{tampered.DOMAIN}:")


class ShortWrites(_Tampering):
    """Causes short writes: each call writes only half of its data, and returns the number of bytes written."""

    VARIABLE = tampered.SHORT_WRITES


class Renewals(Equipment):
    """Makes sidecars check their certificate files every second instead of every minute."""

    def command(self, command: Sequence[str]) -> Sequence[str]:
        return TAMPERED

    def variables(self, node: str) -> Mapping[str, str]:
        return {tampered.RENEWALS: "10"}


class OwnDisks(Equipment):
    """Gives each node its own file system, which can be filled up or lose power.

    The control value is the percentage of the free space to fill. Each file system is an image file, mounted in a
    namespace that only the nodes use.
    """

    def __init__(self, folder: StateDir, nodes: Sequence[str]) -> None:
        super().__init__(folder, nodes)
        self._space = Namespace("mount")

    @staticmethod
    def missing() -> str:
        return namespaces.missing("mkfs.ext4", "mount", attempt="losetup --find")

    async def open(self) -> None:
        await self._space.open()
        for node in self._nodes:
            image = self._folder.root / f"{node}.image"
            data = self._folder.data(node)
            with image.open("wb") as file:
                file.truncate(DISK_BYTES)
            data.mkdir()
            await self._space.run("mkfs.ext4", "-q", "-m", "0", str(image))
            await self._space.run("mount", "-o", "loop", str(image), str(data))

    async def close(self) -> None:
        await self._space.close()

    def lose_power(self, node: str) -> None:
        """Simulate a power loss: discard unsynced data, and fail all disk access until ``power_up`` is called.

        This uses the kernel's shutdown ioctl, as file system test suites do.
        """
        folder = os.open(self.data(node), os.O_RDONLY)
        try:
            fcntl.ioctl(folder, SHUT_DOWN, NO_LOG_FLUSH)
        finally:
            os.close(folder)

    async def power_up(self, node: str) -> None:
        """Remount the node's file system after a power loss. The node must be down."""
        data = str(self._folder.data(node))
        await self._space.run("umount", data)
        await self._space.run("mount", "-o", "loop", str(self._folder.root / f"{node}.image"), data)

    def command(self, command: Sequence[str]) -> Sequence[str]:
        return [*self._space.inside, *command]

    def data(self, node: str) -> Path:
        return Path(f"/proc/{self._space.pid}/root{self._folder.data(node)}")

    async def set(self, node: str, amount: int) -> None:
        filler = self.data(node) / FILLER
        filler.unlink(missing_ok=True)
        if amount:
            await asyncio.to_thread(_fill, filler, amount)


def _fill(path: Path, percent: int) -> None:
    """Create a file that takes up the given percentage of the free space."""
    stats = os.statvfs(path.parent)
    wanted = stats.f_bavail * stats.f_frsize * percent // 100
    with path.open("wb") as file:
        taken = 0
        for step in FILLER_STEPS_BYTES:
            while taken + step <= wanted:
                try:
                    os.posix_fallocate(file.fileno(), taken, step)
                # This step does not fit, because the file system reserves some of its free space. Try a smaller step.
                except OSError:
                    break
                taken += step


class AgentLinks(Equipment):
    """Connects agents to their sidecar through a TCP proxy.

    The control value is one of ``BLOCK_FROM_AGENTS``, ``BLOCK_TO_AGENTS``, ``BLOCK_BOTH`` or ``DROP_CONNECTIONS``.
    """

    def __init__(self, folder: StateDir, nodes: Sequence[str]) -> None:
        super().__init__(folder, nodes)
        self._ports = dict(zip(nodes, free_ports(len(nodes)), strict=True))
        self._links = {node: Link(AGENTS, node, port) for node, port in self._ports.items()}
        self._amounts: dict[str, int] = {}

    async def open(self) -> None:
        for link in self._links.values():
            await link.start()

    async def close(self) -> None:
        for link in self._links.values():
            await link.stop()

    def variables(self, node: str) -> Mapping[str, str]:
        return {"TENURE_GRPC_LISTEN": f"127.0.0.1:{self._ports[node]}", "TENURE_INSECURE": "true"}

    def address(self, node: str) -> str:
        """Return the address of the proxy that the node's agents connect to."""
        return f"127.0.0.1:{self._links[node].port}"

    async def set(self, node: str, amount: int) -> None:
        link = self._links[node]
        before = self._amounts.get(node, 0)
        self._amounts[node] = amount
        for (sender, _), way in link.ways.items():
            way.shape(
                LinkConditions(held=amount in (BLOCK_BOTH, BLOCK_FROM_AGENTS if sender == AGENTS else BLOCK_TO_AGENTS))
            )
        if amount == DROP_CONNECTIONS:
            link.forget()
        elif before == DROP_CONNECTIONS:
            link.remember()


class OldVersions(Equipment):
    """Runs nodes on the previous release, which is taken from the git history.

    All nodes start on that release. After a node's control value is set to 0, the node runs the current code at its
    next start.
    """

    def __init__(self, folder: StateDir, nodes: Sequence[str]) -> None:
        super().__init__(folder, nodes)
        self._old = set(nodes)

    @staticmethod
    def missing() -> str:
        try:
            releases.get(releases.LATEST_OF_LOWER_LEVEL)
        except releases.ReleaseError as error:
            return str(error)
        return ""

    def command(self, command: Sequence[str]) -> Sequence[str]:
        # Replace the command with a plain `serve`, because the old release cannot run under tampered.py.
        return SERVE if self._old else command

    def variables(self, node: str) -> Mapping[str, str]:
        return releases.get(releases.LATEST_OF_LOWER_LEVEL).environment if node in self._old else {}

    async def set(self, node: str, amount: int) -> None:
        (self._old.add if amount else self._old.discard)(node)


# The order matters: equipment that wraps the command must come after equipment that replaces the command.
EQUIPMENT: dict[str, type[Equipment]] = {
    "clocks": Clocks,
    "slow disks": SlowDisks,
    "name servers": NameServers,
    "short writes": ShortWrites,
    "renewals": Renewals,
    "old versions": OldVersions,
    "own disks": OwnDisks,
    "agent links": AgentLinks,
}
