"""Real sidecars in one process: nodes with stores on disk, peers over loopback, each behind its own gRPC server."""

from __future__ import annotations

import contextlib
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import grpc
from tenure._base.socket_id import read_socket_id
from tenure.v1 import (
    cluster_pb2_grpc,
    dedup_pb2_grpc,
    job_pb2_grpc,
    lease_pb2_grpc,
    limit_pb2_grpc,
    session_pb2_grpc,
    switch_pb2_grpc,
    tenant_pb2_grpc,
    watch_pb2_grpc,
)

from sidecar.config.settings import SETTINGS, Settings
from sidecar.core.commands import Limits
from sidecar.dev.ports import free_ports
from sidecar.server.assembly import Assembly
from sidecar.services.calls.access.authentication import ANYBODY, Authenticator
from sidecar.services.registration import SERVER_OPTIONS, Api
from tests.support.waiting import eventually

CLUSTER = "c-test"


class Sidecar:
    """One node with its services. ``start`` to ``stop`` is one life; the folder outlives it."""

    def __init__(self, node_id: str, ports: dict[str, int], folder: Path, limits: Limits, **settings: Any) -> None:
        self.node_id = node_id
        peers = {peer: f"127.0.0.1:{port}" for peer, port in ports.items()}
        bounds = {f"limits_{name}": getattr(limits, name) for name in limits.__struct_fields__}
        bounds = {name: value for name, value in bounds.items() if name in SETTINGS}
        self.settings = Settings(
            node_id=node_id,
            cluster_id=CLUSTER,
            peers=peers,
            data_dir=folder,
            bootstrap=True,
            insecure=True,
            heartbeat_ms=50,
            # All nodes share this event loop. A busy machine may hold it up, and the leader must stay.
            election_min_ms=1_000,
            election_max_ms=2_000,
            **{"tenants": ("default", "other"), "renewal_window_ms": 20, **bounds, **settings},
        )
        self.socket = f"unix:{folder}/sock"  # for agents on the same machine
        self.running = False

    async def start(self) -> None:
        self.settings.data_dir.mkdir(parents=True, exist_ok=True)
        self.assembly = Assembly(self.settings)
        self.assembly.build()
        self.runtime = self.assembly.runtime
        self.assembly.start()
        self.server = grpc.aio.server(options=SERVER_OPTIONS)
        authenticator = Authenticator(ANYBODY)
        self.api = Api(self.runtime)
        self.api.add_to(self.server, authenticator)
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.add_insecure_port(self.socket)
        authenticator.socket_id = read_socket_id(self.socket.removeprefix("unix:"))
        await self.server.start()
        self.running = True

    async def stop(self) -> None:
        if not self.running:
            return
        self.running = False
        self.runtime.stopping = True
        self.runtime.hub.close()
        self.runtime.proposer.stop()
        await self.server.stop(0)
        await self.assembly.stop()

    def ready(self) -> bool:
        return self.running and not self.runtime.ready()

    def leads(self) -> bool:
        return self.running and self.runtime.node.is_leader()


class Stubs:
    """One channel to one sidecar, with a stub per service."""

    def __init__(self, address: str, credentials: grpc.ChannelCredentials | None = None) -> None:
        self.address = address
        # A pool of its own: channels to one address would share a connection otherwise. And a window that does not
        # grow, so that it is soon full when a test does not read.
        options = [("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
        if credentials is None:
            self.channel = grpc.aio.insecure_channel(address, options=options)
        else:
            self.channel = grpc.aio.secure_channel(address, credentials, options=options)
        self.session = session_pb2_grpc.SessionServiceStub(self.channel)
        self.lease = lease_pb2_grpc.LeaseServiceStub(self.channel)
        self.dedup = dedup_pb2_grpc.DedupServiceStub(self.channel)
        self.watch = watch_pb2_grpc.WatchServiceStub(self.channel)
        self.cluster = cluster_pb2_grpc.ClusterServiceStub(self.channel)
        self.job = job_pb2_grpc.JobServiceStub(self.channel)
        self.switch = switch_pb2_grpc.SwitchServiceStub(self.channel)
        self.tenant = tenant_pb2_grpc.TenantServiceStub(self.channel)
        self.limit = limit_pb2_grpc.LimitServiceStub(self.channel)

    def socket_id(self) -> str:
        """Return the value for ``Attach.socket_id``, which is empty for TCP."""
        return read_socket_id(self.address.removeprefix("unix:")) if self.address.startswith("unix:") else ""


class Cluster:
    def __init__(self, sidecars: list[Sidecar]) -> None:
        self.sidecars = sidecars
        self._channels: list[Stubs] = []

    def __getitem__(self, position: int) -> Sidecar:
        return self.sidecars[position]

    @property
    def leader(self) -> Sidecar:
        return next(sidecar for sidecar in self.sidecars if sidecar.leads())

    @property
    def follower(self) -> Sidecar:
        return next(sidecar for sidecar in self.sidecars if sidecar.running and not sidecar.leads())

    def stubs(self, sidecar: Sidecar | None = None, *, local: bool = False) -> Stubs:
        """``local``: over the socket for agents on the same machine, else over TCP."""
        chosen = sidecar or self.sidecars[0]
        stubs = Stubs(chosen.socket if local else chosen.address)
        self._channels.append(stubs)
        return stubs

    async def ready(self) -> None:
        await eventually(
            lambda: all(s.ready() for s in self.sidecars if s.running) and any(s.leads() for s in self.sidecars),
            what="all sidecars ready",
        )

    async def close(self) -> None:
        for stubs in self._channels:
            await stubs.channel.close()
        for sidecar in self.sidecars:
            await sidecar.stop()


@contextlib.asynccontextmanager
async def running_cluster(
    folder: Path, size: int = 1, limits: Limits | None = None, **settings: Any
) -> AsyncIterator[Cluster]:
    """A ready cluster of real sidecars below ``folder``."""
    ports = {f"n{number}": port for number, port in enumerate(free_ports(size), 1)}
    sidecars = [Sidecar(node, ports, folder / node, limits or Limits(), **settings) for node in ports]
    cluster = Cluster(sidecars)
    try:
        for sidecar in sidecars:
            await sidecar.start()
        await cluster.ready()
        yield cluster
    finally:
        await cluster.close()
