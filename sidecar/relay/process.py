"""The lifecycle of a relay process: start, serve, drain and stop.

A relay starts and reports ready even if it reaches no voter. A pod is ready only if its sidecar is, and agents that
also serve requests must stay in service during an outage of the voters. A relay that reaches only another cluster is
not ready, because that lasts until an operator acts.
"""

from __future__ import annotations

import asyncio
import contextlib
import gc
import math
import os

import grpc
import uvloop

from sidecar.config.loading import Loaded
from sidecar.config.settings import Settings
from sidecar.config.values import split_address
from sidecar.host.event_loop import EventLoop
from sidecar.host.open_files import limit_connections
from sidecar.host.stop_signals import StopSignals, list_sidecar_signals
from sidecar.host.version import VERSION
from sidecar.observability import logs
from sidecar.observability.checks import Checks
from sidecar.relay.calls import Calls
from sidecar.relay.identity import Identity
from sidecar.relay.metrics import RelayMetrics
from sidecar.relay.voters import Voters
from sidecar.server.listeners import ListenError, UnixSocket
from sidecar.server.systemd import notify_started
from sidecar.services.calls.wire import OWN_QUEUES, SERVER_OPTIONS
from sidecar.tls.contexts import CertificateError
from sidecar.web.health import Health, HealthServer

log = logs.Log("tenure.relay")

# These exit statuses match those of a voter (server/process.py).
STOPPED = 0
CANNOT_LISTEN = 4
FAILED = 5
POLL_S = 1.0
POLL_DRAINING_S = 0.05
STOP_GRACE_S = 1.0  # The time that in-flight calls get to finish at shutdown.
ADVICE = "Check that join names the right voters. After a restore, install the new cluster's certificates"


class Relay:
    """A running relay. The constructor raises CertificateError if the certificate is unusable."""

    def __init__(self, settings: Settings) -> None:
        self._settings = settings
        self._identity = Identity(settings)
        self.voters = Voters(settings.join, self._identity, self._warn)
        self._calls = Calls(self.voters, settings.rpcs_max)
        self._now = asyncio.get_running_loop().time
        self._stop_at_s = math.inf
        self._wakeup = asyncio.Event()

    async def run(self) -> None:
        """Serve until the relay has drained. Raise ListenError if a listener cannot be opened."""
        settings = self._settings
        async with contextlib.AsyncExitStack() as cleanup:
            monitor = asyncio.create_task(self.voters.run())
            # The cleanup runs in reverse order: it cancels the monitor, and then waits for it.
            cleanup.push_async_callback(asyncio.wait, [monitor])
            cleanup.callback(monitor.cancel)
            await self._open_socket(cleanup)
            await self._open_http(cleanup)
            log.info(
                "serving as a relay",
                version=VERSION,
                join=settings.join,
                tenant=self._identity.tenant,
                agent_socket=settings.agent_socket,
                pid=os.getpid(),
            )
            notify_started()
            await self._wait_until_drained(monitor)

    async def _wait_until_drained(self, monitor: asyncio.Task[None]) -> None:
        """Run the periodic checks until the drain is over."""
        settings = self._settings
        calls = self._calls
        checks = Checks()
        # ``stop`` starts the drain and sets this deadline. The drain ends sooner if no agent is left.
        while self._now() < self._stop_at_s:
            if calls.draining and calls.idle_for(0):
                break
            with contextlib.suppress(TimeoutError):
                await asyncio.wait_for(self._wakeup.wait(), POLL_DRAINING_S if calls.draining else POLL_S)
            self._wakeup.clear()
            if monitor.done():
                # Re-raise the exception that ended the monitor task. That task finds voters, so the relay cannot
                # work without it.
                monitor.result()
            with checks.guard("the certificates"):
                self._identity.renewal.check()
            with checks.guard("the open files"):
                calls.open_files.check()
            after_s = settings.exit_after_clients_ms / 1000
            if after_s and calls.had_agents and calls.idle_for(after_s):
                self.stop("the last agent has left")

    def stop(self, why: str) -> None:
        """Start a graceful shutdown, or stop immediately if one is already in progress.

        Connected agents are served until they leave or ``drain_timeout_ms`` has passed.
        """
        timeout_ms = 0 if self._calls.draining else self._settings.drain_timeout_ms
        log.info("stopping", why=why, within_ms=timeout_ms)
        self._stop_at_s = self._now() + timeout_ms / 1000
        self._calls.drain(timeout_ms)
        self._wakeup.set()

    async def _open_socket(self, cleanup: contextlib.AsyncExitStack) -> None:
        settings = self._settings
        socket = UnixSocket(settings.agent_socket, settings.socket_mode, settings.socket_group)
        options = (*SERVER_OPTIONS, *limit_connections(self._calls.open_files.clients_max))
        server = grpc.aio.server(handlers=[self._calls], options=options, maximum_concurrent_rpcs=settings.rpcs_max)
        for service, names in OWN_QUEUES.items():
            handlers = {name: self._calls.make_handler(f"/{service}/{name}") for name in names}
            server.add_registered_method_handlers(service, handlers)

        async def close() -> None:
            self._calls.stopping.set()
            # Remove the socket before the streams end. An agent that finds the socket gone knows that its session keeps
            # the full TTL.
            socket.close()
            await server.stop(STOP_GRACE_S)

        cleanup.push_async_callback(close)
        socket.bind(server)
        self._calls.socket_id = socket.id
        await server.start()

    async def _open_http(self, cleanup: contextlib.AsyncExitStack) -> None:
        if not (address := self._settings.http_listen):
            return
        # The liveness check always passes: an empty reason means healthy.
        http = HealthServer(RelayMetrics(self._identity, self.voters, self._calls), lambda: Health("", {}), self._ready)
        try:
            await http.start(*split_address(address))
        except OSError as error:
            raise ListenError(f"cannot listen on http_listen {address}: {error.strerror or error}") from error
        cleanup.push_async_callback(http.stop)

    def _ready(self) -> Health:
        """Return the readiness. An outage of the voters does not affect it, as the module docstring explains."""
        voter = self.voters.current
        facts: dict[str, object] = {"voter": voter and voter.address, "trouble": self.voters.trouble}
        if self._calls.draining:
            return Health("draining", facts)
        if self.voters.finds_only_foreign:
            return Health(f"no voter of its cluster can be reached: {self.voters.trouble}. {ADVICE}", facts)
        return Health("", facts)

    def _warn(self, cause: str) -> None:
        for stream in self._calls.streams:
            stream.warn(cause)


async def serve(settings: Settings) -> int:
    try:
        relay = Relay(settings)
        with StopSignals(list_sidecar_signals(), lambda number: relay.stop(number.name)):
            await relay.run()
    except (CertificateError, ListenError) as error:
        log.critical("cannot start", error=str(error))
        return CANNOT_LISTEN
    except Exception as error:
        log.critical("the relay failed; exiting", error=repr(error), exc_info=True)
        return FAILED
    log.info("stopped")
    return STOPPED


def run(loaded: Loaded) -> int:
    """Run ``tenure serve --join`` and return its exit status."""
    logs.configure(loaded.settings.log_level, loaded.settings.log_format)
    gc.freeze()
    return uvloop.run(serve(loaded.settings), loop_factory=EventLoop)
