"""Runs sidecars as child processes, configured as in production: mutual TLS, fsync and separate data directories."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import Callable, Mapping, Sequence

import grpc
import grpc.aio
from tenure.v1 import cluster_pb2, cluster_pb2_grpc

from sidecar.dev.errors import DevError
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process, last_error
from sidecar.dev.state_dir import StateDir

SERVE = (sys.executable, "-m", "sidecar", "serve")
POLL_S = 0.05
CALL_TIMEOUT_S = 1.0
# Reconnect to a restarted node within a second. gRPC's default backoff can exceed a minute.
CHANNEL_OPTIONS = [("grpc.initial_reconnect_backoff_ms", 200), ("grpc.max_reconnect_backoff_ms", 500)]


class Sidecar(Process):
    """A voter process. Its certificates must exist in ``folder`` before it starts."""

    def __init__(
        self,
        name: str,
        cluster_id: str,
        peers: Mapping[str, str],
        folder: StateDir,
        on_end: Callable[[Process], None],
        settings: Mapping[str, str] | None = None,
        command: Sequence[str] = SERVE,
    ) -> None:
        """Prepare the process without starting it.

        ``peers`` maps each node to the host:port at which this node reaches it. This node listens on its own entry.
        ``settings`` adds or overrides environment variables.
        """
        self.data = folder.data(name)
        self.address = f"unix:{folder.socket(name)}"
        self.http_port = free_ports(1)[0]
        certificates = folder.certificates
        environment = {
            "TENURE_NODE_ID": name,
            "TENURE_CLUSTER_ID": cluster_id,
            "TENURE_PEERS": ",".join(f"{node}={address}" for node, address in peers.items()),
            "TENURE_DATA_DIR": str(self.data),
            "TENURE_BOOTSTRAP": "true",
            "TENURE_PEER_TLS_CERT": str(certificates / f"{name}.pem"),
            "TENURE_PEER_TLS_KEY": str(certificates / f"{name}.key"),
            "TENURE_PEER_TLS_CA": str(certificates / "ca.pem"),
            "TENURE_SOCKET": str(folder.socket(name)),
            "TENURE_HTTP_LISTEN": f"127.0.0.1:{self.http_port}",
            "TENURE_DRAIN_TIMEOUT_MS": "1000",
        }
        settings = settings or {}
        # The cluster is new, so the node can bootstrap without first listening for an existing cluster. Tests select
        # an older release with PYTHONPATH, and that release would reject the setting.
        is_older_release = "PYTHONPATH" in settings
        if not is_older_release:
            environment["TENURE_BOOTSTRAP_LISTEN_MS"] = "0"
        environment.update(settings)
        super().__init__(name, command, environment, folder.log(name), on_end)

    async def until_ready(self, level: int = 0) -> None:
        """Wait until the node is ready: caught up, and following a leader that has a majority.

        Also wait for the feature level ``level``. Raise DevError if the process exits first.
        """
        async with grpc.aio.insecure_channel(self.address, options=CHANNEL_OPTIONS) as channel:
            status = cluster_pb2_grpc.ClusterServiceStub(channel).GetStatus
            while self.running:
                try:
                    seen = await status(cluster_pb2.GetStatusRequest(), timeout=CALL_TIMEOUT_S)
                    if seen.ready and seen.feature_level.level >= level:
                        return
                except grpc.aio.AioRpcError:
                    pass  # The node is not listening yet.
                await asyncio.sleep(POLL_S)
        raise DevError(f"{self.name} ended with status {self.exit_status}: {last_error(self.log_tail(100))}")
