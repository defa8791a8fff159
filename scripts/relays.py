"""Runs relays (non-voting sidecars) as child processes, and configures voters to accept them."""

from __future__ import annotations

import asyncio
import json
from collections.abc import Iterable, Mapping
from typing import Any

from sidecar.dev.errors import DevError
from sidecar.dev.ports import free_ports
from sidecar.dev.processes import Process, describe_exit
from sidecar.dev.sidecars import POLL_S, SERVE
from sidecar.dev.state_dir import StateDir
from sidecar.tls.issue import write_certificates

CERTIFICATE = "fleet"
TIMEOUT_S = 30.0


def voter_environment(folder: StateDir, node: str, address: str) -> dict[str, str]:
    """Return the environment variables that make a voter listen for relays at this address."""
    return {
        "TENURE_GRPC_LISTEN": address,
        "TENURE_GRPC_TLS_CERT": str(folder.certificates / f"{node}.pem"),
        "TENURE_GRPC_TLS_KEY": str(folder.certificates / f"{node}.key"),
        "TENURE_GRPC_TLS_CLIENT_CA": str(folder.certificates / "ca.pem"),
    }


def relay_environment(folder: StateDir, cluster_id: str, voters: Iterable[str]) -> dict[str, str]:
    """Issue a relay's certificate for the default tenant and return its environment variables. The CA must exist."""
    authority, own = write_certificates(
        folder.certificates, cluster_id, {}, clients={CERTIFICATE: ("default", "agent")}
    )
    return {
        "TENURE_JOIN": ",".join(voters),
        "TENURE_JOIN_TLS_CERT": str(own.certificate),
        "TENURE_JOIN_TLS_KEY": str(own.key),
        "TENURE_JOIN_TLS_CA": str(authority.certificate),
    }


class RelayProcess(Process):
    def __init__(self, name: str, folder: StateDir, settings: Mapping[str, str]) -> None:
        self.address = f"unix:{folder.socket(name)}"
        self._http_port = free_ports(1)[0]
        environment = {
            "TENURE_AGENT_SOCKET": str(folder.socket(name)),
            "TENURE_HTTP_LISTEN": f"127.0.0.1:{self._http_port}",
            "TENURE_DRAIN_TIMEOUT_MS": "100",
            **settings,
        }
        super().__init__(name, SERVE, environment, folder.log(name), lambda _: None)

    async def get(self, path: str) -> str:
        """Return the body of an HTTP GET, waiting until the relay listens. Raise DevError if the relay exits."""
        while self.running:
            try:
                reader, writer = await asyncio.open_connection("127.0.0.1", self._http_port)
            except ConnectionRefusedError:
                await asyncio.sleep(POLL_S)
                continue
            try:
                writer.write(f"GET {path} HTTP/1.0\r\n\r\n".encode())
                response = await asyncio.wait_for(reader.read(), TIMEOUT_S)
                _, _, body = response.decode().partition("\r\n\r\n")
                return body
            finally:
                writer.close()
        raise DevError(describe_exit(self))

    async def readiness(self) -> Any:
        return json.loads(await self.get("/readyz"))

    async def voter(self) -> str:
        """Wait until the relay is connected to a ready voter, and return that voter's address."""
        async with asyncio.timeout(2 * TIMEOUT_S):
            while True:
                readiness = await self.readiness()
                if not readiness["trouble"]:
                    return str(readiness["voter"])
                await asyncio.sleep(POLL_S)
