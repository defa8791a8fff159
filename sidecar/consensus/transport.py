"""Frames between the nodes of one cluster: TCP with mutual TLS, one connection in use for each pair of nodes.

Wire
  A frame is four bytes of length (big endian) and as many bytes. Length 0 is a sign of life and is not delivered. A
  length over the limit ends the connection before anything of the frame is kept. Before a connection is introduced,
  the limit is that of an introduction: a kilobyte.

Introduction
  acceptor -> dialer   Hello with a nonce
  dialer -> acceptor   Hello that gives the nonce back: the dialer is alive now, this is not an old connection's buffer
  senior -> junior     Welcome. The senior is the node with the smaller id, whoever dialled.
  Both check magic, cluster and node id, and that the certificate of the other side names just this cluster and node
  (SAN URI ``tenure://<cluster>/<node>``). The address of the other side proves nothing and is not looked at.

Versions
  A Hello tells the release, the feature level, and the range of message versions that its node speaks. A release that
  tells none of this speaks version 1. Two nodes use the highest version that both speak. They refuse each other only
  when there is none, so during an upgrade every node can talk to every other.

Which connection is in use
  Both sides dial while they have none. Only the senior decides, so that the two never choose differently: what it
  welcomes is in use, and replaces what was. Of its own dials it drops those that come too late. A junior that dials
  while the senior has a connection with it has either lost that one (then the new one replaces it), or its dial and
  the senior's welcome have crossed (then the new one is dropped). The junior's Hello tells which: it names the process
  life of the junior and the last connection it was welcomed on. So a half-open connection is healed by the first dial,
  and dialling at once makes nothing flap.
  A connection that is not in use any more is dead: nothing is delivered from it, and the node hears
  ``peer_disconnected`` before it hears ``peer_connected`` again.

Two processes with one node id
  Each Hello names the store (random, made with it; empty from a version that does not name it). Whoever has a
  connection in use with a node refuses, junior and senior alike, a Hello of the same id from another store, or from a
  copy of it (another opening), and says so with Refused. First come, first served, and only while that connection
  lives: a node that comes back is let in as soon as the connection of its old process has ended, after ``silence_s`` at
  the latest.
  Who is refused cannot know which of the two is the right one, so it goes on, says ``displaced`` and dials again. But
  a process that no peer has accepted since it started, refused for ``displaced_after_s``, does nobody a service, and
  might be let in when the other one loses a connection: ``on_displaced`` is called, and it should end.
  A senior that dials welcomes before it can be refused; until the junior's first sign of life it is not accepted.

An older copy of a node's data
  A Hello tells the incarnation of the store, and the one whose memory this life ``continues`` (0: the node was no voter
  and had promised nothing). Each side remembers durably which incarnation of a peer was connected last. A peer that
  continues an earlier one has forgotten what it voted and acknowledged since: it is refused as ``outdated``, told so,
  and ends at once, because a peer that knows less might count its votes. Emptied, it is let in.
  Not seen: a copy made since the node's last start, and an older store whose last opening is later by the wall clock
  than the first one of its successor.

Members that change
  The node tells whom to dial and to let in (``set_contacts``, see members.py). A peer may have two addresses, one from
  the roster and one from the settings: dials try them in turn. A Hello names the founders of the cluster, and both
  sides must agree on them. The exception is a node that began empty and meets a cluster whose members have changed.
  A node that is no member is told so with Refused, and dials on: it may be added.

Signs of life
  A side that has sent nothing for ``sign_of_life_s`` sends one, and a peer that is silent for ``doubt_s`` is doubted.
  The node adds slack to both times while its leader rests, and between two followers.

Bounds: frame, write queue of a peer (over it the connection is dropped: a slow peer has to catch up), strangers in
introduction (over it the oldest is dropped, so that slow ones cannot lock out the honest), time for connecting and for
introduction, and time without a sign of life.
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
from typing import Any, cast
from urllib.parse import quote

import msgspec

from sidecar.consensus.members import Contacts
from sidecar.consensus.messages import agreed_protocol
from sidecar.consensus.ports import SILENT_RELEASE, Introduction, PeerEvents

VERSION = 1  # of the introduction itself: release 0.1.0 refuses any other, so it stays. ``protocols`` is what counts
FIRST_RELEASE = "0.1.0"  # says nothing of its version
HELLO_BYTES_MAX = 1_024

_MAGIC = "tenure-peer"
_NONCE_BYTES = 16
_LENGTH_BYTES = 4
_WRITE_BYTES = 1 << 20  # handed to the socket's own buffer at a time; the rest waits in our bounded queue
_ADDRESSES_MAX = 4  # of one name, tried in one dial
_LOG_INTERVAL_S = 10.0
_AFTER_HEARTBEAT = 1.1  # of sign_of_life_s: a heartbeat with the same period comes first
_SIGN_OF_LIFE = bytes(_LENGTH_BYTES)

_log = logging.getLogger("tenure.transport")


class TransportError(Exception):
    """The transport cannot be set up: address in use or not ours, or plaintext where it is not allowed."""


class TransportSettings(msgspec.Struct, frozen=True, kw_only=True):
    """Who we are and the bounds of every connection."""

    cluster_id: str
    node_id: str
    listen: tuple[str, int]  # host, port; port 0 takes a free one
    peers: Mapping[str, tuple[str, int]]  # the others: id to host, port
    insecure: bool = False  # plaintext, on loopback only
    frame_bytes_max: int = 8 << 20
    queue_bytes_max: int = 32 << 20
    strangers_max: int = 32
    connect_timeout_s: float = 2.0
    introduction_timeout_s: float = 3.0
    backoff_min_s: float = 0.05
    backoff_max_s: float = 1.0
    stable_s: float = 2.0  # a connection that lasted this long lets the back-off start anew
    sign_of_life_s: float = 0.1
    doubt_s: float = 0.4  # without any byte from the other side: the node is told that it may be gone
    silence_s: float = 4.0  # the same: the connection is given up
    welcome_s: float = 1.0  # by then a welcome has arrived, and a sign of life come back
    store_id: bytes = b""  # the same for each life of a store, another one for another store; empty: not told
    incarnation: int = 0  # of the store, grows with each opening; 0: not told
    continues: int = 0  # the incarnation whose memory this one began with; 0: it had promised nothing
    met: Mapping[str, int] = {}  # of each peer, the incarnation that was connected last
    displaced_after_s: float = 10.0  # more than twice silence_s: by then the connection of a dead process has ended


class TransportCounters(msgspec.Struct):
    """Only grows, for metrics. ``refused`` and ``dropped`` have a small fixed set of reasons."""

    connections: int = 0
    dials_failed: int = 0
    frames_sent: int = 0
    bytes_sent: int = 0
    frames_received: int = 0
    bytes_received: int = 0
    refused: dict[str, int] = {}
    dropped: dict[str, int] = {}


class _Hello(msgspec.Struct, frozen=True, tag="hello", kw_only=True):
    magic: str
    version: int
    cluster_id: str
    node_id: str
    life: bytes  # random, of this process
    nonce: bytes  # the acceptor's, given back by the dialer; from then on the name of the connection
    seen: bytes  # the name of the connection that was last in use with the other side, empty for none
    store: bytes = b""
    incarnation: int = 0
    continues: int = 0
    voters: tuple[str, ...] = ()  # the founders, as the sender knows them; empty from a version that does not tell
    joins: bool = False  # it began empty and has no roster, so ``voters`` only says where it looks for the cluster
    about: Introduction = SILENT_RELEASE

    def protocols(self) -> tuple[int, int]:
        """The versions of messages that the sender speaks."""
        return self.about.protocols if self.version == VERSION else (self.version, self.version)


class _Welcome(msgspec.Struct, frozen=True, tag="welcome"):
    pass


class _Refused(msgspec.Struct, frozen=True, tag="refused"):
    """Another process of your node id is connected, or was, with newer data. Only sent to who named a store, and so
    knows this."""

    outdated: bool = False
    no_member: bool = False  # neither: the roster lacks your node id


_decode = msgspec.msgpack.Decoder(_Hello | _Welcome | _Refused).decode


def identity_uri(cluster_id: str, node_id: str) -> str:
    """What the certificate of a node carries as a subject alternative name."""
    return f"tenure://{quote(cluster_id, safe='')}/{quote(node_id, safe='')}"


class _Link:
    """One peer: where it is, and the connection in use, if any."""

    def __init__(self, peer: str, addresses: list[tuple[str, int]]) -> None:
        self.peer = peer
        self.addresses = addresses  # none for a node that is only let in
        self.dialing: asyncio.Task[None] | None = None
        self.current: _Connection | None = None
        self.loss: bool | None = None  # ``reset`` of a loss that the node has not heard of yet
        self.idle = asyncio.Event()  # set while there is no connection in use
        self.idle.set()
        self.hurry = asyncio.Event()
        self.seen = b""
        self.failures = 0
        # Since when, and when last, this peer has told us that another process has our id; -inf for never.
        self.displaced_since = self.displaced_at = float("-inf")
        self.refusal = _Refused()  # the last one


class _Connection(asyncio.Protocol):
    """One TCP connection, from either side. ``link`` is set as soon as it is known whose it is meant to be."""

    def __init__(self, owner: TcpPeerTransport, dialed: _Link | None) -> None:
        self.owner = owner
        self.dialed = dialed
        self.link = dialed
        self.transport: asyncio.Transport | None = None
        self.dead = False
        self.in_use = False
        self.introduced = False
        self.confirmed = False  # something came after the welcome: the junior uses it
        self.accepted = False  # the other side uses it as well
        self.store = b""  # of the other side
        self.incarnation = self.continues = 0  # of that store
        self.about = SILENT_RELEASE  # what the other side says of its version
        self.nonce = os.urandom(_NONCE_BYTES)
        self.life = b""  # of the other side
        self.done: asyncio.Future[None] = owner.loop.create_future()  # in use, or dead
        self.deadline = owner.loop.call_later(
            owner.settings.introduction_timeout_s, owner.refuse, self, "timeout", "it took too long"
        )
        self.in_use_since = 0.0
        self.received_at = self.sent_at = owner.loop.time()
        self.queue: list[bytes] = []
        self.queue_bytes = 0
        self._doubted_at = 0.0  # ``received_at`` when a silence was told last
        self._paused = False
        self._buffer = bytearray()
        self._limit = HELLO_BYTES_MAX

    # -- from asyncio --------------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's TLS transport is an asyncio.Transport in all but name.
        self.transport = cast(asyncio.Transport, transport)
        if self.dead:
            self.transport.abort()
            return
        self.transport.set_write_buffer_limits(high=_WRITE_BYTES)
        if self.dialed is None:
            self.owner.introduce(self)

    def data_received(self, data: bytes) -> None:
        if self.dead:
            return
        self.received_at = self.owner.loop.time()
        self.confirmed = self.in_use
        if self._buffer:
            self._buffer += data
            used = self._deliver(self._buffer)
            del self._buffer[:used]
        else:
            used = self._deliver(data)
            self._buffer += data[used:]
        if self.dead:
            self._buffer.clear()
        elif self.in_use:
            self.owner.woken(self.received_at)

    def _deliver(self, data: bytes | bytearray) -> int:
        """Deliver the whole frames at the front of ``data``; returns how many bytes they took."""
        start, end = 0, len(data)
        while not self.dead and end - start >= _LENGTH_BYTES:
            length = int.from_bytes(data[start : start + _LENGTH_BYTES], "big")
            if length > self._limit:
                self.owner.refuse(self, "oversized", f"a frame of {length} bytes, {self._limit} are allowed")
                break
            stop = start + _LENGTH_BYTES + length
            if stop > end:
                break
            if length:
                self.owner.received(self, bytes(data[start + _LENGTH_BYTES : stop]))
            elif self.in_use and not self.accepted:
                self.owner.accepted(self)
            start = stop
        return start

    def pause_writing(self) -> None:
        self._paused = True

    def resume_writing(self) -> None:
        self._paused = False
        self.flush()

    def connection_lost(self, exc: Exception | None) -> None:
        # Unreachable and timed out are our own conclusions; an end or a reset is the other side's doing.
        reset = exc is None or isinstance(exc, ConnectionError | ssl.SSLEOFError | ssl.SSLZeroReturnError)
        if not self.in_use and isinstance(exc, ssl.SSLError):  # TLS 1.3: how a dialler hears that it was refused
            self.owner.refuse(self, "tls", f"no TLS session: {exc}")
        elif not self.in_use:
            self.owner.refuse(self, "ended", "it was closed before the introduction was over")
        self.owner.drop(self, "reset" if reset else "failed", reset=reset)
        self.owner.forget(self)

    # -- for the owner -------------------------------------------------------------------------------------------------

    def put(self, frame: bytes) -> None:
        self.queue += (len(frame).to_bytes(_LENGTH_BYTES, "big"), frame)
        self.queue_bytes += _LENGTH_BYTES + len(frame)

    def show_life(self) -> None:
        self.queue.append(_SIGN_OF_LIFE)
        self.queue_bytes += _LENGTH_BYTES
        self.flush()

    def falls_silent(self, since: float) -> bool:
        """Whether nothing has come since then; True once for each silence."""
        if self.received_at >= since or self._doubted_at == self.received_at:
            return False
        self._doubted_at = self.received_at
        return True

    def flush(self) -> None:
        while self.queue and not self._paused and not self.dead and self.transport is not None:
            if self.queue_bytes <= _WRITE_BYTES:
                data, self.queue = b"".join(self.queue), []
            else:
                data = self._take_some()
            self.queue_bytes -= len(data)
            self.sent_at = self.owner.loop.time()
            self.owner.counters.bytes_sent += len(data)
            self.transport.write(data)

    def _take_some(self) -> bytes:
        count = size = 0
        while size < _WRITE_BYTES and count < len(self.queue):
            size += len(self.queue[count])
            count += 1
        data = b"".join(self.queue[:count])
        del self.queue[:count]
        return data

    def use(self) -> None:
        self.in_use = True
        self.in_use_since = self.received_at = self.owner.loop.time()
        self._limit = self.owner.settings.frame_bytes_max
        self.deadline.cancel()
        self._finish()

    def kill(self, *, gently: bool = False) -> None:
        """Nothing is delivered from here on. Gently: what was queued still leaves."""
        if gently:
            self.flush()
        self.dead = True
        self.deadline.cancel()
        self.queue.clear()
        self.queue_bytes = 0
        self._finish()
        if self.transport is not None:
            if gently:
                self.transport.close()
            else:
                self.transport.abort()

    def _finish(self) -> None:
        if not self.done.done():
            self.done.set_result(None)


class TcpPeerTransport:
    """PeerTransport over TCP. ``open``, then ``start``, then ``stop``; all on one event loop."""

    def __init__(
        self,
        settings: TransportSettings,
        server_tls: ssl.SSLContext | None = None,
        client_tls: ssl.SSLContext | None = None,
        rng: random.Random | None = None,
    ) -> None:
        """Without TLS contexts ``settings.insecure`` must be set. Both contexts must demand certificates.
        Must be called in a running event loop. Raises TransportError."""
        self.settings = settings
        self._contacts = Contacts(dict.fromkeys(settings.peers, ""), tuple(sorted((settings.node_id, *settings.peers))))
        self.is_empty: Callable[[], bool] = lambda: False  # whether the node is neither a founder nor admitted yet
        self.loop = asyncio.get_running_loop()
        self.counters = TransportCounters()
        self._server_tls = server_tls
        self._client_tls = client_tls
        self._rng = rng or random.Random()
        self._links = {peer: _Link(peer, [address]) for peer, address in settings.peers.items()}
        self._events: PeerEvents | None = None
        self._listeners: list[socket.socket] = []
        self._pauses: dict[socket.socket, asyncio.TimerHandle] = {}  # listeners that accept nobody for a moment
        self.bound_to: list[tuple[str, int]] = []
        self._tasks: set[asyncio.Task[None]] = set()
        self._strangers: dict[_Connection, asyncio.Task[None]] = {}  # in order of arrival
        self._connections: set[_Connection] = set()  # whose socket is open
        self._all_closed = asyncio.Event()
        self._all_closed.set()
        self._logged_at: dict[tuple[str, str], tuple[float, int]] = {}
        self._life = os.urandom(_NONCE_BYTES)
        self._watch: asyncio.TimerHandle | None = None
        self._woken_at = float("-inf")
        self._stopped = False
        self._ever_accepted = False
        self.on_displaced: Callable[[str], None] = lambda reason: None  # may be called more than once
        self._met = dict(settings.met)
        # A peer's new incarnation: to be durable before anything that follows from what the peer says leaves.
        self.on_met: Callable[[str, int], None] = lambda peer, incarnation: None
        self._check_settings()

    def _check_settings(self) -> None:
        if self.settings.node_id in self._links:
            raise TransportError(f"{self.settings.node_id} is this node, and cannot be its own peer")
        if self._server_tls is not None and self._client_tls is not None:
            self.use_tls(self._server_tls, self._client_tls)
        elif not self.settings.insecure:
            raise TransportError("peers talk with mutual TLS. What to do: give certificate, key and authority")

    def use_tls(self, server: ssl.SSLContext, client: ssl.SSLContext) -> None:
        """For connections from now on; those that are open stay. Raises TransportError when it is not strict enough."""
        for context in (server, client):
            if context.verify_mode is not ssl.CERT_REQUIRED or context.minimum_version < ssl.TLSVersion.TLSv1_2:
                raise TransportError("the TLS contexts of peers must demand certificates, and TLS 1.2 or newer")
        self._server_tls, self._client_tls = server, client

    # -- life ----------------------------------------------------------------------------------------------------------

    def open(self) -> int:
        """Bind and listen; returns the port. Nothing is accepted before ``start``. Raises TransportError."""
        host, port = self.settings.listen
        try:
            found = socket.getaddrinfo(host or None, port, type=socket.SOCK_STREAM, flags=socket.AI_PASSIVE)
            for family, address in dict.fromkeys((entry[0], str(entry[4][0])) for entry in found):
                self._allow_plaintext(address)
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
        if self._events is not None:
            self._begin_accepting()
        return port

    def _listen(self, family: int, address: str, port: int) -> int:
        try:
            listener = socket.socket(family, socket.SOCK_STREAM)
        except OSError as error:
            return self._unless_bound(error, port)
        try:
            listener.setblocking(False)
            listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            if family == socket.AF_INET6:
                # [::] alone serves IPv4, too, as for agents. An empty host has an address of each family.
                listener.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, self.settings.listen[0] != "::")
            listener.bind((address, port))
            listener.listen(128)
        except OSError as error:
            listener.close()
            return self._unless_bound(error, port)
        self._listeners.append(listener)
        self.bound_to.append(listener.getsockname()[:2])
        return int(self.bound_to[-1][1])

    def _unless_bound(self, error: OSError, port: int) -> int:
        """A name such as localhost often has a second address, of a family that is switched off on this machine."""
        if error.errno in (errno.EADDRNOTAVAIL, errno.EAFNOSUPPORT) and self.bound_to:
            return port
        raise error

    def start(self, events: PeerEvents) -> None:
        self._events = events
        self._begin_accepting()
        for link in self._links.values():
            link.dialing = self._spawn(self._dial_forever(link))
        self._look_in(self.settings.sign_of_life_s / 2)

    def _begin_accepting(self) -> None:
        for listener in self._listeners:
            self.loop.add_reader(listener, self._accept, listener)

    async def stop(self, grace_s: float = 0.5) -> None:
        """Send what is queued, close everything, wait for the ends at most ``grace_s``. The node hears nothing more."""
        self._stopped = True
        if self._watch is not None:
            self._watch.cancel()
        self._close_listeners()
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        for link in self._links.values():
            link.current = None
        for gently in (True, False):
            for connection in list(self._connections):
                connection.kill(gently=gently and connection.in_use)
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
        task.add_done_callback(self._ended)
        return task

    def _ended(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        error = None if task.cancelled() else task.exception()
        if error is not None:
            self.loop.call_exception_handler({"message": "a task of the peer transport failed", "exception": error})

    # -- for the node --------------------------------------------------------------------------------------------------

    def send(self, peer: str, frame: bytes) -> bool:
        if not 0 < len(frame) <= self.settings.frame_bytes_max:
            raise ValueError(f"a frame of {len(frame)} bytes; 1 to {self.settings.frame_bytes_max} are allowed")
        link = self._links.get(peer)
        connection = link.current if link is not None else None
        if connection is None:
            return False
        if connection.queue_bytes + _LENGTH_BYTES + len(frame) > self.settings.queue_bytes_max:
            self._warn(
                "slow", peer, f"{peer} does not keep up: {connection.queue_bytes} bytes wait; connection dropped"
            )
            self.drop(connection, "queue", reset=False)
            return False
        connection.put(frame)
        self.counters.frames_sent += 1
        return True

    def connected(self, peer: str) -> bool:
        link = self._links.get(peer)
        return link is not None and link.current is not None

    def flush(self) -> None:
        for link in self._links.values():
            if link.current is not None:
                link.current.flush()

    def set_address(self, peer: str, address: tuple[str, int]) -> None:
        """The next dial goes there, at once if there is no connection. One in use stays: identity is what counts."""
        link = self._links[peer]
        link.addresses = [address]
        link.failures = 0
        link.hurry.set()

    def set_contacts(self, contacts: Contacts, addresses: Mapping[str, tuple[str, int]]) -> None:
        """After ``start``. ``addresses``: those of the contacts, as host and port."""
        undone = self._contacts.index and not contacts.index  # the settings count again, so all must agree on them
        self._contacts = contacts
        for peer, address in addresses.items():
            link = self._links.setdefault(peer, _Link(peer, []))
            if link.addresses[:1] != [address]:
                self.set_address(peer, address)
                link.addresses.append(self.settings.peers.get(peer, address))
            link.dialing = link.dialing or self._spawn(self._dial_forever(link))
        for link in self._links.values():
            if link.peer not in addresses and link.dialing is not None:
                link.dialing.cancel()
                link.dialing = None
        for connection in list(self._connections):
            known = connection.link if connection.introduced else None
            if known is not None and (undone or not contacts.admits(known.peer, connection.about)):
                self.drop(connection, "removed", reset=False)

    # -- dialling and accepting ----------------------------------------------------------------------------------------

    async def _dial_forever(self, link: _Link) -> None:
        while True:
            await link.idle.wait()
            await self._wait_before_dialing(link)
            if link.current is None:
                link.failures += 1  # until it proves stable
                connection = await self._dial(link)
                if connection is not None:
                    await connection.done

    async def _wait_before_dialing(self, link: _Link) -> None:
        settings = self.settings
        delay_s = min(settings.backoff_max_s, settings.backoff_min_s * 2 ** min(link.failures, 16))
        delay_s *= self._rng.uniform(0.5, 1.0)
        if link.failures == 0 and self._senior_to(link.peer):
            delay_s = self._rng.uniform(0.0, settings.backoff_min_s / 4)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(delay_s):
                await link.hurry.wait()
        link.hurry.clear()

    async def _dial(self, link: _Link) -> _Connection | None:
        host, port = link.addresses[(link.failures - 1) % len(link.addresses)]
        reason: Exception = OSError("the name has no address")
        try:
            async with asyncio.timeout(self.settings.connect_timeout_s):
                found = await self.loop.getaddrinfo(host, port, type=socket.SOCK_STREAM)  # anew for each dial
        except (OSError, UnicodeError) as error:
            found, reason = [], error
        for family, _, protocol, _, address in found[:_ADDRESSES_MAX]:
            try:
                self._allow_plaintext(str(address[0]))
                return await self._connect(link, socket.socket(family, socket.SOCK_STREAM, protocol), address)
            except (OSError, TransportError) as error:
                reason = error
        self.counters.dials_failed += 1
        self._warn("dial", link.peer, f"cannot reach {link.peer} at {host}:{port}: {reason or type(reason).__name__}")
        return None

    async def _connect(self, link: _Link, sock: socket.socket, address: Any) -> _Connection:
        connection: _Connection | None = None
        try:
            sock.setblocking(False)
            _tune(sock, self.settings)
            async with asyncio.timeout(self.settings.connect_timeout_s):
                await self.loop.sock_connect(sock, address)
            connection = self._admit(_Connection(self, link))
            made = connection
            with _given_away(sock):
                await self.loop.create_connection(
                    lambda: made,
                    sock=sock,
                    ssl=self._client_tls,
                    server_hostname="" if self._client_tls else None,  # the SAN URI is checked instead of a host name
                    ssl_handshake_timeout=self.settings.introduction_timeout_s if self._client_tls else None,
                )
        except BaseException as error:
            if connection is None or connection.transport is None:
                sock.close()
            if connection is not None:
                if isinstance(error, ssl.SSLError):
                    self._count_refused("tls")
                self._kill_unfinished(connection)
            raise
        return connection

    def _accept(self, listener: socket.socket) -> None:
        """Somebody waits. Not ``sock_accept``: it loses the connection when it is cancelled as it completes."""
        try:
            sock, _ = listener.accept()
        except (BlockingIOError, InterruptedError, ConnectionAbortedError):
            return  # gone again
        except OSError as error:  # out of descriptors, mostly: it passes, and listening must go on
            self._warn("accept", "", f"cannot accept peers: {error}")
            self.loop.remove_reader(listener)  # it would report the one that waits without a pause
            delay_s = self._rng.uniform(0.05, 0.1)
            self._pauses[listener] = self.loop.call_later(
                delay_s, self.loop.add_reader, listener, self._accept, listener
            )
            return
        self._meet(sock)

    def _meet(self, sock: socket.socket) -> None:
        connection = self._admit(_Connection(self, None))
        greeting = self._strangers[connection] = self._spawn(self._greet(connection, sock))
        # Not in the task itself: one that is cancelled before its first step would leave the socket open.
        greeting.add_done_callback(functools.partial(self._greeted, connection, sock))
        if len(self._strangers) > self.settings.strangers_max:
            self.refuse(next(iter(self._strangers)), "crowded", "too many that do not introduce themselves")

    async def _greet(self, connection: _Connection, sock: socket.socket) -> None:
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
            self.refuse(connection, "tls" if isinstance(error, ssl.SSLError) else "ended", f"no TLS session: {error}")

    def _greeted(self, connection: _Connection, sock: socket.socket, task: asyncio.Task[None]) -> None:
        if connection.transport is None:
            sock.close()
        elif not task.cancelled():
            return
        self._kill_unfinished(connection)

    def _kill_unfinished(self, connection: _Connection) -> None:
        """Not by ``connection_lost``: uvloop does not call it for a connection made in the moment of a cancellation."""
        connection.kill()
        self.loop.call_soon(self.forget, connection)

    def _admit(self, connection: _Connection) -> _Connection:
        self._connections.add(connection)
        self._all_closed.clear()
        return connection

    def forget(self, connection: _Connection) -> None:
        """Its socket is closed."""
        self._strangers.pop(connection, None)
        self._connections.discard(connection)
        if not self._connections:
            self._all_closed.set()

    def _allow_plaintext(self, address: str) -> None:
        if self._server_tls is None and not ipaddress.ip_address(address.partition("%")[0]).is_loopback:
            raise TransportError(
                f"{address} is not a loopback address, and insecure peers are allowed on loopback only"
            )

    def _senior_to(self, peer: str) -> bool:
        return self.settings.node_id < peer

    # -- introduction --------------------------------------------------------------------------------------------------

    def introduce(self, connection: _Connection) -> None:
        """Send our Hello."""
        assert self._events is not None
        hello = _Hello(
            magic=_MAGIC,
            version=VERSION,
            cluster_id=self.settings.cluster_id,
            node_id=self.settings.node_id,
            life=self._life,
            nonce=connection.nonce,
            seen=connection.dialed.seen if connection.dialed is not None else b"",
            store=self.settings.store_id,
            incarnation=self.settings.incarnation,
            continues=self.settings.continues,
            voters=self._contacts.founders,
            joins=self._joins(),
            about=self._events.introduction(),
        )
        connection.put(msgspec.msgpack.encode(hello))
        connection.flush()

    def received(self, connection: _Connection, frame: bytes) -> None:
        """A whole frame of a connection that is not dead."""
        if connection.in_use and not connection.accepted:
            refusal = _refusal(frame)
            if refusal is not None:
                self._displaced_by(connection, refusal)
                return
            self.accepted(connection)
        if connection.in_use:
            assert connection.link is not None and self._events is not None
            self.counters.frames_received += 1
            self.counters.bytes_received += _LENGTH_BYTES + len(frame)
            self._events.frame_received(connection.link.peer, frame)
            return
        try:
            message = _decode(frame)
        except msgspec.DecodeError:
            self.refuse(connection, "garbage", "bytes that are no introduction")
            return
        if isinstance(message, _Hello) and not connection.introduced:
            self._hello(connection, message)
        elif isinstance(message, _Welcome) and connection.introduced:
            self._welcomed(connection)
        elif isinstance(message, _Refused) and connection.introduced:
            self._displaced_by(connection, message)
        else:
            self.refuse(connection, "garbage", "an introduction in the wrong order")

    def _hello(self, connection: _Connection, hello: _Hello) -> None:
        objection = self._objection(connection, hello)
        if objection is not None:
            tell = objection[0] == "unknown" and self._contacts.committed_index > 0 and connection.dialed is None
            if tell:
                connection.put(msgspec.msgpack.encode(_Refused(no_member=True)))
            self.refuse(connection, *objection, gently=tell)
            return
        link = connection.link = self._links.setdefault(hello.node_id, _Link(hello.node_id, []))
        connection.introduced, connection.life, connection.nonce = True, hello.life, hello.nonce
        connection.store, connection.incarnation, connection.continues = hello.store, hello.incarnation, hello.continues
        connection.about = hello.about
        # Whom we dialled does not know yet who we are: it hears it when it dials.
        if self._turned_away(connection, link, tell=connection.dialed is None):
            return
        if connection.dialed is not None:
            if link.current is not None:  # the other side's dial was faster
                self.drop(connection, "late", reset=False)
                return
            self.introduce(connection)
        elif self._senior_to(link.peer) and self._crossed(link.current, hello):
            self.drop(connection, "late", reset=False)
            return
        if self._senior_to(link.peer):
            connection.put(msgspec.msgpack.encode(_Welcome()))
            connection.flush()
            self._use(connection, link)

    def _turned_away(self, connection: _Connection, link: _Link, *, tell: bool) -> bool:
        """Refuse who has the right name but not the right store. Returns whether it was."""
        met = self._met.get(link.peer, 0)
        if self._is_a_double(connection, link.current):
            reason, words = (
                "double",
                "another process runs as this node, with another data folder, and is connected",
            )
            advice = "stop the wrong one, each needs a node_id of its own"
        elif 0 < connection.continues < met != connection.incarnation:
            reason, words = "outdated", "it comes with an older copy of its data than it had"
            advice = "put the newer one back, or empty its data folder, and it rejoins by itself"
        else:
            return False
        if tell:
            connection.put(msgspec.msgpack.encode(_Refused(reason == "outdated")))
        self.refuse(connection, reason, f"{words}: {advice}", gently=True)
        return True

    @staticmethod
    def _is_a_double(connection: _Connection, current: _Connection | None) -> bool:
        """A folder is locked by its process: another opening of it, while the first one lives, is of a copy."""
        if current is None or not (connection.store and current.store):
            return False
        return (connection.store, connection.incarnation) != (current.store, current.incarnation)

    def _crossed(self, current: _Connection | None, hello: _Hello) -> bool:
        """Whether the junior that sent this will find our welcome on the current connection, or already has."""
        if current is None or hello.life != current.life or hello.seen == current.nonce:
            return False
        age_s = self.loop.time() - current.in_use_since
        return current.confirmed or age_s < self.settings.welcome_s

    def _objection(self, connection: _Connection, hello: _Hello) -> tuple[str, str] | None:
        """Why this introduction is refused: a reason for the counter, and words for the log."""
        ours = self.settings
        if hello.magic != _MAGIC:
            return "garbage", "bytes that are no introduction"
        assert self._events is not None
        about = self._events.introduction()
        if agreed_protocol(about.protocols, hello.protocols()) is None:
            return "version", _too_far_apart(ours.node_id, about, hello)
        if hello.cluster_id != ours.cluster_id:
            return (
                "cluster",
                f"a node of cluster {hello.cluster_id!r}; this one is of {ours.cluster_id!r}: check addresses",
            )
        if hello.node_id == ours.node_id:
            return "own", f"it has our own id {ours.node_id!r}: an address leads here, or two nodes have one id"
        if not self._contacts.admits(hello.node_id, hello.about):
            return "unknown", f"node {hello.node_id!r} is not in our list of peers"
        one_joins = (hello.joins and self._contacts.index) or (self._joins() and hello.about.roster_index)
        if hello.voters not in ((), self._contacts.founders) and not one_joins:
            theirs, known = ", ".join(hello.voters), ", ".join(self._contacts.founders)
            if self._contacts.index or hello.about.roster_index:
                return "voters", f"its cluster was founded by {theirs}, ours by {known}: a new member must start empty"
            return "voters", f"its peers are {theirs}, ours are {known}: all nodes must have the same list"
        if connection.dialed is not None and connection.dialed.peer != hello.node_id:
            return "other", f"the address of {connection.dialed.peer!r} leads to {hello.node_id!r}: check addresses"
        if connection.dialed is None and hello.nonce != connection.nonce:
            return "garbage", "an introduction that does not answer ours"
        if not self._certified(connection, hello):
            return "certificate", f"its certificate does not name node {hello.node_id!r} of {hello.cluster_id!r}"
        return None

    def _joins(self) -> bool:
        return self.is_empty() and not self._contacts.index

    def _certified(self, connection: _Connection, hello: _Hello) -> bool:
        if self._server_tls is None:
            return True
        assert connection.transport is not None
        certificate = connection.transport.get_extra_info("ssl_object").getpeercert() or {}
        return ("URI", identity_uri(hello.cluster_id, hello.node_id)) in certificate.get("subjectAltName", ())

    def _welcomed(self, connection: _Connection) -> None:
        link = connection.link
        assert link is not None
        if self._senior_to(link.peer):
            self.refuse(connection, "garbage", "a welcome from a node that has no say in it")
        elif not self._turned_away(connection, link, tell=True):  # else the other one was faster
            self._use(connection, link)
            self.accepted(connection)
            connection.show_life()

    # -- the connection in use -----------------------------------------------------------------------------------------

    def _use(self, connection: _Connection, link: _Link) -> None:
        assert self._events is not None
        if link.current is not None:
            self.drop(link.current, "replaced", reset=False)
        self._announce_loss(link)
        self._strangers.pop(connection, None)
        connection.use()
        link.current = connection
        link.seen = connection.nonce
        if connection.incarnation not in (0, self._met.get(link.peer)):
            self._met[link.peer] = connection.incarnation
            self.on_met(link.peer, connection.incarnation)
        link.idle.clear()
        self.counters.connections += 1
        _log.info("connected to %s (%s)", link.peer, "dialled" if connection.dialed else "accepted")
        self._events.peer_connected(link.peer, connection.about)

    # -- two processes with our id -------------------------------------------------------------------------------------

    def accepted(self, connection: _Connection) -> None:
        """The other side uses this connection, too."""
        assert connection.link is not None
        connection.accepted = self._ever_accepted = True
        connection.link.displaced_since = connection.link.displaced_at = float("-inf")

    def displaced(self) -> str:
        """Empty, or who says (lately) that another process has our node id, or that our data is an older copy."""
        told_since = self.loop.time() - self.settings.silence_s  # a dial comes more often than that
        by = sorted(link.peer for link in self._links.values() if link.displaced_at > told_since)
        if not by:
            return ""
        if all(self._links[peer].refusal.no_member for peer in by):
            if any(link.current is not None and link.current.accepted for link in self._links.values()):
                return ""  # those that refuse it may be behind, or were removed themselves
            return (
                f"{', '.join(by)} refused this process: {self.settings.node_id} is no member of the cluster. What to "
                f"do: if it was removed, stop it; if it is new, run 'tenure cluster add' on a member"
            )
        if any(self._links[peer].refusal.outdated for peer in by):
            return (
                f"{', '.join(by)} refused this process: its data folder is an older copy of what node "
                f"{self.settings.node_id} had, and has forgotten what was acknowledged since. What to do: put the "
                f"newer folder back; or, if a majority of the cluster is up without this node, move this one away and "
                f"start with an empty one and without bootstrap: it fetches everything from the others"
            )
        return (
            f"{', '.join(by)} refused this process: another one runs (or did a moment ago) as node "
            f"{self.settings.node_id}, with a data folder of its own. What to do: stop the wrong one; each needs a "
            f"node_id of its own"
        )

    def _displaced_by(self, connection: _Connection, refusal: _Refused) -> None:
        link, now = connection.link, self.loop.time()
        assert link is not None
        if now - link.displaced_at > self.settings.silence_s or link.refusal.no_member:
            link.displaced_since = now
        link.displaced_at, link.refusal = now, refusal
        if words := self.displaced():
            self._warn("displaced", link.peer, words)
        self._count_refused("displaced")
        self.drop(connection, "displaced", reset=False)
        useless = not self._ever_accepted and now - link.displaced_since >= self.settings.displaced_after_s
        if refusal.outdated or (useless and not refusal.no_member):
            self.on_displaced(self.displaced())

    # -- the end of a connection ---------------------------------------------------------------------------------------

    def drop(self, connection: _Connection, reason: str, *, reset: bool, gently: bool = False) -> None:
        """End a connection. If it was in use, the node hears of it soon: not now, because this may be its own call."""
        link = connection.link
        if connection.dead:
            return
        connection.kill(gently=gently)
        self._strangers.pop(connection, None)
        if link is None or link.current is not connection:
            return
        self.counters.dropped[reason] = self.counters.dropped.get(reason, 0) + 1
        link.current = None
        link.idle.set()
        if self.loop.time() - connection.in_use_since >= self.settings.stable_s:
            link.failures = 0
        if not self._stopped:
            _log.info("connection to %s ended: %s", link.peer, reason)
            link.loss = reset
            self.loop.call_soon(self._announce_loss, link)

    def _announce_loss(self, link: _Link) -> None:
        reset, link.loss = link.loss, None
        if reset is not None and not self._stopped:
            assert self._events is not None
            self._events.peer_disconnected(link.peer, reset=reset)

    def woken(self, now: float) -> None:
        """A wake-up costs more than a look. So while heartbeats or their answers arrive, they replace the timer."""
        if now - self._woken_at >= self.settings.sign_of_life_s / 2 and not self._stopped:
            self._woken_at = now
            self._look_after(woken=True)

    def _look_in(self, delay_s: float) -> None:
        if self._watch is not None:
            self._watch.cancel()
        self._look_due_at = self.loop.time() + delay_s
        self._watch = self.loop.call_later(delay_s, self._look_after)

    def _look_after(self, *, woken: bool = False) -> None:
        """Show every peer that we live; doubt those that do not show it, and give them up in the end."""
        settings, now, due_at = self.settings, self.loop.time(), self._look_due_at
        assert self._events is not None
        # We slept, not they: what they sent is still to be read.
        late, stalled = now - due_at > settings.sign_of_life_s, now - due_at > settings.silence_s / 2
        sign_s, least_slack_s = settings.sign_of_life_s * _AFTER_HEARTBEAT, settings.silence_s / 4
        for link in self._links.values():
            connection = link.current
            if connection is None:
                continue
            slack_s = min(self._events.slack_s(link.peer), settings.silence_s / 4)
            least_slack_s = min(least_slack_s, slack_s)
            if stalled:
                connection.received_at = now
            elif now - connection.received_at > settings.silence_s:
                self._warn(
                    "silent", link.peer, f"{link.peer} was silent for {settings.silence_s} s; connection dropped"
                )
                self.drop(connection, "silent", reset=False)
                continue
            elif not late and connection.falls_silent(now - settings.doubt_s - slack_s):
                self._events.peer_silent(link.peer)
            if now - connection.sent_at >= sign_s + slack_s and not connection.queue:
                connection.show_life()
        self._look_in(sign_s + least_slack_s if woken else settings.sign_of_life_s / 2)

    # -- what went wrong -----------------------------------------------------------------------------------------------

    def refuse(self, connection: _Connection, reason: str, words: str, *, gently: bool = False) -> None:
        """End a connection that broke the rules, with a warning. Nothing it sent was delivered, or will be."""
        if connection.dead:
            return
        self._count_refused(reason)
        who = connection.link.peer if connection.link is not None else "a stranger"
        if reason != "ended":  # a probe of the port, or a dial that came too late: everyday
            self._warn(reason, who, f"refused a connection with {who}: {words}")
        task = self._strangers.pop(connection, None)
        if task is not None and connection.transport is None and task is not asyncio.current_task(self.loop):
            task.cancel()  # still in the TLS handshake
        self.drop(connection, "refused", reset=False, gently=gently)

    def _count_refused(self, reason: str) -> None:
        self.counters.refused[reason] = self.counters.refused.get(reason, 0) + 1

    def _warn(self, reason: str, who: str, words: str) -> None:
        """At most one line for each reason and peer in ten seconds: what others send must not fill our disk."""
        now = self.loop.time()
        logged_at, withheld = self._logged_at.get((reason, who), (now - _LOG_INTERVAL_S, 0))
        if now - logged_at < _LOG_INTERVAL_S:
            self._logged_at[reason, who] = (logged_at, withheld + 1)
            return
        self._logged_at[reason, who] = (now, 0)
        _log.warning("%s%s", words, f" ({withheld} more like this)" if withheld else "")


def _refusal(frame: bytes) -> _Refused | None:
    try:
        message = _decode(frame)
    except msgspec.DecodeError:
        return None
    return message if isinstance(message, _Refused) else None


def _too_far_apart(node_id: str, about: Introduction, hello: _Hello) -> str:
    ours, theirs = about.protocols, hello.protocols()
    older = node_id if ours[1] < theirs[0] else hello.node_id
    return (
        f"{hello.node_id} runs release {hello.about.release or FIRST_RELEASE}, which speaks versions {theirs[0]} to "
        f"{theirs[1]} of the messages between nodes; {node_id} runs {about.release or FIRST_RELEASE}, which speaks "
        f"{ours[0]} to {ours[1]}. What to do: upgrade {older}, one release after the other if its notes say so"
    )


@contextlib.contextmanager
def _given_away(sock: socket.socket) -> Iterator[None]:
    """While the event loop takes ``sock`` over. uvloop closes the descriptor of a connection that breaks in that very
    moment and does not tell the object, which would close it once more: by then it may be the log's."""
    inode = os.fstat(sock.fileno()).st_ino
    try:
        yield
    finally:
        if sock.fileno() != -1 and _inode(sock.fileno()) != inode:
            sock.detach()


def _inode(descriptor: int) -> int | None:
    try:
        return os.fstat(descriptor).st_ino
    except OSError:
        return None


def _tune(sock: socket.socket, settings: TransportSettings) -> None:
    """No delay for small frames, and the kernel's own watch over a silent other side."""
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
