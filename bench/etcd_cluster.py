"""An etcd cluster with mutual TLS, durable writes and, optionally, links that can be partitioned.

etcd requires each member to have one address that all other members use. Partitions, however, need a separate link for
each pair of nodes. So a cluster that can be partitioned (``breakable``) advertises unroutable addresses from a range
reserved for documentation, and gives each node its own HTTP proxy. The proxy reads the destination from the CONNECT
request and hands the connection to the link between the two nodes.
"""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import Mapping, Sequence
from functools import partial
from typing import cast

import grpc
import grpc.aio

from bench import etcd_api
from bench.clients import CHANNEL_OPTIONS
from bench.clusters import CALL_S, Cluster, Redis, Tenure
from bench.schedulers import NotMeasured
from sidecar.dev.links import Link
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process
from sidecar.dev.state_dir import StateDir
from sidecar.tls.issue import write_certificates


class Etcd(Cluster):
    key = "etcd"
    name = "etcd"
    heartbeat_ms = 100
    election_ms = 1_000
    clients = ("etcd",)

    @staticmethod
    def program() -> str:
        if found := shutil.which("etcd"):
            return found
        raise NotMeasured("etcd is not installed: apt-get install etcd-server")

    def __init__(self, folder: StateDir, size: int = 3, *, breakable: bool = False, prefix: Sequence[str] = ()) -> None:
        program = [*prefix, self.program()]
        super().__init__(folder, size, breakable=breakable)
        self._hosts = {node: f"192.0.2.{number}" for number, node in enumerate(self.names, 1)}
        names = {node: (host, "127.0.0.1") for node, host in self._hosts.items()}
        write_certificates(folder.certificates, "bench", names)
        client_ports = dict(zip(self.names, free_ports(size), strict=True))
        self._proxies = dict(zip(self.names, free_ports(size), strict=True)) if breakable else {}
        self._servers: list[asyncio.Server] = []
        self.addresses = {node: f"127.0.0.1:{port}" for node, port in client_ports.items()}
        self.nodes = {node: self._node(program, node) for node in self.names}
        self._ids: dict[int, str] = {}

    def _node(self, program: Sequence[str], node: str) -> Process:
        certificates = self.folder.certificates
        client = f"http://{self.addresses[node]}"
        known = {
            name: f"https://{f'{host}:2380' if self._proxies else self.peers(node)[name]}"
            for name, host in self._hosts.items()
        }
        options = {
            "name": node,
            "data-dir": self.folder.data(node),
            "heartbeat-interval": self.heartbeat_ms,
            "election-timeout": self.election_ms,
            "listen-peer-urls": f"https://127.0.0.1:{self.ports[node]}",
            "initial-advertise-peer-urls": known[node],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in known.items()),
            "listen-client-urls": client,
            "advertise-client-urls": client,
            "peer-client-cert-auth": "true",
            "peer-cert-file": certificates / f"{node}.pem",
            "peer-key-file": certificates / f"{node}.key",
            "peer-trusted-ca-file": certificates / "ca.pem",
        }
        command = [*program, *(f"--{option}={value}" for option, value in options.items())]
        proxy = f"http://127.0.0.1:{self._proxies[node]}" if self._proxies else ""
        environment = {"HTTPS_PROXY": proxy, "https_proxy": proxy, "NO_PROXY": "", "no_proxy": ""}
        return Process(node, command, environment, self.folder.log(node), lambda _: None)

    async def start(self) -> None:
        for node, port in self._proxies.items():
            links = {host: self.mesh.links[node, other] for other, host in self._hosts.items() if other != node}
            server = await asyncio.get_running_loop().create_server(partial(ConnectProxy, links), "127.0.0.1", port)
            self._servers.append(server)
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        for server in self._servers:
            server.close()

    async def leader(self, node: str) -> str:
        async with grpc.aio.insecure_channel(self.addresses[node], options=CHANNEL_OPTIONS) as channel:
            with contextlib.suppress(grpc.RpcError):
                asked = etcd_api.M["Nothing"]()
                status = await etcd_api.Api(channel)("Maintenance/Status", asked, "Status", CALL_S)
                self._ids[status.header.member_id] = node
                return self._ids.get(status.leader, "")
        return ""


class EtcdTuned(Etcd):
    key = "etcd-tuned"
    name = "etcd, tuned"
    heartbeat_ms = 50
    election_ms = 500


class ConnectProxy(asyncio.Protocol):
    """An HTTP proxy connection that handles an etcd node's ``CONNECT host:port`` request for a peer."""

    def __init__(self, links: Mapping[str, Link]) -> None:
        self._links = links
        self._asked = b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        self._asked += data
        if self._asked.endswith(b"\r\n\r\n"):
            host = self._asked.split()[1].decode().partition(":")[0]
            self._transport.write(b"HTTP/1.1 200 OK\r\n\r\n")
            end = self._links[host].accept()
            self._transport.set_protocol(end)
            end.connection_made(self._transport)


CLUSTERS: dict[str, type[Cluster]] = {kind.key: kind for kind in (Tenure, Etcd, EtcdTuned, Redis)}
