"""The peer transport: TCP with mutual TLS, and one active connection for each pair of nodes.

This module dials, accepts, and keeps connections alive. connection.py frames the bytes of one connection, and
handshake.py authenticates peers and chooses the active connection.

Membership changes
  ``set_contacts`` sets the peers to dial and accept (see members.py). A peer may have one address in the roster and
  another in the settings; dials alternate between them.

Host names
  Each dial looks the name up, and waits ``connect_timeout_s`` for the answer. If no name server has answered by then,
  it uses the last known addresses, which a late answer updates. The handshake still identifies the peer.

Keepalives
  Each side sends a keepalive when it has sent nothing for ``sign_of_life_s``. A peer that is silent for ``doubt_s`` is
  reported to the node. The node extends both intervals while the cluster is idle, and between two followers.

Limits
  The frame size is limited, and there are timeouts for connecting, for the handshake and for silence. A peer whose
  write queue overflows is disconnected and has to catch up. If too many inbound handshakes are pending, the oldest is
  dropped, so that slow clients cannot lock out real peers.

A ``Link`` is the lasting state for one peer, and ``link.current`` is its active connection.
"""

from __future__ import annotations

import asyncio
import contextlib
import errno
import functools
import ipaddress
import logging
import os
import random
import socket
import ssl
from collections.abc import Callable, Coroutine, Iterator, Mapping
from typing import Any

from sidecar.consensus.connection import LENGTH_BYTES, Connection, Link, TransportCounters, TransportSettings
from sidecar.consensus.handshake import Handshake
from sidecar.consensus.members import Contacts
from sidecar.consensus.ports import Introduction, PeerEvents
from sidecar.host.host_lookups import HostLookupError, HostLookups

_ADDRESSES_MAX = 4  # maximum number of a host name's IP addresses that one dial tries
_LOG_INTERVAL_S = 10.0
# The keepalive interval (``sign_of_life_s``) is multiplied by this factor. A Raft heartbeat that has the same interval
# is then sent just before the keepalive is due, which makes the keepalive unnecessary.
_AFTER_HEARTBEAT = 1.1

_log = logging.getLogger("tenure.transport")


class TransportError(Exception):
    """The transport cannot be set up, for example because the address is unavailable or plaintext is not allowed."""


class TcpPeerTransport:
    """The TCP implementation of ``PeerTransport``. Call ``open``, ``start`` and ``stop`` on the same event loop."""

    def __init__(
        self,
        settings: TransportSettings,
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
        lookups: HostLookups | None = None,
    ) -> None:
        """Create the transport in a running event loop. Raise TransportError if the settings are invalid.

        Both TLS contexts must require certificates. To omit them, set ``settings.insecure``.
        """
        self.settings = settings
        self.contacts = Contacts(dict.fromkeys(settings.peers, ""), tuple(sorted((settings.node_id, *settings.peers))))
        self.is_empty: Callable[[], bool] = lambda: False  # True until the node has bootstrapped or been admitted
        self.can_remind: Callable[[str], bool] = lambda peer: False  # see ``Node.can_remind``
        self.loop = asyncio.get_running_loop()
        self.counters = TransportCounters()
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._rng = rng or random.Random()
        self._lookups = lookups or HostLookups()
        self.links = {peer: Link(peer, [address]) for peer, address in settings.peers.items()}
        self._events: PeerEvents | None = None
        self._listeners: list[socket.socket] = []
        self._pauses: dict[socket.socket, asyncio.TimerHandle] = {}  # timers that resume listeners after an error
        self.bound_to: list[tuple[str, int]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._pending_handshakes: dict[Connection, asyncio.Task[None]] = {}  # pending inbound handshakes, oldest first
        self._connections: set[Connection] = set()  # all connections with an open socket
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self._logged_at: dict[tuple[str, str], tuple[float, int]] = {}
        self._handshake = Handshake(self)
        self._watch: asyncio.TimerHandle | None = None
        self._checked_on_data_at = float("-inf")
        self._stopped = False
        # Called with the reason when peers reject this process for good, so that it exits. It may be called more than
        # once.
        self.on_displaced: Callable[[str], None] = lambda reason: None
        self.met = dict(settings.met)
        # Called with a peer's id and its new incarnation (a number that increases with each restart). The callback must
        # make that number durable before the node responds to the peer.
        self.on_met: Callable[[str, int], None] = lambda peer, incarnation: None
        self._check_settings()

    def _check_settings(self) -> None:
        if self.settings.node_id in self.links:
            raise TransportError(f"{self.settings.node_id} is this node, and cannot be its own peer")
        if self._server_tls is not None and self._client_tls is not None:
            self.use_tls(self._server_tls, self._client_tls)
        elif not self.settings.insecure:
            raise TransportError(
                "peer connections require mutual TLS. What to do: configure a certificate, a key and a CA"
            )

    def use_tls(self, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
        """Use these TLS contexts for new connections. Raise TransportError if they are not strict enough."""
        for context in (server, client):
            if context.verify_mode is not ssl.CERT_REQUIRED or context.minimum_version < ssl.TLSVersion.TLSv1_2:
                raise TransportError("the TLS contexts of peers must require certificates and TLS 1.2 or newer")
        self._server_tls = server
        self._client_tls = client

    # -- lifecycle -----------------------------------------------------------------------------------------------------

    def open(self) -> int:
        """Bind the listeners and return the port, or raise TransportError. Connections are accepted after ``start``."""
        host, port = self.settings.listen
        try:
            # A sidecar looks the name up before it starts, so that the event loop does not wait for a name server here.
            found = [
                each
                for known in self._lookups.last_known(host) or [host]
                for each in socket.getaddrinfo(known or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            ]
            addresses = [(family, str(socket_address[0])) for family, *_, socket_address in found]
            for family, address in dict.fromkeys(addresses):
                self._check_plaintext_allowed(address)
                # If the kernel chooses the port for the first address, the other addresses use the same one.
                port = self._listen(family, address, port)
        except (OSError, UnicodeError) as error:
            self._close_listeners()
            raise TransportError(
                f"cannot listen for peers on {host}:{port}: {error}. What to do: set peer_listen to a free address of "
                f"this machine"
            ) from error
        except TransportError:
            self._close_listeners()
            raise
        has_started = self._events is not None
        if has_started:
            self._begin_accepting()
        return port

    def _listen(self, family: int, address: str, port: int) -> int:
        """Listen on one address and return the port. If ``port`` is 0, the kernel chooses it."""
        try:
            listener = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:
            return self._raise_unless_bound(error, port)
        try:
            listener.setblocking(False)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                # Let a listener on [::] accept IPv4 too, as the listener for agents does. Keep other IPv6 sockets
                # IPv6-only, because an empty host binds a separate socket for IPv4.
                listen_host, _ = self.settings.listen
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, listen_host != "::")
            listener.bind((address, port))
            listener.listen(128)
        except OSError as error:
            listener.close()
            return self._raise_unless_bound(error, port)
        self._listeners.append(listener)
        bound_host, bound_port = listener.getsockname()[:2]
        self.bound_to.append((bound_host, bound_port))
        return int(bound_port)

    def _raise_unless_bound(self, error: OSError, port: int) -> int:
        """Raise ``error``, unless the address is merely unavailable and another one is bound. Then return ``port``.

        A name such as localhost often also resolves to an address family that is disabled on this machine.
        """
        if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and self.bound_to:
            return port
        raise error

    def start(self, events: PeerEvents) -> None:
        self._events = events
        self._begin_accepting()
        for link in self.links.values():
            link.dialing = self._spawn(self._dial_forever(link))
        self._schedule_check(self.settings.sign_of_life_s / 2)

    def _begin_accepting(self) -> None:
        for listener in self._listeners:
            self.loop.add_reader(listener, self._accept, listener)

    async def stop(self, grace_s: float = 0.5) -> None:
        """Flush and close all connections, and abort those still open after ``grace_s``. Report no further events."""
        self._stopped = True
        if self._watch is not None:
            self._watch.cancel()
        self._close_listeners()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for link in self.links.values():
            link.current = None
        # The first pass lets active connections send their queued frames. The second aborts those that remain.
        for gracefully in (True, False):
            for connection in list(self._connections):
                connection.kill(gracefully=gracefully and connection.in_use)
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(grace_s):
                    await self._all_closed.wait()

    def _close_listeners(self) -> None:
        for pause in self._pauses.values():
            pause.cancel()
        for listener in self._listeners:
            self.loop.remove_reader(listener)
            listener.close()
        self._listeners.clear()

    def _spawn(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = self.loop.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._on_task_done)
        return task

    def _on_task_done(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.loop.call_exception_handler({"message": "a task of the peer transport failed", "exception": error})

    # -- methods for the node ------------------------------------------------------------------------------------------

    def send(self, peer: str, frame: bytes) -> bool:
        """Queue a frame. Return False if the peer is not connected, or is dropped because its queue is full."""
        if not 0 < len(frame) <= self.settings.frame_bytes_max:
            raise ValueError(f"a frame of {len(frame)} bytes; 1 to {self.settings.frame_bytes_max} are allowed")
        link = self.links.get(peer)
        connection = link.current if link is not None else None
        if connection is None:
            return False
        if connection.queue_bytes + LENGTH_BYTES + len(frame) > self.settings.queue_bytes_max:
            self.warn(
                "slow", peer, f"{peer} is too slow: {connection.queue_bytes} bytes are queued; connection dropped"
            )
            self.drop(connection, "queue", reset=False)
            return False
        connection.put(frame)
        self.counters.frames_sent += 1
        return True

    def connected(self, peer: str) -> bool:
        link = self.links.get(peer)
        return link is not None and link.current is not None

    def describe_unreachable(self, peer: str) -> str:
        """Return why the latest attempt to reach a peer failed, or "" if none has since it was last connected."""
        link = self.links.get(peer)
        return link.failure if link is not None else ""

    def flush(self) -> None:
        for link in self.links.values():
            if link.current is not None:
                link.current.flush()

    def set_address(self, peer: str, address: tuple[str, int]) -> None:
        """Change a peer's address, and dial it now if it is disconnected. An active connection is kept."""
        link = self.links[peer]
        link.addresses = [address]
        link.failures = 0
        link.hurry.set()

    def set_contacts(self, contacts: Contacts, addresses: Mapping[str, tuple[str, int]]) -> None:
        """Set the peers to dial and accept. Call this after ``start``. ``addresses`` holds their hosts and ports."""
        # If the log's only membership change was truncated, the voters in the settings apply again. New handshakes must
        # then check that each peer is configured with the same voters.
        is_only_change_undone = self.contacts.index and not contacts.index
        self.contacts = contacts
        for peer, address in addresses.items():
            link = self.links.setdefault(peer, Link(peer, []))
            address_is_new = link.addresses[:1] != [address]
            if address_is_new:
                self.set_address(peer, address)
                # Dials alternate between the address in the roster and the one in the settings.
                link.addresses.append(self.settings.peers.get(peer, address))
            if link.dialing is None:
                link.dialing = self._spawn(self._dial_forever(link))

        # Stop dialling former peers, and close their connections.
        for link in self.links.values():
            if link.peer not in addresses and link.dialing is not None:
                link.dialing.cancel()
                link.dialing = None
        for connection in list(self._connections):
            if not connection.introduced or connection.link is None:
                continue
            if is_only_change_undone or not contacts.admits(connection.link.peer, connection.about):
                self.drop(connection, "removed", reset=False)

    # -- dialling and accepting ----------------------------------------------------------------------------------------

    async def _dial_forever(self, link: Link) -> None:
        """Dial the peer, with backoff, whenever there is no active connection to it."""
        while True:
            await link.idle.wait()
            await self._wait_before_dialing(link)
            if link.current is None:
                link.failures += 1  # count each dial as failed until its connection has proved stable
                connection = await self._dial(link)
                if connection is not None:
                    await connection.done

    async def _wait_before_dialing(self, link: Link) -> None:
        """Wait for an exponential backoff with jitter, or until the peer's address changes."""
        settings = self.settings
        # The exponent is capped, so that the power cannot overflow a float during a long outage.
        delay_s = min(settings.backoff_max_s, settings.backoff_min_s * 2 ** min(link.failures, 16))
        delay_s *= self._rng.uniform(0.5, 1.0)
        if link.failures == 0 and self._handshake.is_senior_to(link.peer):
            # Both sides dial. The senior (the smaller id) goes first, so that the two dials rarely cross.
            delay_s = self._rng.uniform(0.0, settings.backoff_min_s / 4)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await link.hurry.wait()
        link.hurry.clear()

    async def _dial(self, link: Link) -> Connection | None:
        """Connect to the peer's next address in turn. On failure, log a warning and return None."""
        # ``failures`` already counts this dial, so the first dial uses the first address.
        host, port = link.addresses[(link.failures - 1) % len(link.addresses)]
        lookup_problem = ""
        try:
            # Resolve the host name on every dial, because the peer's IP address may have changed.
            found = await self._lookups.addresses(host, self.settings.connect_timeout_s)
        except HostLookupError as error:
            lookup_problem = str(error)
            found = self._lookups.last_known(host)
            if found:
                self.warn("lookup", link.peer, f"dialling {link.peer} at its last known address: {error}")
        if link.current is not None:
            return None  # The peer has dialled this node during the lookup.
        failure = ""
        for address in found[:_ADDRESSES_MAX]:
            try:
                self._check_plaintext_allowed(address)
                family, socket_address = _to_socket_address(address, port)
                return await self._connect(link, socket.socket(family, socket.SOCK_STREAM), socket_address)
            except (OSError, TransportError) as error:
                failure = _describe_dial_error(error, self.settings)
        self.counters.dials_failed += 1
        why = ", and ".join(filter(None, (failure, lookup_problem)))
        link.note_failure(f"{host}:{port}: {why}" if failure else why)
        self.warn("dial", link.peer, f"cannot reach {link.peer} at {host}:{port}: {why}")
        return None

    async def _connect(self, link: Link, sock: socket.socket, address: Any) -> Connection:
        """Connect ``sock`` and set up TLS. Return the connection without waiting for the peer's Hello."""
        connection: Connection | None = None
        try:
            sock.setblocking(False)
            _tune(sock, self.settings)
            async with asyncio.timeout(self.settings.connect_timeout_s):
                await self.loop.sock_connect(sock, address)
            connection = self._admit(Connection(self, link))
            # Unlike ``connection``, this name is never None, which the type checker requires inside the lambda.
            made = connection
            with _guard_ownership(sock):
                await self.loop.create_connection(
                    lambda: made,
                    sock=sock,
                    ssl=self._client_tls,
                    # Disable host name verification. The handshake checks the URI in the peer's certificate instead.
                    server_hostname="" if self._client_tls else None,
                    ssl_handshake_timeout=self.settings.introduction_timeout_s if self._client_tls else None,
                )
        except BaseException as error:
            # Once a transport exists, it owns the socket and closes it.
            if connection is None or connection.transport is None:
                sock.close()
            if connection is not None:
                if isinstance(error, ssl.SSLError):
                    self.count_rejection("tls")
                self._kill_unfinished(connection)
            raise
        return connection

    def _accept(self, listener: socket.socket) -> None:
        """Accept one pending connection.

        ``loop.sock_accept`` is not used, because it loses the connection if it is cancelled just as it completes.
        """
        try:
            sock, _ = listener.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return  # the client has already disconnected
        except OSError as error:  # usually a temporary shortage of file descriptors, so retry after a pause
            self.warn("accept", "", f"cannot accept peers: {error}")
            self.loop.remove_reader(listener)  # otherwise the pending connection would cause a busy loop
            delay_s = self._rng.uniform(0.05, 0.1)
            self._pauses[listener] = self.loop.call_later(
                delay_s, self.loop.add_reader, listener, self._accept, listener
            )
            return
        self._start_inbound(sock)

    def _start_inbound(self, sock: socket.socket) -> None:
        """Start the handshake on an accepted socket. Reject the oldest pending one if there are too many."""
        connection = self._admit(Connection(self, None))
        greeting = self._pending_handshakes[connection] = self._spawn(self._wrap_inbound(connection, sock))
        # Clean up in a callback and not in the task itself. A task that is cancelled before it starts runs no code, so
        # it could not close the socket.
        greeting.add_done_callback(functools.partial(self._on_inbound_wrapped, connection, sock))
        if len(self._pending_handshakes) > self.settings.strangers_max:
            self.reject(next(iter(self._pending_handshakes)), "crowded", "too many handshakes are pending")

    async def _wrap_inbound(self, connection: Connection, sock: socket.socket) -> None:
        """Attach an accepted socket to ``connection``, with TLS if it is configured."""
        try:
            sock.setblocking(False)
            _tune(sock, self.settings)
            await self.loop.connect_accepted_socket(
                lambda: connection,
                sock,
                ssl=self._server_tls,
                ssl_handshake_timeout=self.settings.introduction_timeout_s if self._server_tls else None,
            )
        except OSError as error:
            self.reject(connection, "tls" if isinstance(error, ssl.SSLError) else "ended", f"no TLS session: {error}")

    def _on_inbound_wrapped(self, connection: Connection, sock: socket.socket, task: asyncio.Task[None]) -> None:
        """Clean up if ``_wrap_inbound`` failed or was cancelled."""
        is_established = connection.transport is not None and not task.cancelled()
        if is_established:
            return
        if connection.transport is None:  # Otherwise the transport owns the socket.
            sock.close()
        self._kill_unfinished(connection)

    def _kill_unfinished(self, connection: Connection) -> None:
        """Close and forget a connection that was never fully established.

        uvloop does not call ``connection_lost`` for a connection that completes just as it is cancelled.
        """
        connection.kill()
        self.loop.call_soon(self.forget, connection)

    def _admit(self, connection: Connection) -> Connection:
        """Track a new connection until ``forget``, so that ``stop`` can close it and wait for it."""
        self._connections.add(connection)
        self._all_closed.clear()
        return connection

    def forget(self, connection: Connection) -> None:
        """Stop tracking a connection whose socket is closed."""
        self._pending_handshakes.pop(connection, None)
        self._connections.discard(connection)
        if not self._connections:
            self._all_closed.set()

    def _check_plaintext_allowed(self, address: str) -> None:
        if self._server_tls is None and not ipaddress.ip_address(address.partition("%")[0]).is_loopback:
            raise TransportError(
                f"{address} is not a loopback address, and insecure peers are allowed on loopback only"
            )

    # -- handshake -----------------------------------------------------------------------------------------------------

    def introduction(self) -> Introduction:
        assert self._events is not None
        return self._events.introduction()

    def peer_introduced(self, peer: str, about: Introduction) -> str:
        assert self._events is not None
        return self._events.peer_introduced(peer, about)

    def uses_tls(self) -> bool:
        return self._server_tls is not None

    def send_hello(self, connection: Connection) -> None:
        self._handshake.send_hello(connection)

    def mark_accepted(self, connection: Connection) -> None:
        self._handshake.mark_accepted(connection)

    def describe_rejection(self) -> str:
        """Return why peers recently rejected this node, or "" if they did not.

        Peers reject a node that is a duplicate process, has an outdated store, or is not a member.
        """
        return self._handshake.describe_rejection()

    def on_frame(self, connection: Connection, frame: bytes) -> None:
        """Deliver a complete frame to the node, or handle it as a handshake message if the connection is not active."""
        if self._handshake.consume(connection, frame):
            return
        assert connection.link is not None and self._events is not None
        self.counters.frames_received += 1
        self.counters.bytes_received += LENGTH_BYTES + len(frame)
        self._events.frame_received(connection.link.peer, frame)

    # -- the active connection -----------------------------------------------------------------------------------------

    def activate(self, connection: Connection, link: Link) -> None:
        """Make ``connection`` the peer's active connection in place of any earlier one, and notify the node."""
        assert self._events is not None
        if link.current is not None:
            self.drop(link.current, "replaced", reset=False)
        # The node must learn that the old connection has ended before it learns of the new one.
        self._announce_loss(link)
        self._pending_handshakes.pop(connection, None)
        connection.use()
        link.current = connection
        link.failure = ""
        link.seen = connection.nonce
        if connection.incarnation != self.met.get(link.peer):
            self.met[link.peer] = connection.incarnation
            self.on_met(link.peer, connection.incarnation)
        link.idle.clear()
        self.counters.connections += 1
        _log.info("connected to %s (%s)", link.peer, "dialled" if connection.dialed else "accepted")
        self._events.peer_connected(link.peer, connection.about)

    # -- closing connections, and keepalives ---------------------------------------------------------------------------

    def drop(self, connection: Connection, reason: str, *, reset: bool, gracefully: bool = False) -> None:
        """Close a connection, and notify the node if it was the active one.

        The notification is deferred, because the node itself may be the caller.
        """
        link = connection.link
        if connection.dead:
            return
        connection.kill(gracefully=gracefully)
        self._pending_handshakes.pop(connection, None)
        if link is None or link.current is not connection:
            return
        self.counters.dropped[reason] = self.counters.dropped.get(reason, 0) + 1
        link.current = None
        link.idle.set()
        # Only a connection that lasted resets the backoff. Otherwise a flapping peer would be dialled constantly.
        if self.loop.time() - connection.in_use_since >= self.settings.stable_s:
            link.failures = 0
        if not self._stopped:
            _log.info("connection to %s ended: %s", link.peer, reason)
            link.loss = reset
            self.loop.call_soon(self._announce_loss, link)

    def _announce_loss(self, link: Link) -> None:
        """Report the disconnect that ``drop`` has recorded, unless it has been reported already."""
        reset = link.loss  # whether the peer closed the connection, or None if there is nothing to report
        link.loss = None
        if reset is not None and not self._stopped:
            assert self._events is not None
            self._events.peer_disconnected(link.peer, reset=reset)

    def on_activity(self, now: float) -> None:
        """Run the keepalive check when data arrives.

        While heartbeats arrive regularly, the process then needs no separate wake-up for the check's timer.
        """
        if now - self._checked_on_data_at >= self.settings.sign_of_life_s / 2 and not self._stopped:
            self._checked_on_data_at = now
            self._check_peers(on_data=True)

    def _schedule_check(self, delay_s: float) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._check_due_at = self.loop.time() + delay_s
        self._watch = self.loop.call_later(delay_s, self._check_peers)

    def _check_peers(self, *, on_data: bool = False) -> None:
        """Send keepalives, report silent peers to the node, and disconnect peers that stay silent."""
        settings = self.settings
        now = self.loop.time()
        due_at = self._check_due_at
        assert self._events is not None
        # If this check runs late, this process was paused, and data from the peers may still be unread. After any
        # pause, report no peer as silent. After a long pause, also restart the silence timeouts.
        was_paused = now - due_at > settings.sign_of_life_s
        was_paused_long = now - due_at > settings.silence_s / 2
        keepalive_s = settings.sign_of_life_s * _AFTER_HEARTBEAT
        slack_max_s = settings.silence_s / 4
        least_slack_s = slack_max_s
        for link in self.links.values():
            connection = link.current
            if connection is None:
                continue
            # Slack is the extra silence that the node allows, as when the cluster is idle. The cap keeps keepalives
            # frequent enough that the peer does not drop the connection.
            slack_s = min(self._events.slack_s(link.peer), slack_max_s)
            least_slack_s = min(least_slack_s, slack_s)
            if was_paused_long:
                connection.received_at = now
            elif now - connection.received_at > settings.silence_s:
                self.warn("silent", link.peer, f"{link.peer} was silent for {settings.silence_s} s; connection dropped")
                self.drop(connection, "silent", reset=False)
                continue
            elif not was_paused and connection.became_silent(now - settings.doubt_s - slack_s):
                self._events.peer_silent(link.peer)
            if now - connection.sent_at >= keepalive_s + slack_s and not connection.queue:
                connection.send_keepalive()
        # While data arrives, it triggers the checks (``on_activity``), so the timer can wait longer.
        self._schedule_check(keepalive_s + least_slack_s if on_data else settings.sign_of_life_s / 2)

    # -- rejecting and logging -----------------------------------------------------------------------------------------

    def reject(self, connection: Connection, reason: str, message: str, *, gracefully: bool = False) -> None:
        """Close a connection that violated the protocol, and log a warning. It delivers no further frames."""
        if connection.dead:
            return
        self.count_rejection(reason)
        who = connection.link.peer if connection.link is not None else "an unknown host"
        if reason != "ended":  # do not log connections that merely closed, as port probes routinely do
            self.warn(reason, who, f"rejected a connection with {who}: {message}")
        if connection.dialed is not None:
            connection.dialed.note_failure(f"the connection failed: {message}")
        task = self._pending_handshakes.pop(connection, None)
        if task is not None and connection.transport is None and task is not asyncio.current_task(self.loop):
            task.cancel()  # there is no transport to close yet, so abort the TLS handshake
        self.drop(connection, "refused", reset=False, gracefully=gracefully)

    def count_rejection(self, reason: str) -> None:
        self.counters.refused[reason] = self.counters.refused.get(reason, 0) + 1

    def warn(self, reason: str, who: str, message: str) -> None:
        """Log at most one warning per reason and peer every ten seconds, so that remote hosts cannot flood the log."""
        now = self.loop.time()
        logged_at, withheld = self._logged_at.get((reason, who), (now - _LOG_INTERVAL_S, 0))
        if now - logged_at < _LOG_INTERVAL_S:
            self._logged_at[reason, who] = (logged_at, withheld + 1)
            return
        self._logged_at[reason, who] = (now, 0)
        _log.warning("%s%s", message, f" ({withheld} more like this)" if withheld else "")


def _to_socket_address(address: str, port: int) -> tuple[int, Any]:
    """Return the family and the socket address for an IP address. This asks no name server."""
    family, *_, found = socket.getaddrinfo(address, port, type=socket.SOCK_STREAM, flags=socket.AI_NUMERICHOST)[0]
    return family, found


def _describe_dial_error(error: Exception, settings: TransportSettings) -> str:
    if isinstance(error, ConnectionRefusedError):
        return "Connection refused"  # Each event loop has its own text.
    if isinstance(error, TimeoutError):
        return f"no answer within {settings.connect_timeout_s:g} s"
    return str(error) or type(error).__name__


@contextlib.contextmanager
def _guard_ownership(sock: socket.socket) -> Iterator[None]:
    """Prevent a double close while the event loop takes ownership of ``sock``.

    If the connection breaks at that moment, uvloop closes the descriptor without updating the socket object. The object
    would later close the same descriptor number, which may by then belong to the log store.
    """
    inode = os.fstat(sock.fileno()).st_ino
    try:
        yield
    finally:
        was_closed_by_loop = sock.fileno() != -1 and _inode(sock.fileno()) != inode
        if was_closed_by_loop:
            sock.detach()


def _inode(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


def _tune(sock: socket.socket, settings: TransportSettings) -> None:
    """Disable Nagle's algorithm, and enable TCP keepalives and the TCP user timeout."""
    sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    for option, value in (
        ("TCP_KEEPIDLE", 1),
        ("TCP_KEEPINTVL", 1),
        ("TCP_KEEPCNT", max(1, int(settings.silence_s))),
        ("TCP_USER_TIMEOUT", int(settings.silence_s * 1_000)),
    ):
        if hasattr(socket, option):
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, option), value)
