"""Two implementations of the network between the sidecars, with the same interface for injecting faults.

``proxies``: every connection goes through a TCP proxy (sidecar/dev/links.py). This needs no privileges.

``namespaces``: every node has its own network stack, and the kernel's packet filter drops or rate-limits traffic
between the nodes. Packets are really lost, and TCP really retransmits them. This needs root on Linux.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from typing import Protocol

from chaos.live import namespaces
from chaos.live.namespaces import Namespace
from sidecar.dev.links import Direction, LinkConditions, Mesh
from sidecar.dev.ports import free_ports


class Network(Protocol):
    """The network interface that the cluster and the faults use."""

    UNSUPPORTED_FAULTS: Mapping[str, str]
    """The faults that this network cannot inject, each with the reason."""

    @staticmethod
    def missing() -> str:
        """Explain why this machine cannot provide the network, and what it needs. Return "" if it can."""

    async def start(self) -> None: ...

    async def stop(self) -> None: ...

    def peers(self, node: str) -> Mapping[str, str]:
        """Return the host:port at which ``node`` reaches each peer. The node's own entry is its listen address."""

    def inside(self, node: str) -> Sequence[str]:
        """Return the prefix that runs a command in the node's network stack."""

    async def shape(self, conditions: Mapping[Direction, LinkConditions]) -> None:
        """Replace all network conditions. Directions that are not listed work normally."""

    async def reset(self, pairs: Iterable[Direction]) -> None:
        """Reset all connections between each pair of nodes, in both directions. The nodes can reconnect immediately."""


class Proxies:
    UNSUPPORTED_FAULTS: Mapping[str, str] = {"loss": "a TCP proxy cannot drop packets; use --network namespaces"}

    def __init__(self, nodes: Sequence[str]) -> None:
        self._mesh = Mesh(dict(zip(nodes, free_ports(len(nodes)), strict=True)))
        self.start = self._mesh.start
        self.stop = self._mesh.stop
        self.peers = self._mesh.peers

    @staticmethod
    def missing() -> str:
        return ""

    def inside(self, node: str) -> Sequence[str]:
        return ()

    async def shape(self, conditions: Mapping[Direction, LinkConditions]) -> None:
        self._mesh.shape(conditions)

    async def reset(self, pairs: Iterable[Direction]) -> None:
        self._mesh.reset(pairs)


class Namespaces:
    """A router namespace with a veth link to each node's namespace. The host's network is not changed."""

    UNSUPPORTED_FAULTS: Mapping[str, str] = {"latency": "a packet filter cannot delay packets; use --network proxies"}
    PORT = 7_070
    TABLE = "add table ip chaos; add chain ip chaos forward { type filter hook forward priority 0; }"

    def __init__(self, nodes: Sequence[str]) -> None:
        self._router = Namespace("net")
        self._nodes = {node: Namespace("net") for node in nodes}
        self._hosts = {node: f"10.97.{number}" for number, node in enumerate(nodes, 1)}

    @staticmethod
    def missing() -> str:
        attempt = "ip link add one type veth peer name other && nft add table ip chaos"
        return namespaces.missing("ip", "ss", "nft", attempt=attempt)

    async def start(self) -> None:
        await namespaces.open_all([self._router, *self._nodes.values()])
        commands = []
        for node, host in self._hosts.items():
            commands.append(f"link add {node} type veth peer name eth0 netns {self._nodes[node].pid}")
            commands.append(f"addr add {host}.1/24 dev {node}")
            commands.append(f"link set {node} up")
        await self._router.run("ip", "-batch", "-", text="\n".join(commands))
        await self._router.run("sh", "-c", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        await self._router.run("nft", "-f", "-", text=self.TABLE)
        for node, host in self._hosts.items():
            lines = (
                "link set lo up",
                f"addr add {host}.2/24 dev eth0",
                "link set eth0 up",
                f"route add default via {host}.1",
            )
            await self._nodes[node].run("ip", "-batch", "-", text="\n".join(lines))

    async def stop(self) -> None:
        await asyncio.gather(*(space.close() for space in (self._router, *self._nodes.values())))

    def peers(self, node: str) -> Mapping[str, str]:
        return {other: f"{host}.2:{self.PORT}" for other, host in self._hosts.items()}

    def inside(self, node: str) -> Sequence[str]:
        return self._nodes[node].inside

    async def shape(self, conditions: Mapping[Direction, LinkConditions]) -> None:
        rules = ["flush chain ip chaos forward"]
        for (sender, receiver), condition in conditions.items():
            passing = f"ip saddr {self._hosts[sender]}.2 ip daddr {self._hosts[receiver]}.2"
            if condition.held:
                rules.append(f"add rule ip chaos forward {passing} drop")
            if condition.loss_percent:
                rules.append(
                    f"add rule ip chaos forward {passing} numgen random mod 100 < {condition.loss_percent} drop"
                )
            if condition.kbytes_per_s:
                limit = f"limit rate over {condition.kbytes_per_s} kbytes/second"
                rules.append(f"add rule ip chaos forward {passing} {limit} drop")
        await self._router.run("nft", "-f", "-", text="\n".join(rules))

    async def reset(self, pairs: Iterable[Direction]) -> None:
        # Closing the sockets on one node is enough, because its kernel sends a reset to the other node.
        for one, other in pairs:
            await self._nodes[one].run("ss", "--kill", "--tcp", "dst", f"{self._hosts[other]}.2")


NETWORKS: dict[str, type[Proxies] | type[Namespaces]] = {"proxies": Proxies, "namespaces": Namespaces}
