"""A cluster in one thread for directed tests: a clock that is moved by hand, a network and disks that fail on demand.

The simulator (chaos/) searches at random; here a test says exactly what happens. Frames are delivered at once and in
order unless a link is ``cut`` (nothing connects), ``held`` (frames wait), ``narrow`` (they need their time), or a
filter drops them.
"""

from __future__ import annotations

import hashlib
import random
from collections import deque
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any, TypeVar

import msgspec

from chaos.sim.profiles import Shape
from chaos.sim.world.disk import Disk, LogVolume, SimLogStore, SimSnapshotStore
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.timeline import Timeline
from sidecar.consensus.messages import Body, Envelope, decode, encode
from sidecar.consensus.node import Node, NodeSettings
from sidecar.consensus.ports import Entry, Introduction, PeerEvents, Role, StoreError
from sidecar.consensus.raft import Raft
from sidecar.core.kernel.sealed import SealedRows
from sidecar.sealed_rows import Moment

FRAME_BYTES_MAX = 64 << 20

Message = TypeVar("Message")


class ManualClock:
    def __init__(self) -> None:
        self.now_s = 100.0
        self.wall_offset_ms = 1_700_000_000_000

    def monotonic_s(self) -> float:
        return self.now_s

    def wall_ms(self) -> int:
        return self.wall_offset_ms + int(self.now_s * 1000)


class SharedClock:
    """A node's view of the harness's clock, with a wall clock of its own."""

    def __init__(self, clock: ManualClock, wall_ahead_ms: int = 0) -> None:
        self.clock = clock
        self.wall_ahead_ms = wall_ahead_ms

    def monotonic_s(self) -> float:
        return self.clock.now_s

    def wall_ms(self) -> int:
        return self.clock.wall_ms() + self.wall_ahead_ms


def new_disk(**durable: Any) -> Disk:
    """The simulator's disk. ``durable``: what an earlier life has left in its log store."""
    disk = Disk(Timeline(0, Shape()), "test", LogVolume("test"))
    vars(disk.volume.durable).update(durable, incarnation=-1)
    return disk


class MemoryStore(SimLogStore):
    def __init__(self, disk: Disk | None = None) -> None:
        self.disk = disk or new_disk()
        super().__init__(self.disk, Checkers(self.disk.world), 0)

    def entry(self, position: int) -> Entry:
        assert position >= -1
        return super().entry(position)

    def entries(self, start: int, stop: int) -> list[Entry]:
        assert start >= 0
        return super().entries(start, stop)

    def reopen(self, keep: int = 0) -> MemoryStore:
        """Return the store after a restart: all synced changes, and the first ``keep`` queued ones."""
        self.disk.volume.settle(keep)
        self.disk.volume.queued.clear()
        self.disk.full = False
        return MemoryStore(self.disk)


class MemorySnapshots(SimSnapshotStore):
    def __init__(self) -> None:
        self.disk = new_disk()
        super().__init__(self.disk)
        self.files = self.disk.volume.files
        self.corrupt_next = False
        self.received_bytes = 0

    def receive_chunk(self, offset: int, data: bytes) -> None:
        super().receive_chunk(offset, bytes(len(data)) if self.corrupt_next else data)
        self.corrupt_next = False
        self.received_bytes += len(data)


class CapturedList:
    def __init__(self, items: list[bytes]) -> None:
        self.items = items

    def encode(self, _: object = None) -> list[bytes]:
        return [msgspec.msgpack.encode(self.items)]

    def digest(self, give_way: object = None) -> str:
        return hashlib.blake2b(b"\0".join(self.items), digest_size=8).hexdigest()

    def moment(self) -> Moment:
        return Moment()


# The last arguments of a node whose application seals no rows.
NO_DATABASES = (SimpleNamespace(delete_unused=lambda: None), lambda work, done: done(work()))


COMPARE = b"compare"  # an entry that begins like this has the nodes compare their states


class ListApplication:
    """The replicated state is the list of payloads applied."""

    def __init__(self) -> None:
        self.applied: list[bytes] = []
        self.indexes: list[int] = []
        self.to_propose: deque[bytes] = deque()
        self.heard: list[bytes] = []
        self.forwarded_payloads: list[tuple[str, bytes]] = []
        self.roles: list[tuple[Role, int, str | None]] = []
        self.requests = 0
        self.settled = 0
        self.loaded = 0
        self.restored = 0
        self.sealed = SealedRows(0, [])
        self.raise_at: bytes | None = None
        self.compare: Callable[[int, CapturedList], None] = lambda index, captured: None

    def apply(self, index: int, payload: bytes) -> None:
        if payload == self.raise_at:
            raise RuntimeError(f"cannot apply {payload!r}")
        assert not self.indexes or index > self.indexes[-1]
        self.requests += 1
        self.indexes.append(index)
        self.applied.append(payload)
        if payload.startswith(COMPARE):
            self.compare(index, self.capture())

    def feature_level(self) -> int:
        return 1

    def work_applied(self) -> int:
        return self.requests

    def received(self, payload: bytes) -> None:
        self.heard.append(payload)

    def cluster_identity(self) -> str:
        return next((item.decode() for item in self.applied if item.startswith(b"identity")), "")

    def next_entry(self) -> bytes | None:
        return self.to_propose.popleft() if self.to_propose else None

    def settle(self) -> None:
        self.settled += 1

    def withhold(self) -> None:
        pass

    def role_changed(self, role: Role, term: int, leader: str | None) -> None:
        self.roles.append((role, term, leader))

    def forwarded(self, peer: str, payload: bytes) -> None:
        self.forwarded_payloads.append((peer, payload))

    def capture(self) -> CapturedList:
        return CapturedList(list(self.applied))

    def load(self, payload: bytes | memoryview, give_way: Callable[[], object]) -> Callable[[], None]:
        self.loaded += 1
        return lambda: self.restore(payload)

    def restore(self, payload: bytes) -> None:
        self.applied = msgspec.msgpack.decode(payload, type=list[bytes])
        self.indexes.clear()
        self.restored += 1
        self.sealed = SealedRows(0, [])

    def digest(self) -> str:
        return self.capture().digest()


class Host:
    """A machine with at most one node running on it."""

    databases = NO_DATABASES[0]

    def __init__(self, cluster: Cluster, name: str) -> None:
        self.cluster = cluster
        self.name = name
        self.store = MemoryStore()
        self.snapshots = MemorySnapshots()
        self.clock = SharedClock(cluster.clock)
        self.application = ListApplication()
        self.node: Node | None = None
        self.woken = False
        self.paused = False
        self.events: PeerEvents | None = None
        self.tasks: deque[tuple[Callable[[], object], Callable[[object | BaseException], None]]] = deque()
        self.hold_background = False

    # ---- PeerTransport

    def start(self, events: PeerEvents) -> None:
        self.events = events

    def send(self, peer: str, frame: bytes) -> bool:
        return self.cluster.transmit(self.name, peer, frame)

    def connected(self, peer: str) -> bool:
        return self.cluster.is_connected(self.name, peer)

    def flush(self) -> None: ...

    # ---- life

    def boot(self, **changes: Any) -> Node:
        self.application = ListApplication()
        self.application.compare = self.boot_with(self.application, changes).compare
        return self.node

    def boot_with(self, application: Any, changes: dict[str, Any]) -> Node:
        settings = msgspec.structs.replace(self.cluster.settings_of(self.name), **changes)
        self.tasks.clear()
        self.woken = True
        self.node = Node(
            settings,
            application,
            self.store,
            self.snapshots,
            self,
            self.clock,
            random.Random(f"{self.cluster.seed}/{self.name}/{self.store.incarnation}"),
            self._wake,
            lambda work, done: self.tasks.append((work, done)),
            self.databases,
            NO_DATABASES[1],
        )
        return self.node

    def _wake(self) -> None:
        self.woken = True

    def introduction(self) -> Introduction:
        assert self.events is not None
        return self.events.introduction()

    def check(self, peer: str, about: Introduction) -> str:
        assert self.events is not None
        return self.events.peer_introduced(peer, about)

    @property
    def raft(self) -> Raft:
        assert self.node is not None
        return self.node._raft

    def run_background(self) -> None:
        while self.tasks and not self.hold_background:
            self.run_first_background()

    def run_first_background(self) -> None:
        work, done = self.tasks.popleft()
        try:
            result = work()
        except (StoreError, OSError, AssertionError) as error:
            done(error)
        else:
            done(result)

    def cycle(self) -> None:
        assert self.node is not None
        self.run_background()
        self.woken = False
        cycle = self.node.begin_cycle()
        if cycle.durable is not None:
            cycle.durable()
        self.node.end_cycle(cycle)

    def due(self) -> bool:
        if self.node is None or self.paused:
            return False
        return (
            self.woken
            or bool(self.tasks and not self.hold_background)
            or self.node.next_cycle_s() <= self.cluster.clock.now_s
        )

    def silent(self, peer: str) -> None:
        """The transport has noticed that nothing comes from ``peer``."""
        assert self.events is not None
        self.events.peer_silent(peer)

    def inject(self, peer: str, body: Body, *, term: int, round_number: int = 1) -> None:
        """A message as if ``peer`` had sent it."""
        assert self.events is not None
        self.events.frame_received(peer, encode(term, round_number, self.cluster.clock.wall_ms(), body))


class Cluster:
    """All hosts, connected with each other unless cut."""

    def __init__(self, size: int = 3, *, seed: int = 1, boot: bool = True, **settings: Any) -> None:
        self.seed = seed
        self.clock = ManualClock()
        self.names = [f"n{number}" for number in range(1, size + 1)]
        self.settings = {"bootstrap": True, **settings}
        self.links: set[frozenset[str]] = set()
        self.cuts: set[frozenset[str]] = set()
        self.held: dict[tuple[str, str], list[bytes]] = {}
        self.narrow: dict[tuple[str, str], int] = {}  # bytes a second; one frame after the other
        self._under_way: deque[tuple[float, str, str, bytes]] = deque()
        self.drop: Callable[[str, str, Envelope], bool] = lambda source, target, envelope: False
        self.log: list[tuple[str, str, Envelope]] = []
        self.hosts = {name: Host(self, name) for name in self.names}
        if boot:
            for name in self.names:
                self.hosts[name].boot()
            self.connect_all()

    def __getitem__(self, name: str) -> Host:
        return self.hosts[name]

    def settings_of(self, name: str) -> NodeSettings:
        peers = tuple(peer for peer in self.names if peer != name)
        return NodeSettings(cluster_id="test", node_id=name, peers=peers, **self.settings)

    # ---- network

    def is_connected(self, one: str, other: str) -> bool:
        return frozenset((one, other)) in self.links

    def connect(self, one: str, other: str) -> None:
        link = frozenset((one, other))
        if link in self.links or link in self.cuts or self.hosts[one].node is None or self.hosts[other].node is None:
            return
        about = {name: self.hosts[name].introduction() for name in (one, other)}
        objections = [self.hosts[one].check(other, about[other]), self.hosts[other].check(one, about[one])]
        if any(objections):
            return
        self.links.add(link)
        for source, target in ((one, other), (other, one)):
            events = self.hosts[source].events
            assert events is not None
            events.peer_connected(target, about[target])

    def connect_all(self) -> None:
        for position, one in enumerate(self.names):
            for other in self.names[position + 1 :]:
                self.connect(one, other)

    def disconnect(self, one: str, other: str, *, reset: bool = True) -> None:
        link = frozenset((one, other))
        if link not in self.links:
            return
        self.links.discard(link)
        self._under_way = deque(item for item in self._under_way if {item[1], item[2]} != link)
        for source, target in ((one, other), (other, one)):
            self.held.pop((source, target), None)
            events = self.hosts[source].events
            if self.hosts[source].node is not None and events is not None:
                events.peer_disconnected(target, reset=reset)

    def cut(self, one: str, other: str, *, reset: bool = False) -> None:
        self.cuts.add(frozenset((one, other)))
        self.disconnect(one, other, reset=reset)

    def isolate(self, name: str, *, reset: bool = False) -> None:
        for other in self.names:
            if other != name:
                self.cut(name, other, reset=reset)

    def heal(self) -> None:
        self.cuts.clear()
        self.connect_all()

    def hold(self, source: str, target: str) -> None:
        """Frames of this direction wait until ``release``."""
        self.held.setdefault((source, target), [])

    def release(self, source: str, target: str) -> None:
        for frame in self.held.pop((source, target), []):
            self._deliver(source, target, frame)

    def transmit(self, source: str, target: str, frame: bytes) -> bool:
        if not self.is_connected(source, target):
            return False
        envelope = decode(frame, FRAME_BYTES_MAX, (1, 99))
        self.log.append((source, target, envelope))
        if self.drop(source, target, envelope):
            return True
        if (source, target) in self.held:
            self.held[source, target].append(frame)
        elif (source, target) in self.narrow:
            begins_s = max([self.clock.now_s, *(at_s for at_s, *way, _ in self._under_way if way == [source, target])])
            self._under_way.append((begins_s + len(frame) / self.narrow[source, target], source, target, frame))
        else:
            self._deliver(source, target, frame)
        return True

    def _arrive(self) -> None:
        waiting = self._under_way
        self._under_way = deque()
        for at_s, source, target, frame in waiting:
            if at_s > self.clock.now_s:
                self._under_way.append((at_s, source, target, frame))
            else:
                self._deliver(source, target, frame)

    def _deliver(self, source: str, target: str, frame: bytes) -> None:
        events = self.hosts[target].events
        if self.hosts[target].node is not None and events is not None:
            events.frame_received(source, frame)

    def bodies(self, kind: type[Message], target: str | None = None) -> list[Message]:
        """The messages of this kind, to ``target`` or to anyone."""
        return [
            envelope.body for _, to, envelope in self.log if isinstance(envelope.body, kind) and target in (None, to)
        ]

    def sent(self, kind: type, source: str | None = None) -> list[tuple[str, str, Envelope]]:
        return [item for item in self.log if isinstance(item[2].body, kind) and source in (None, item[0])]

    # ---- life

    def crash(self, name: str, *, keep: int = 0) -> None:
        """The process ends; of the queued changes of its store the first ``keep`` survive."""
        host = self.hosts[name]
        host.node = None
        host.store = host.store.reopen(keep)
        for other in self.names:
            if other != name:
                self.disconnect(name, other, reset=True)

    def lose_disk(self, name: str) -> None:
        self.crash(name)
        self.hosts[name].store = MemoryStore()
        self.hosts[name].snapshots = MemorySnapshots()

    def restart(self, name: str, **changes: Any) -> None:
        if self.hosts[name].node is not None:
            self.crash(name)
        self.hosts[name].boot(**changes)
        self.connect_all()

    # ---- time

    def settle(self, cycles_max: int = 10_000) -> None:
        """Run cycles until nobody has anything to do at this moment."""
        self._arrive()
        for _ in range(cycles_max):
            due = [host for host in self.hosts.values() if host.due()]
            if not due:
                return
            for host in due:
                if host.due():
                    host.cycle()
        raise AssertionError("the nodes never come to rest: a loop without progress")

    def run(self, milliseconds: int, step_ms: int = 5) -> None:
        for _ in range(0, milliseconds, step_ms):
            self.settle()
            self.clock.now_s += step_ms / 1000
        self.settle()

    def run_until(self, condition: Callable[[], object], milliseconds: int = 20_000) -> None:
        self.settle()
        for _ in range(0, milliseconds, 5):
            if condition():
                return
            self.run(5)
        assert condition(), f"not within {milliseconds} ms: {self.describe()}"

    # ---- shorthands

    def running(self) -> list[Host]:
        return [host for host in self.hosts.values() if host.node is not None]

    def leaders(self) -> list[Host]:
        return [host for host in self.running() if host.raft.leads()]

    def leader(self) -> Host:
        """The leader that can act; waits for one."""
        self.run_until(lambda: [h for h in self.leaders() if h.raft.commits_in_own_term() and _acts(h)])
        return max(self.leaders(), key=lambda host: host.raft.term())

    def followers(self) -> list[Host]:
        leader = self.leader()
        return [host for host in self.running() if host is not leader]

    def propose(self, payload: bytes, host: Host | None = None) -> None:
        """Until all have heard what is committed: some milliseconds, far less than a heartbeat."""
        host = host or self.leader()
        host.application.to_propose.append(payload)
        host.woken = True
        self.run(5)

    def converged(self) -> bool:
        running = self.running()
        return len({tuple(host.application.applied) for host in running}) == 1 and all(
            host.raft.commit_index() == running[0].raft.commit_index() for host in running
        )

    def describe(self) -> str:
        lines = []
        for host in self.running():
            assert host.node is not None
            lines.append(f"{host.name}: {host.node.status()}")
        return "\n".join(lines)


def _acts(host: Host) -> bool:
    return host.node is not None and host.node.is_leader()
