"""Runs one gRPC server per listener.

A caller's rights depend on the listener that it connected to. A shared server could not apply those rights, because
gRPC does not report which listener accepted a call.
"""

from __future__ import annotations

import asyncio
import contextlib

import grpc

from sidecar.config.settings import Settings
from sidecar.core.kernel.identity import Role
from sidecar.host.open_files import limit_connections
from sidecar.server.listeners import ListenError, TcpCertificates, UnixSocket, add_tcp_port
from sidecar.services.calls.access.authentication import (
    ANYBODY,
    Authenticator,
    CertificateAuthenticator,
    RelayAuthenticator,
)
from sidecar.services.calls.caller import Access
from sidecar.services.calls.open_calls import UNCOUNTED_MAX
from sidecar.services.calls.stream_quotas import with_reserve
from sidecar.services.registration import SERVER_OPTIONS, Api
from sidecar.services.runtime import Runtime

OWNER_ONLY = 0o600
GROUP_TOO = 0o660


class GrpcServers:
    """The gRPC servers of a sidecar. Call ``stop`` after ``start``, even if ``start`` failed."""

    def __init__(self, settings: Settings, runtime: Runtime, certificates: TcpCertificates | None) -> None:
        self._settings = settings
        self._certificates = certificates
        self.api = Api(runtime)
        self._node = runtime.node
        self._open_files = runtime.open_files
        self._servers: list[grpc.aio.Server] = []
        self._sockets = contextlib.ExitStack()
        self._tcp: grpc.aio.Server | None = None
        self.port = 0
        self.why_closed = ""  # why ``grpc_listen`` waits for ``open_tcp``

    async def start(self) -> None:
        """Bind all configured listeners and start serving. Raise ListenError or CertificateError."""
        settings = self._settings
        if settings.grpc_listen:
            # The setting's values "none" and "token" are not role names, so they give the role NOBODY.
            default_role = Role.__members__.get(settings.grpc_default_role.upper(), Role.NOBODY)
            server = self._server(CertificateAuthenticator(settings.cluster_id, default_role))
            # The same port also serves relays, which call the services under prefixed names.
            self.api.add_to(server, RelayAuthenticator(settings.cluster_id, default_role, self._node.cluster_identity))
            self._tcp = server
            self._bind_tcp(server)
        if settings.socket:
            self._open(
                Authenticator(ANYBODY, settings.node_id), settings.socket, settings.socket_mode, settings.socket_group
            )
        if settings.agent_socket:
            tenant = settings.agent_tenant or settings.tenants[0]
            agents = Authenticator(Access("the agent socket", Role.AGENT, tenant), settings.node_id)
            self._open(agents, settings.agent_socket, settings.socket_mode, settings.socket_group)
        if settings.operator_socket:
            operators = Authenticator(Access("the operator socket", Role.ADMIN), settings.node_id)
            mode = GROUP_TOO if settings.operator_group else OWNER_ONLY
            self._open(
                operators, settings.operator_socket, mode, settings.operator_group, self._open_files.operators_max
            )
        for server in self._servers:
            if server is not self._tcp or self.port:
                await server.start()

    async def open_tcp(self) -> None:
        """Open a closed ``grpc_listen`` if its certificates were renewed. Raise ListenError or CertificateError."""
        if self._tcp is not None and not self.port:
            self._bind_tcp(self._tcp)
            if self.port:
                await self._tcp.start()

    def _bind_tcp(self, server: grpc.aio.Server) -> None:
        expiry = self._certificates.describe_expiry() if self._certificates else ""
        if not expiry:
            try:
                self.port = add_tcp_port(server, self._settings, self._certificates)
            except ListenError as error:
                self.why_closed = str(error)
                raise
        self.why_closed = expiry

    async def stop(self, grace_s: float) -> None:
        await asyncio.gather(*(server.stop(grace_s) for server in self._servers))
        self._sockets.close()

    def _server(self, authenticator: Authenticator, connections_max: int = 0) -> grpc.aio.Server:
        options = (*SERVER_OPTIONS, *limit_connections(connections_max or self._open_files.clients_max))
        calls_max = with_reserve(self._settings.rpcs_max) + UNCOUNTED_MAX
        server = grpc.aio.server(options=options, maximum_concurrent_rpcs=calls_max)
        # Record the server now, so that ``stop`` stops it even if binding fails. gRPC warns about a server that is
        # never stopped.
        self._servers.append(server)
        self.api.add_to(server, authenticator)
        return server

    def _open(self, authenticator: Authenticator, path: str, mode: int, group: str, connections_max: int = 0) -> None:
        """Create a server that listens on the Unix socket ``path``."""
        unix_socket = UnixSocket(path, mode, group)
        self._sockets.callback(unix_socket.close)
        unix_socket.bind(self._server(authenticator, connections_max))
        authenticator.socket_id = unix_socket.id
