"""The simulated network between nodes: one connection per pair of hosts, FIFO in each direction, with fault injection.

A ``Link`` is one connection. Frames arrive in order or not at all. Each end receives OPEN, then frames, then CLOSE. A
connection that has been replaced delivers nothing more.

The faults are:

* ``partition`` blocks traffic, and the connection eventually times out.
* ``hold`` delays traffic, which arrives in order once the hold is lifted.
* ``reset`` closes the connection. The oldest frames in flight may still arrive, and the rest are lost.
* ``narrow`` limits the bandwidth, so that each frame waits for those before it.
* ``delay_lookups`` delays a host's new connections, as a slow name server does.

If a partition or hold lasts long enough, the transport notifies its node that the peer is silent.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from chaos.sim.profiles import SECOND, Shape
from chaos.sim.world.world import Host, HostState, World
from sidecar.consensus.ports import SILENT_RELEASE, Introduction

_OPEN = object()
_CLOSE_RESET = object()
_CLOSE_QUIET = object()

SILENCE_US = 400_000  # time without traffic after which the transport reports a peer as silent


class Link:
    """One connection. ``queue[host]`` holds the items in flight to that host."""

    __slots__ = ("about", "ends", "last_us", "number", "open", "queue", "severed")

    def __init__(self, number: int, ends: tuple[str, str], now_us: int, about: dict[str, Introduction]) -> None:
        self.number = number
        self.ends = ends
        self.about = about  # the version information that each end sent when it connected
        self.open = {ends[0]: False, ends[1]: False}
        self.severed = False  # true once either side has closed; anything sent afterwards is lost
        self.queue: dict[str, deque[tuple[int, object]]] = {ends[0]: deque(), ends[1]: deque()}
        self.last_us = {ends[0]: now_us, ends[1]: now_us}

    def other(self, host: str) -> str:
        return self.ends[1] if host == self.ends[0] else self.ends[0]


class Network:
    def __init__(self, world: World, shape: Shape) -> None:
        self.world = world
        self.shape = shape
        self.frames = 0
        # (host, peer) -> the connection that the host is currently using. The two ends may disagree.
        self.current: dict[tuple[str, str], Link] = {}
        self._blocked: dict[tuple[str, str], int] = {}  # direction -> how many faults block it
        self._held: dict[tuple[str, str], int] = {}
        self._stalled: dict[tuple[str, str], list[Link]] = {}
        self._dialing: dict[tuple[str, str], bool] = {}
        self._bytes_per_s: dict[tuple[str, str], int] = {}  # of the narrow directions
        self._lookup_us: dict[str, int] = {}  # of the hosts with slow lookups
        self._links = 0

    # ---- used by processes

    def connected(self, host: str, peer: str) -> bool:
        link = self.current.get((host, peer))
        return link is not None and link.open[host]

    def send(self, host: str, peer: str, frame: object, size_bytes: int) -> bool:
        link = self.current.get((host, peer))
        if link is None or not link.open[host]:
            self.world.reach("send without a connection")
            return False
        if link.severed:
            # Report success but drop the frame. A real sender also does not know yet that the connection is closed.
            return True
        if len(link.queue[peer]) >= self.shape.link_frames_max:
            self.world.detail(host, f"queue to {peer} is full, connection dropped")
            self.world.reach("queue full")
            self._close_end(link, host, reset=False)
            return False
        self.frames += 1
        low_us, high_us = self.shape.latency_us
        arrival_us = self.world.now_us + self.world.between(low_us, high_us) + size_bytes // self.shape.bytes_per_us
        if bytes_per_s := self._bytes_per_s.get((host, peer)):
            arrival_us = max(arrival_us, link.last_us[peer]) + size_bytes * SECOND // bytes_per_s
        self._enqueue(link, peer, arrival_us, frame)
        return True

    def _enqueue(self, link: Link, to: str, arrival_us: int, item: object) -> None:
        arrival_us = max(arrival_us, link.last_us[to])
        link.last_us[to] = arrival_us
        link.queue[to].append((arrival_us, item))
        self.world.after(arrival_us - self.world.now_us, lambda: self._arrive(link, to))

    def _arrive(self, link: Link, to: str) -> None:
        """Deliver the items that are due, in order. If the direction is stalled, ``_resume`` retries later."""
        direction = (link.other(to), to)
        queue = link.queue[to]
        while queue and queue[0][0] <= self.world.now_us:
            if direction in self._blocked or direction in self._held:
                waiting = self._stalled.setdefault(direction, [])
                if not any(link is known for known in waiting):
                    waiting.append(link)
                return
            self._deliver(link, to, queue.popleft()[1])

    def _deliver(self, link: Link, to: str, item: object) -> None:
        host = self.world.hosts[to]
        peer = link.other(to)
        if item is _OPEN:
            host.run(host.life, lambda: self._on_open(link, host, peer))
        elif item is _CLOSE_RESET or item is _CLOSE_QUIET:
            host.run(host.life, lambda: self._on_close(link, host, peer, reset=item is _CLOSE_RESET))
        else:
            host.run(host.life, lambda: self._on_frame(link, host, peer, item))

    def _on_frame(self, link: Link, host: Host, peer: str, frame: object) -> None:
        if self.current.get((host.name, peer)) is not link or not link.open[host.name]:
            return
        if host.process is not None:
            host.process.frame_received(peer, frame)

    def _on_open(self, link: Link, host: Host, peer: str) -> None:
        if link.severed:
            return
        old = self.current.get((host.name, peer))
        if old is not None and old.number > link.number:
            return
        if not self._admits(host, peer, link.about[peer]) or not self._shake_hands(host, self.world.hosts[peer]):
            self._close_end(link, host.name, reset=False)
            return
        if old is not None and old.open[host.name]:
            old.open[host.name] = False
            self.world.reach("connection replaced")
            if host.process is not None:
                host.process.peer_disconnected(peer, False)
        self.current[host.name, peer] = link
        link.open[host.name] = True
        if host.process is not None:
            self.world.detail(host.name, f"connected to {peer} (connection {link.number})")
            host.process.peer_connected(peer, link.about[peer])

    def _on_close(self, link: Link, host: Host, peer: str, *, reset: bool) -> None:
        if link.open[host.name] and self.current.get((host.name, peer)) is link:
            del self.current[host.name, peer]
            link.open[host.name] = False
            self.world.detail(host.name, f"lost {peer} (connection {link.number}, {'reset' if reset else 'gave up'})")
            if host.process is not None:
                host.process.peer_disconnected(peer, reset)
        if not self.connected(host.name, peer):
            self._dial_later(host.name, peer)

    def _close_end(self, link: Link, host_name: str, *, reset: bool) -> None:
        """Close the connection on one host. The peer sees a reset as soon as traffic can reach it."""
        host = self.world.hosts[host_name]
        peer = link.other(host_name)
        if not link.severed:
            link.severed = True
            self._enqueue(link, peer, self.world.now_us + self.world.between(*self.shape.latency_us), _CLOSE_RESET)
        host.after(0, lambda: self._on_close(link, host, peer, reset=reset))

    # ---- dialling

    def host_up(self, host: Host) -> None:
        for other in self.world.hosts:
            if other != host.name:
                self._dial_later(host.name, other)

    def _admits(self, host: Host, peer: str, about: Introduction) -> bool:
        return host.process is None or host.process.admits(peer, about)

    def _shake_hands(self, host: Host, peer: Host) -> bool:
        return host.process is None or peer.process is None or host.process.shake_hands(peer.process)

    def contacts_changed(self, host: Host) -> None:
        """Disconnect from removed members and dial new ones, as the real transport does."""
        for (own, peer), link in list(self.current.items()):
            if own == host.name and not self._admits(host, peer, link.about[peer]):
                self._close_end(link, own, reset=False)
        self.host_up(host)

    def _dial_later(self, one: str, two: str) -> None:
        pair = (one, two) if one < two else (two, one)
        if pair in self._dialing:
            return
        self._dialing[pair] = True
        delay_us = self.world.between(*self.shape.redial_us) + max(self._lookup_us.get(end, 0) for end in pair)
        if self.world.calm:
            delay_us = min(delay_us, self.shape.redial_us[0] + 200_000)
        self.world.after(delay_us, lambda: self._dial(pair))

    def _dial(self, pair: tuple[str, str]) -> None:
        del self._dialing[pair]
        one, two = pair
        hosts = self.world.hosts
        if hosts[one].state is HostState.DOWN or hosts[two].state is HostState.DOWN:
            return  # the host that is down will dial when it boots
        forward = self.current.get((one, two))
        backward = self.current.get((two, one))
        if forward is not None and forward is backward and forward.open[one] and forward.open[two]:
            return
        if (one, two) in self._blocked or (two, one) in self._blocked:
            self._dial_later(one, two)
            return
        self._links += 1
        processes = {end: hosts[end].process for end in pair}
        about = {end: process.introduction() if process else SILENT_RELEASE for end, process in processes.items()}
        if not (self._admits(hosts[one], two, about[two]) and self._admits(hosts[two], one, about[one])):
            # One host does not accept the other as a peer. Do not retry now, because both dial again
            # when they start or the membership changes.
            return
        link = Link(self._links, pair, self.world.now_us, about)
        for old in (forward, backward):
            if old is not None and not old.severed:
                old.severed = True
        for end in pair:
            self._enqueue(link, end, self.world.now_us + self.world.between(*self.shape.latency_us), _OPEN)

    # ---- faults

    def host_down(self, host: Host, *, silent: bool) -> None:
        """Close the connections of a crashed host.

        Peers normally get a reset. If ``silent`` is true (a power cut), they notice only after the idle timeout.
        """
        for name in self.world.hosts:
            if name == host.name:
                continue
            mine = self.current.pop((host.name, name), None)
            theirs = self.current.get((name, host.name))
            for link in (mine, theirs):
                if link is None or link.severed:
                    continue
                link.severed = True
                link.open[host.name] = False
                link.queue[host.name].clear()
                quiet_us = self.world.between(*self.shape.idle_timeout_us)
                delay_us = quiet_us if silent else self.world.between(*self.shape.latency_us)
                item = _CLOSE_QUIET if silent else _CLOSE_RESET
                self._enqueue(link, name, self.world.now_us + delay_us, item)

    def reset(self, one: str, two: str) -> None:
        """Reset the connection. In each direction, a random number of the oldest frames in flight still arrives."""
        seen: list[Link] = []
        for link in (self.current.get((one, two)), self.current.get((two, one))):
            if link is None or link.severed or any(link is known for known in seen):
                continue
            seen.append(link)
            link.severed = True
            for end in link.ends:
                queue = link.queue[end]
                kept = self.world.between(0, len(queue))
                while len(queue) > kept:
                    queue.pop()
                delay_us = self.world.between(*self.shape.latency_us)
                self._enqueue(link, end, self.world.now_us + delay_us, _CLOSE_RESET)

    def partition(self, directions: list[tuple[str, str]]) -> Callable[[], None]:
        """Block these directions, so that receivers eventually time out. Return a function that lifts the partition."""
        for direction in directions:
            self._blocked[direction] = self._blocked.get(direction, 0) + 1
            source, target = direction
            link = self.current.get((target, source))
            if link is not None:
                self._give_up_later(link, target, direction)
            self._notice_later(direction)
        return lambda: self._lift(self._blocked, directions)

    def _give_up_later(self, link: Link, host: str, direction: tuple[str, str]) -> None:
        def give_up() -> None:
            if direction in self._blocked and link.open[host] and self.current.get((host, direction[0])) is link:
                self._close_end(link, host, reset=False)

        self.world.after(self.world.between(*self.shape.idle_timeout_us), give_up)

    def _notice_later(self, direction: tuple[str, str]) -> None:
        source = direction[0]
        host = self.world.hosts[direction[1]]

        def notice() -> None:
            silent = direction in self._blocked or direction in self._held
            if silent and self.connected(host.name, source) and host.process is not None:
                self.world.reach("silence noticed")
                host.process.peer_silent(source)

        host.after(SILENCE_US, notice)

    def hold(self, directions: list[tuple[str, str]]) -> Callable[[], None]:
        """Delay all traffic in these directions. Return a function that delivers the delayed traffic in order."""
        for direction in directions:
            self._held[direction] = self._held.get(direction, 0) + 1
            self._notice_later(direction)
        return lambda: self._lift(self._held, directions)

    def narrow(self, directions: list[tuple[str, str]], bytes_per_s: int) -> Callable[[], None]:
        """Limit the bandwidth of these directions. Return a function that lifts all such limits."""
        self._bytes_per_s |= dict.fromkeys(directions, bytes_per_s)
        return self._bytes_per_s.clear

    def delay_lookups(self, host: str, delay_us: int) -> Callable[[], None]:
        """Delay the new connections of a host. Return a function that lifts all such delays."""
        self._lookup_us[host] = delay_us
        return self._lookup_us.clear

    def _lift(self, faults: dict[tuple[str, str], int], directions: list[tuple[str, str]]) -> None:
        for direction in directions:
            left = faults.get(direction, 0) - 1
            if left > 0:
                faults[direction] = left
            else:
                faults.pop(direction, None)
                self._resume(direction)

    def _resume(self, direction: tuple[str, str]) -> None:
        if direction in self._blocked or direction in self._held:
            return
        for link in self._stalled.pop(direction, []):
            self._arrive(link, direction[1])

    def heal(self) -> None:
        for faults in (self._blocked, self._held, self._bytes_per_s, self._lookup_us):
            faults.clear()
        for direction in list(self._stalled):
            self._resume(direction)
        names = list(self.world.hosts)
        for index, one in enumerate(names):
            for two in names[index + 1 :]:
                self._dial_later(one, two)
