"""The life cycle of a voter process: start, run, drain, stop.

The process is fail-stop. It exits with a non-zero status if the node raises an exception (from the store, the state
machine or a broken invariant), or if an exception from the replicated core goes unhandled. A failed
periodic check never ends it (see observability/checks.py).

SIGTERM or SIGINT starts a graceful shutdown. The node reports not ready, rejects new sessions and transfers Raft
leadership. It keeps serving agents until their streams end or ``drain_timeout_ms`` passes. A second signal ends the
drain immediately. With ``exit_after_clients_ms``, the same shutdown starts automatically some time after the last agent
has left (see exit_when_idle.py).

The drain also ends when this node has lacked a majority of the voters for an election timeout, as happens when all
voters are stopped at once. It can then renew no session, and a relay has no other voter to move to. Waiting would only
delay the restart of the cluster until the sessions have expired.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import gc
import os
import sys
import traceback
from collections.abc import Callable, Coroutine, Mapping
from enum import IntEnum, unique
from typing import Any

import uvloop

from sidecar.config.addresses import describe_stale_listeners
from sidecar.config.loading import Loaded
from sidecar.config.settings import Settings
from sidecar.config.values import split_address
from sidecar.consensus.files import ForeignStore, LockedStore, disk_space
from sidecar.consensus.ports import StoreError
from sidecar.consensus.transport import TransportError
from sidecar.host.event_loop import EventLoop
from sidecar.host.open_files import OpenFiles
from sidecar.host.stop_signals import StopSignals, list_sidecar_signals
from sidecar.host.version import VERSION
from sidecar.observability import logs
from sidecar.observability.metrics import Metrics
from sidecar.server import single
from sidecar.server.assembly import Assembly
from sidecar.server.cert_reload import CertReload
from sidecar.server.disk_guard import DiskGuard
from sidecar.server.exit_when_idle import ExitWhenIdle
from sidecar.server.expired_start import require_single
from sidecar.server.grpc_servers import GrpcServers
from sidecar.server.listener_names import count_agent_listeners, look_up_listeners
from sidecar.server.listeners import ListenError, TcpCertificates
from sidecar.server.memory_guard import MemoryGuard
from sidecar.server.occurrence_spans import OccurrenceSpans, start_export
from sidecar.server.sampler import Sampler
from sidecar.server.scheduled_backups import ScheduledBackups
from sidecar.server.sizing import describe_small_disk
from sidecar.server.systemd import notify_started
from sidecar.services.calls.access.roles import ROUTES
from sidecar.tls.contexts import CertificateError, CertificateExpired, PeerContexts, peer_contexts
from sidecar.web.health import Health, HealthServer
from sidecar.web.server import DashboardServer

log = logs.Log("tenure.server")

SWITCH_INTERVAL_S = 0.001
# The number of allocations between garbage collections. With Python's default of 700, every batch of requests would
# trigger a collection.
GARBAGE_AFTER = 10_000
HANDOVER_S = 2.0
# An agent may be stopped at the same moment as this sidecar. The drain waits this long for such an agent to report that
# it is stopping.
STOPPED_TOGETHER_S = 2.0
STOP_GRACE_S = 1.0  # Time for unary calls in progress to finish after the drain.
# An agent without a stream renews its session with unary calls. It counts as connected for this long after a call.
UNARY_QUIET_S = 5.0
IDLE_CHECK_S = 0.1
RENEWAL_CHECK_S = 2.0  # How often the certificates are read while a TLS listener is closed.
CORE = ("sidecar.core", "sidecar.consensus", "sidecar.proposer", "sidecar.duties", "sidecar.scheduling")


@unique
class Status(IntEnum):
    """Exit statuses of ``tenure serve``."""

    STOPPED = 0  # Graceful shutdown, after SIGTERM, SIGINT or exit_after_clients_ms.
    CONFIG = 2  # The settings are invalid. The CLI reports this before it creates a sidecar.
    STORE = 3  # The data directory is corrupt, locked, full or another node's, or the peers reject it.
    LISTEN = 4  # An address or socket cannot be bound, or a certificate is unusable.
    FAILED = 5  # The node failed while running.


class StartError(Exception):
    """The sidecar cannot start. The message explains what to do."""

    def __init__(self, status: Status, message: str) -> None:
        super().__init__(message)
        self.status = status


class Sidecar:
    """A sidecar on the running event loop.

    Call ``start``, ``run`` and ``stop`` in that order. Call ``stop`` even if ``start`` failed.
    """

    def __init__(self, settings: Settings) -> None:
        self.settings = settings
        self.metrics = Metrics()
        self._assembly = Assembly(settings, self.metrics)
        self._clock = self._assembly.clock
        self._failure: BaseException | None = None
        self._signals = 0
        # Set on a signal, a failure, an idle exit, or when the peers reject this process.
        self._ending = asyncio.Event()
        self._displaced_by_peer = False
        self._cert_reloads: list[CertReload] = []
        self._cleanup = contextlib.AsyncExitStack()
        self._session_call_s = float("-inf")
        self._majority_seen_s = 0.0  # When the drain last found that this node may have a majority.

    # ---- startup ---------------------------------------------------------------------------------------------------

    async def start(self) -> None:
        """Start all components, so that agents can connect. Raise StartError on failure."""
        try:
            for mismatch in describe_stale_listeners(self.settings):
                log.warning("a listener differs from this node's address", why=mismatch)
            if not await look_up_listeners(self.settings, self._assembly.lookups, self._ending):
                raise StartError(Status.STOPPED, "stopped while waiting for a DNS lookup")
            self._build()
            # Announce this at once. If a later step fails, the next start may already find data.
            if self.settings.single and self._node.began_empty:
                single.announce_new_cluster(self.settings)
            self._start_spans()
            await self._start_http()
            self._start_node()
            await self._start_grpc()
            await self._start_dashboard()
        except (ForeignStore, LockedStore) as error:
            explained = single.explain(self.settings, error) if self.settings.single else error
            raise StartError(Status.STORE, str(explained)) from error
        except StoreError as error:
            raise StartError(Status.STORE, str(error)) from error
        except (TransportError, ListenError, CertificateError) as error:
            raise StartError(Status.LISTEN, str(error)) from error
        except Exception as error:
            # A single node applies its log while it starts, so the core can fail here too.
            if not _passed_through_core(error):
                raise
            self.fail(error)
            raise StartError(Status.FAILED, str(error)) from error
        self.runtime.warnings.append(self._describe_closed)
        self._start_sampler()
        if self._describe_closed():
            self._run_in_background(self._open_after_renewal())
        if shortage := describe_small_disk(self.settings.limits, self.settings.data_dir):
            log.warning("the configured state limits exceed this machine's resources", why=shortage)
        if self.settings.backup_dir is not None:
            self._run_in_background(ScheduledBackups(self.runtime, self.settings.backup_dir).run())
        if self.settings.exit_after_clients_ms:
            self._run_in_background(self._exit_when_idle())
        self._log_serving()
        if self.settings.single:
            dashboard = self.runtime.dashboard_url or f"none: {self.runtime.dashboard_problem}"
            single.print_connections(self.settings, dashboard, self._http.port)

    def _log_serving(self) -> None:
        log.info(
            "serving",
            version=VERSION,
            node=self.settings.node_id,
            cluster=self.settings.cluster_id,
            peers=sorted(self._node.roster().addresses),
            peer_port=self._assembly.peer_port or None,
            socket=self.settings.socket or None,
            agent_socket=self.settings.agent_socket or None,
            operator_socket=self.settings.operator_socket or None,
            grpc_port=self.grpc_port or None,
            http_port=self._http.port or None,
            data_dir=str(self.settings.data_dir.absolute()),
            pid=os.getpid(),
        )

    def _build(self) -> None:
        """Load the peer certificates, and assemble the node without starting it."""
        settings = self.settings
        assembly = self._assembly
        tls: PeerContexts | None = None
        if settings.peer_tls_cert and settings.peer_tls_key and settings.peer_tls_ca:
            files = {
                "peer_tls_cert": settings.peer_tls_cert,
                "peer_tls_key": settings.peer_tls_key,
                "peer_tls_ca": settings.peer_tls_ca,
            }
            self._cert_reloads.append(CertReload("peers", files, self._renew_peer_tls))
            try:
                tls = self._load_peer_tls()
            except CertificateExpired as expired:
                require_single(settings, expired)
                tls = self._load_peer_tls(ignore_dates=True)
                assembly.why_closed = str(expired)

        self._cleanup.push_async_callback(assembly.stop)
        assembly.build(tls)
        assembly.transport.on_displaced = self._on_displaced
        self._node = assembly.node
        self.runtime = assembly.runtime
        self.runtime.open_files = OpenFiles(count_agent_listeners(settings, assembly.lookups))
        self.runtime.observe_request = self._observe_request
        self.runtime.readiness_checks.append(self._why_failed)
        memory = MemoryGuard(self.runtime)
        disk = DiskGuard(self.runtime)
        self.runtime.proposer.fit_limits = lambda limits: disk.fit(memory.fit(limits))
        self.runtime.levels.describe_obstacle = disk.describe_obstacle
        self.runtime.track_memory_need = memory.track_need
        self.runtime.warnings += [memory.warnings, disk.warnings]

    def _load_peer_tls(self, *, ignore_dates: bool = False) -> PeerContexts:
        settings = self.settings
        assert settings.peer_tls_cert and settings.peer_tls_key and settings.peer_tls_ca
        files = (settings.peer_tls_cert, settings.peer_tls_key, settings.peer_tls_ca)
        tls = peer_contexts(*files, cluster_id=settings.cluster_id, node_id=settings.node_id, ignore_dates=ignore_dates)
        self.metrics.certificate_expires.set(tls.expires.timestamp())
        return tls

    def _renew_peer_tls(self) -> None:
        tls = self._load_peer_tls()
        self._assembly.transport.use_tls(tls.server, tls.client)

    def _describe_closed(self) -> list[str]:
        causes = {"peer_listen": self._assembly.why_closed, "grpc_listen": self._grpc_servers.why_closed}
        return [f"{listener} is closed: {why}" for listener, why in causes.items() if why]

    async def _open_after_renewal(self) -> None:
        """Open each listener that an expired certificate has kept closed, as soon as its files are valid."""
        checks = self._sampler.checks
        logged: list[str] = []
        while closed := self._describe_closed():
            if closed != logged:
                log.error("serving without a TLS listener", why="; ".join(closed))
                logged = closed
            await asyncio.sleep(RENEWAL_CHECK_S)
            # The sampler logs unusable files, and ``why_closed`` reports a busy port.
            with checks.guard("peer_listen"), contextlib.suppress(CertificateError, TransportError):
                if self._assembly.why_closed:
                    self._renew_peer_tls()
                    self._assembly.open_peer_port()
            with checks.guard("grpc_listen"), contextlib.suppress(CertificateError, ListenError):
                await self._grpc_servers.open_tcp()
                self.grpc_port = self._grpc_servers.port
        with checks.guard("the certificates"):
            self._sampler.check_certificates()
        log.info("the TLS listeners are open", peer_port=self._assembly.peer_port, grpc_port=self.grpc_port)

    async def _start_http(self) -> None:
        self._http = HealthServer(self.metrics, self._live, self._ready)
        assert self._http.paths.keys() <= ROUTES.keys(), "every HTTP path needs an access rule in roles.py"
        if not self.settings.http_listen:
            return
        try:
            await self._listen(self._http, "http_listen")
        except OSError as error:
            message = f"cannot listen on http_listen {self.settings.http_listen}: {error.strerror or error}"
            raise ListenError(message) from error
        self._cleanup.push_async_callback(self._http.stop)

    async def _listen(self, server: HealthServer | DashboardServer, setting: str) -> None:
        """Start an HTTP server. With ``single``, another user's node may have the default port, so any port will do."""
        host, port = split_address(getattr(self.settings, setting))
        try:
            await server.start(host, port)
        except OSError as error:
            if error.errno != errno.EADDRINUSE or not self.settings.single or self.settings.is_given(setting):
                raise
            await server.start(host, 0)
            log.warning("the default port is in use; is another sidecar running?", setting=setting, port=server.port)

    def _start_node(self) -> None:
        asyncio.get_running_loop().set_exception_handler(self._on_unhandled_exception)
        self._assembly.start(self._task_ended)

    async def _start_grpc(self) -> None:
        self._grpc_servers = GrpcServers(self.settings, self.runtime, self._tcp_certificates())
        self._cleanup.push_async_callback(self._stop_grpc)
        await self._grpc_servers.start()
        self.grpc_port = self._grpc_servers.port

    async def _start_dashboard(self) -> None:
        """Start the dashboard. A busy port only causes a warning, because agents do not depend on the dashboard."""
        settings = self.settings
        if not settings.page_listen:
            self.runtime.dashboard_problem = "it is turned off, because the page_listen setting is empty"
            return
        page = DashboardServer(
            self._grpc_servers.api, settings.agent_tenant or settings.tenants[0], settings.page_hosts
        )
        try:
            await self._listen(page, "page_listen")
        except OSError as error:
            why = error.strerror or str(error)
            log.warning("cannot start the dashboard", page_listen=settings.page_listen, error=why)
            self.runtime.dashboard_problem = f"it could not listen on {settings.page_listen} (page_listen): {why}"
            return
        self.runtime.dashboard_url, self.runtime.dashboard_problem = page.locate()
        self._cleanup.push_async_callback(page.stop)
        log.info("serving the dashboard", port=page.port)

    def _tcp_certificates(self) -> TcpCertificates | None:
        if not self.settings.grpc_listen or self.settings.grpc_tls_cert is None:
            return None
        certificates = TcpCertificates(self.settings)
        self._cert_reloads.append(CertReload("agents", certificates.files, certificates.reload))
        return certificates

    async def _stop_grpc(self) -> None:
        self.runtime.stopping = True
        self.runtime.hub.close()
        await self._grpc_servers.stop(0 if self._failed() else STOP_GRACE_S)

    def _start_sampler(self) -> None:
        settings = self.settings
        self._sampler = Sampler(
            self.runtime,
            self._assembly.store,
            self._assembly.transport.counters,
            lambda: disk_space(settings.data_dir, settings.disk_reserve_bytes),
            self._cert_reloads,
        )
        self._run_in_background(self._sampler.run())

    def _start_spans(self) -> None:
        spans = self.runtime.spans = start_export(self.settings)
        if spans is not None:
            self._cleanup.push_async_callback(asyncio.to_thread, spans.stop)
            OccurrenceSpans(self.runtime, spans)  # The constructor subscribes to the events.

    def _run_in_background(self, work: Coroutine[Any, Any, None]) -> None:
        """Run a coroutine until shutdown. An exception stops the process, so the coroutine guards its checks."""
        task = asyncio.get_running_loop().create_task(work)
        task.add_done_callback(self._task_ended)
        self._cleanup.callback(task.cancel)

    # ---- run -------------------------------------------------------------------------------------------------------

    async def run(self) -> Status:
        """Serve until shutdown and return the exit status. Drain first, unless the node failed or was rejected."""
        await self._ending.wait()
        if not (self._failed() or self._displaced_by_peer):
            await self._drain()
        if self._failed():
            return Status.FAILED
        # Peers have rejected this node's data directory as a duplicate or an older copy.
        return Status.STORE if self._displaced_by_peer else Status.STOPPED

    def signal(self, name: str) -> None:
        """Handle a termination signal. The first starts a graceful shutdown, and the second cuts the drain short."""
        self._signals += 1
        log.info("stopping" if self._signals == 1 else "stopping immediately", signal=name)
        self._ending.set()

    async def _exit_when_idle(self) -> None:
        """Start a graceful shutdown once the cluster has no agents left."""
        machine = self.runtime.proposer.machine
        idle_exit = ExitWhenIdle(self.settings.exit_after_clients_ms)
        started_ms = self._clock.wall_ms()
        # Ignore the session count until the node has caught up with the log, because the count is stale before that.
        has_caught_up = False
        while True:
            await asyncio.sleep(IDLE_CHECK_S)
            status = self._node.status()
            has_caught_up |= status.ready
            if not machine.nodes_served:
                # No node has had an agent yet, so the work has not started.
                continue
            unserved = sorted(self._node.roster().addresses.keys() - machine.nodes_served.keys())
            expects_agents = bool(unserved) or not self._has_event_since(started_ms)
            is_idle = has_caught_up and not machine.counts()["sessions"]
            # Without a leader, no session can end, so the cluster would never become idle.
            is_stranded = status.leader is None and self._agents_gone()
            if idle_exit.due(self._clock.monotonic_s(), idle=is_idle, awaited=expects_agents, useless=is_stranded):
                break
        if unserved:
            log.warning("exiting although no agent ever connected to these nodes", nodes=unserved)
        log.info("stopping: the last agent has left", after_ms=self.settings.exit_after_clients_ms)
        self._ending.set()

    def _has_event_since(self, wall_ms: int) -> bool:
        """Return whether the cluster has had an event since ``wall_ms``. Older events come from earlier pods."""
        machine = self.runtime.proposer.machine
        latest_events = machine.events_from(max(machine.revision, machine.first_revision()), 1)
        return any(event.wall_ms >= wall_ms for event in latest_events)

    def fail(self, error: BaseException) -> None:
        """Stop the process because of a fatal error. Only the first error is recorded."""
        if not self._failed():
            log.critical("the node failed; exiting", error=repr(error), exc_info=error)
            self._failure = error
            self._ending.set()

    def _on_displaced(self, reason: str) -> None:
        """Stop without draining, because the peers have rejected this process.

        No drain is needed: the peers never accepted this process, so it has not served any agent.
        """
        if not self._ending.is_set():
            log.critical("the other nodes rejected this process; exiting", error=reason)
            self._displaced_by_peer = True
            self._ending.set()

    def _failed(self) -> bool:
        return self._failure is not None

    def _why_failed(self) -> str:
        return f"the node failed: {self._failure!r}" if self._failed() else ""

    def _task_ended(self, task: asyncio.Task[None]) -> None:
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.fail(error)

    def _on_unhandled_exception(self, loop: asyncio.AbstractEventLoop, context: Mapping[str, Any]) -> None:
        """Handle an uncaught exception. Stop the process if it passed through the replicated core, else log it."""
        error = context.get("exception")
        message = str(context.get("message", "unhandled exception"))
        if error is not None and _passed_through_core(error):
            self.fail(error)
        else:
            log.error("unhandled exception in the event loop", what=message, error=repr(error), exc_info=error)

    def _observe_request(self, service: str, method: str, code: str, seconds: float | None) -> None:
        """Record a finished call in the metrics, and note the time of a session call for ``_agents_gone``."""
        if method in ("OpenSession", "RenewSession"):
            self._session_call_s = self._clock.monotonic_s()
        self.metrics.request_done(service.rpartition(".")[2], method, code, seconds)

    def _live(self) -> Health:
        """Return the liveness, which fails if the node has failed or its loop has stalled."""
        if self._failed():
            return Health(self._why_failed(), {})
        return Health(self.runtime.describe_stall(), {"node": self.settings.node_id})

    def _ready(self) -> Health:
        status = self._node.status()
        facts: dict[str, object] = {
            "node": self.settings.node_id,
            "role": status.role.name.lower(),
            "leader": status.leader,
            "term": status.term,
            "applied_index": status.applied_index,
            "commit_index": status.commit_index,
        }
        return Health(self.runtime.ready(), facts)

    # ---- drain -----------------------------------------------------------------------------------------------------

    async def _drain(self) -> None:
        """Notify the agents, transfer leadership, and keep serving until no agent needs this node or time is up."""
        runtime = self.runtime
        timeout_s = self.settings.drain_timeout_ms / 1000
        began_s = self._clock.monotonic_s()
        received_index = self._node.status().last_index
        runtime.draining = True
        runtime.drain_ends_s = began_s + timeout_s
        self._majority_seen_s = began_s
        self._sampler.check_ready()
        for notify in list(runtime.streams.values()):
            notify(self.settings.drain_timeout_ms)
        # Transfer Raft leadership without waiting for the agents to leave. A follower can serve them just as well.
        handover = asyncio.ensure_future(self._hand_over())
        agents_gone = await self._wait_until(self._agents_gone, timeout_s)
        await handover
        if self._node.has_other_voters():
            # Agents on other nodes may need this node's vote to commit their final reports.
            left_s = began_s + timeout_s - self._clock.monotonic_s()
            await self._wait_until(lambda: self._no_reports_expected(began_s, received_index), left_s)
        if not agents_gone and not self._failed():
            log.warning(
                "shutting down with agents still connected",
                streams=len(runtime.streams),
                waited_ms=min(self.settings.drain_timeout_ms, round((self._clock.monotonic_s() - began_s) * 1000)),
                majority_lost=self._poll_majority_loss(),
            )

    def _poll_majority_loss(self) -> bool:
        """Return True if the calls of this method have found no majority of the voters for an election timeout.

        Connected voters count even without a leader, because an election can be slow on a busy machine.
        """
        now_s = self._clock.monotonic_s()
        status = self._node.status()
        voters = self._node.roster().voters
        present = {self.settings.node_id, *(peer for peer, (connected, *_) in status.peers.items() if connected)}
        is_majority_present = 2 * len(present.intersection(voters)) > len(voters)
        if status.ready or is_majority_present:
            self._majority_seen_s = now_s
        return now_s - self._majority_seen_s > self.settings.election_max_ms / 1000

    def _no_reports_expected(self, began_s: float, received_index: int) -> bool:
        """Return True if no worker in the cluster is expected to report the end of a run, so this node may stop.

        Agents and sidecars are often stopped together. An agent on another node can commit its final report only while
        a majority of the voters is running, so it may need this node.

        ``received_index`` is the last log entry when the drain began. Until this node has applied that entry, it
        may not know of all runs.
        """
        machine = self.runtime.proposer.machine
        may_have_runs = machine.counts()["runs"] > 0 or self._node.status().applied_index < received_index
        if may_have_runs and self._clock.monotonic_s() < began_s + STOPPED_TOGETHER_S:
            return False  # A worker that was stopped at the same moment may not have announced that yet.
        return not machine.workers_stopping()

    async def _hand_over(self) -> None:
        """Transfer leadership if this node has it. A failure is only logged, so that the shutdown continues."""
        if not self._node.has_other_voters() or not self._node.is_leader():
            return
        outcome: asyncio.Future[str | None] = asyncio.get_running_loop().create_future()

        def on_done(error: str | None) -> None:
            if not outcome.done():
                outcome.set_result(error)

        self._node.transfer_leadership(None, on_done)
        await self._wait_until(outcome.done, HANDOVER_S)
        failure = outcome.result() if outcome.done() else "timed out"
        if failure is not None:
            log.warning("cannot transfer leadership before shutdown", error=failure)

    def _agents_gone(self) -> bool:
        """Return True if no stream is open, and no unary call has opened or renewed a session recently."""
        quiet = self._clock.monotonic_s() - self._session_call_s > UNARY_QUIET_S
        return not self.runtime.streams and quiet

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float) -> bool:
        """Wait for the condition and return True.

        Return False on a timeout, a second signal, a node failure or the loss of the majority.
        """
        deadline_s = self._clock.monotonic_s() + timeout_s
        while not condition():
            if self._clock.monotonic_s() >= deadline_s or self._signals > 1 or self._failed():
                return False
            if self._poll_majority_loss():
                return False
            await asyncio.sleep(0.02)
        return True

    # ---- stop ------------------------------------------------------------------------------------------------------

    async def stop(self) -> None:
        """Stop all components, in reverse order of startup."""
        await self._cleanup.aclose()


def _passed_through_core(error: BaseException) -> bool:
    return any(_module(frame).startswith(CORE) for frame, _ in traceback.walk_tb(error.__traceback__))


def _module(frame: Any) -> str:
    return str(frame.f_globals.get("__name__", ""))


async def serve(settings: Settings) -> Status:
    """Run a sidecar until shutdown and return the exit status. Logging must already be configured."""
    sidecar = Sidecar(settings)
    # Install the signal handlers before starting. A signal during startup then causes a graceful shutdown as soon as
    # startup has finished.
    with StopSignals(list_sidecar_signals(), lambda number: sidecar.signal(number.name)):
        try:
            await sidecar.start()
            notify_started()
            status = await sidecar.run()
        except StartError as error:
            log.critical("cannot start", status=error.status.name.lower(), error=str(error))
            return error.status
        finally:
            await sidecar.stop()
        if status is Status.STOPPED:  # After a failure, the last line must be the one with its cause.
            log.info("stopped", node=settings.node_id)
        return status


def run(loaded: Loaded) -> int:
    """Run ``tenure serve`` with the loaded settings and return the exit status (see ``Status``)."""
    logs.configure(loaded.settings.log_level, loaded.settings.log_format)
    # Exclude imported objects from garbage collection, because scanning them would stall the node for tens of
    # milliseconds. Shorten the thread switch interval so that the snapshot writer yields to the event loop quickly.
    gc.freeze()
    gc.set_threshold(GARBAGE_AFTER)
    sys.setswitchinterval(SWITCH_INTERVAL_S)
    return uvloop.run(serve(loaded.settings), loop_factory=EventLoop)
