"""TCP proxies between nodes, which can be partitioned, slowed down and reset without root privileges.

Node i reaches node j only through the link i->j, so the links determine the network that the nodes see. A partition
blocks the traffic in one or both directions.

1. A held direction delivers nothing: no data, no end of stream and no reset. New connections hang, as they do when a
   network drops packets. A refused connection would give the node more information than a real partition does.
2. Data sent in a held direction is delayed, not lost, as with TCP retransmission. It arrives when the partition heals,
   unless the sender has given up by then.
3. A direction is a (sender, receiver) pair. The link i->j carries data from i to j and responses from j to i. The
   direction (i, j) therefore applies to two links: the one that i dialled and the one that j dialled.
4. Data is never reordered. As in TCP, a delayed byte holds up all later bytes.

A proxied connection has two ``Endpoint`` sockets. Each forwards what it reads to the other one, its ``far`` end, under
the conditions of its direction, its ``way``.
"""

from __future__ import annotations

import asyncio
import contextlib
import random
import socket
import struct
from collections import deque
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from typing import cast

from sidecar.dev.ports import bind

DIAL_TIMEOUT_S = 2.0
# Maximum bytes in flight in one direction of a connection. Beyond this the sender blocks, as with TCP's window.
IN_FLIGHT_BYTES_MAX = 1 << 20
# With a rate limit, data is delivered in chunks. A chunk holds as many bytes as the rate allows in PIECE_S seconds. A
# chunk is never smaller than one packet.
PIECE_S = 0.02
PIECE_BYTES_MIN = 1_460
# The SO_LINGER value that makes close() send a TCP reset. The peer of a killed process sees the same reset.
RESET = struct.pack("ii", 1, 0)
END_OF_STREAM = b""

Direction = tuple[str, str]
"""The sender and the receiver."""


@dataclass(frozen=True)
class LinkConditions:
    """The network conditions in one direction. The defaults describe a healthy link."""

    held: bool = False
    latency_ms: int = 0
    jitter_ms: int = 0  # Maximum random extra latency.
    kbytes_per_s: int = 0  # Rate limit, or 0 for none.
    loss_percent: int = 0  # Packet loss. These proxies ignore it, as it only applies to packet-level networks.


HEALTHY = LinkConditions()


class Flow:
    """One direction of a link, shared by all of the link's connections."""

    def __init__(self) -> None:
        self.condition = HEALTHY
        self.free_at_s = 0.0  # With a rate limit, the time at which all data queued so far will have been sent.
        self.ends: set[Endpoint] = set()
        self._open = asyncio.Event()
        self._open.set()

    def shape(self, condition: LinkConditions) -> None:
        """Apply new conditions. Unless they hold the traffic, deliver the data that has been waiting."""
        self.condition = condition
        self.free_at_s = 0.0
        if condition.held:
            self._open.clear()
            return
        self._open.set()
        for end in list(self.ends):
            end.deliver()

    async def passing(self) -> None:
        """Wait as long as a packet would need: until the direction is open, and then for its latency."""
        await self._open.wait()
        await asyncio.sleep(self.condition.latency_ms / 1000)


class Endpoint(asyncio.Protocol):
    """One of the two sockets of a proxied connection.

    It forwards the data that it receives to the other socket, ``far``, with the delays and limits of its direction.
    """

    def __init__(self, way: Flow) -> None:
        self.far: Endpoint | None = None
        self._way = way
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        # (delivery time, data or END_OF_STREAM)
        self._in_flight: deque[tuple[float, bytes]] = deque()
        self._in_flight_bytes = 0
        self._timer: asyncio.TimerHandle | None = None
        self._reading = True
        self._far_is_full = False
        self._closed = False
        way.ends.add(self)

    def join(self, far: Endpoint) -> None:
        """Connect this socket with ``far`` and start forwarding in both directions."""
        self.far = far
        far.far = self
        self.deliver()
        far.deliver()

    # -- asyncio callbacks ---------------------------------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self._transport = cast(asyncio.Transport, transport)

    def data_received(self, data: bytes) -> None:
        """Forward the data now if nothing delays it. Otherwise queue it in pieces, each with its delivery time."""
        condition = self._way.condition
        now_s = self._loop.time()
        is_delayed = condition is not HEALTHY or self._in_flight or self._far_is_full
        if self.far and not is_delayed:
            self.far.write(data)
            return
        latency_s = (condition.latency_ms + random.uniform(0, condition.jitter_ms)) / 1000
        # A rate of 0 means no limit. Under a limit, each piece is sent after the previous one (``free_at_s``).
        bytes_per_s = condition.kbytes_per_s * 1000
        piece_bytes = max(PIECE_BYTES_MIN, int(bytes_per_s * PIECE_S)) if bytes_per_s else len(data)
        for start in range(0, len(data), piece_bytes):
            piece = data[start : start + piece_bytes]
            sending_s = len(piece) / bytes_per_s if bytes_per_s else 0
            self._way.free_at_s = max(now_s, self._way.free_at_s) + sending_s
            self._enqueue(self._way.free_at_s + latency_s, piece)
        self.deliver()

    def eof_received(self) -> bool:
        self.connection_lost(None)
        return True  # Stay open for writing until the other side learns that the stream has ended.

    def connection_lost(self, exc: Exception | None) -> None:
        """Queue the end of the stream behind the data in flight."""
        self._enqueue(self._loop.time() + self._way.condition.latency_ms / 1000, END_OF_STREAM)
        self.deliver()

    def pause_writing(self) -> None:
        """Stop the other endpoint from forwarding to this socket, whose write buffer is full."""
        if self.far:
            self.far._far_is_full = True

    def resume_writing(self) -> None:
        if self.far:
            self.far._far_is_full = False
            self.far.deliver()

    # -- forwarding ----------------------------------------------------------------------------------------------------

    def _enqueue(self, due_s: float, data: bytes) -> None:
        """Queue data for delivery at ``due_s``, but never ahead of earlier data (rule 4)."""
        if self._in_flight:
            previous_due_s, _ = self._in_flight[-1]
            due_s = max(due_s, previous_due_s)
        self._in_flight.append((due_s, data))
        self._in_flight_bytes += len(data)
        if self._in_flight_bytes > IN_FLIGHT_BYTES_MAX:
            self._set_reading(wanted=False)

    def deliver(self) -> None:
        """Forward the data that is due, in order, and set a timer for the rest."""
        if self._timer:
            self._timer.cancel()
            self._timer = None
        while self._in_flight and self.far:
            if self._way.condition.held or self._far_is_full or self._closed:
                break
            due_s, data = self._in_flight[0]
            # A link that has healed delivers its delayed data at once.
            if self._way.condition is not HEALTHY and due_s > self._loop.time():
                self._timer = self._loop.call_at(due_s, self.deliver)
                break
            self._in_flight.popleft()
            self._in_flight_bytes -= len(data)
            if data == END_OF_STREAM:
                self.reset()
                return
            self.far.write(data)
        if self._in_flight_bytes <= IN_FLIGHT_BYTES_MAX:
            self._set_reading(wanted=True)

    def _set_reading(self, *, wanted: bool) -> None:
        """Resume or pause reading from this socket. A pause eventually blocks the sender."""
        if wanted != self._reading and self._transport and not self._transport.is_closing():
            self._reading = wanted
            if wanted:
                self._transport.resume_reading()
            else:
                self._transport.pause_reading()

    def write(self, data: bytes) -> None:
        if self._transport and not self._transport.is_closing():
            self._transport.write(data)

    def part(self) -> None:
        """Close only this side of the connection. Data from the other side is no longer delivered."""
        if self.far is not None:
            self.far.far = None
        self.far = None
        self.reset()

    def reset(self) -> None:
        """Close both sides of the connection immediately, with a TCP reset."""
        for end in (self, self.far):
            if end is not None and not end._closed:
                end._closed = True
                end._way.ends.discard(end)
                if end._timer:
                    end._timer.cancel()
                end._close()

    def _close(self) -> None:
        if self._transport is not None:
            # None if the socket is already closed.
            sock: socket.socket | None = self._transport.get_extra_info("socket")
            if sock is not None:
                with contextlib.suppress(OSError):
                    sock.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET)
            self._transport.abort()


class Link:
    """The proxy that ``source`` dials to reach ``target``."""

    def __init__(self, source: str, target: str, target_port: int) -> None:
        self.source = source
        self.target = target
        self.ways: dict[Direction, Flow] = {(source, target): Flow(), (target, source): Flow()}
        self._target_port = target_port
        self._socket = bind()
        self.port: int = self._socket.getsockname()[1]
        self._server: asyncio.Server | None = None
        self._dials: set[asyncio.Task[None]] = set()

    async def start(self) -> None:
        self._server = await asyncio.get_running_loop().create_server(self.accept, sock=self._socket)

    async def stop(self) -> None:
        if self._server is not None:
            self._server.close()
        self._socket.close()
        for dial in self._dials:
            dial.cancel()
        await asyncio.gather(*self._dials, return_exceptions=True)
        self.reset()

    def reset(self) -> None:
        for way in self.ways.values():
            for end in list(way.ends):
                end.reset()

    def forget(self) -> None:
        """Close all connections on the target's side only, like a NAT gateway that has lost its table.

        The source is not notified. It receives nothing more on these connections until ``remember`` resets them.
        """
        for end in list(self.ways[self.target, self.source].ends):
            end.part()

    def remember(self) -> None:
        """Reset the source's side of the connections that ``forget`` has closed."""
        for end in list(self.ways[self.source, self.target].ends):
            if end.far is None:
                end.reset()

    def accept(self) -> Endpoint:
        """Proxy a connection from ``source``. It may have been accepted on this link's port or on another port."""
        near = Endpoint(self.ways[self.source, self.target])
        dial = asyncio.get_running_loop().create_task(self._dial(near))
        self._dials.add(dial)
        dial.add_done_callback(self._dials.discard)
        return near

    async def _dial(self, near: Endpoint) -> None:
        """Connect ``near`` to the target, after one round trip as in TCP's handshake. Reset it on failure."""
        try:
            for way in self.ways.values():
                await way.passing()
            loop = asyncio.get_running_loop()
            answers = self.ways[self.target, self.source]
            dial = loop.create_connection(lambda: Endpoint(answers), "127.0.0.1", self._target_port)
            _, far = await asyncio.wait_for(dial, DIAL_TIMEOUT_S)
            near.join(far)
        except OSError:  # Includes TimeoutError.
            near.reset()


class Mesh:
    """The links between all pairs of nodes on this machine."""

    def __init__(self, ports: Mapping[str, int]) -> None:
        self._ports = dict(ports)
        self.links = {(a, b): Link(a, b, ports[b]) for a in ports for b in ports if a != b}
        self._conditions: dict[Direction, LinkConditions] = {}

    def peers(self, node: str) -> dict[str, str]:
        """Return the ``peers`` setting for ``node``: its own listen address, and a link's address for each peer."""
        addresses = {}
        for other, listen_port in self._ports.items():
            port = listen_port if other == node else self.links[node, other].port
            addresses[other] = f"127.0.0.1:{port}"
        return addresses

    async def start(self) -> None:
        for link in self.links.values():
            await link.start()

    async def stop(self) -> None:
        for link in self.links.values():
            await link.stop()

    def shape(self, conditions: Mapping[Direction, LinkConditions]) -> None:
        """Replace the conditions of all directions. Directions that are not listed become healthy."""
        self._conditions = dict(conditions)
        for link in self.links.values():
            for direction, way in link.ways.items():
                way.shape(self._conditions.get(direction, HEALTHY))

    def reset(self, pairs: Iterable[Direction]) -> None:
        """Reset the connections between each pair of nodes, whichever node opened them.

        The nodes can reconnect immediately.
        """
        for one, other in pairs:
            self.links[one, other].reset()
            self.links[other, one].reset()

    def partition(self, node: str, *, one_way: bool = False) -> None:
        """Partition a node, in addition to existing partitions. With ``one_way``, block only the data it sends."""
        cut = {}
        for sender, receiver in self.links:
            blocked_ends = (sender,) if one_way else (sender, receiver)
            if node in blocked_ends:
                cut[sender, receiver] = LinkConditions(held=True)
        self.shape(self._conditions | cut)

    def heal(self) -> None:
        self.shape({})

    def cut_off(self, node: str) -> str:
        """Return "full" or "one-way" if the node is partitioned, else an empty string."""
        held = {pair for pair, condition in self._conditions.items() if condition.held}
        working = self.links.keys() - held
        can_send = any(sender == node for sender, _ in working)
        if can_send:
            return ""
        can_receive = any(receiver == node for _, receiver in working)
        return "one-way" if can_receive else "full"
