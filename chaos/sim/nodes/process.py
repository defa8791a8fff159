"""Runs the production ``Node`` class on a simulated network, disk and clock.

``NodeRunner`` replaces the asyncio loop that drives the node in a real sidecar. In each cycle, the runner calls
``begin_cycle``, waits for the simulated disk to make the cycle's writes durable, and then calls ``end_cycle``. Cycles
never overlap. ``RegisterProcess`` runs the small test application from ``register.py`` on such a node.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from typing import TypeVar

import msgspec

from chaos.sim.checkers.directories import DirectoryChecker
from chaos.sim.nodes.handshakes import End, is_too_old, rejects
from chaos.sim.nodes.register import RegisterApplication
from chaos.sim.nodes.versions import Version, load_current
from chaos.sim.world.databases import SimDatabases
from chaos.sim.world.disk import SimLogStore, SimSnapshotStore
from chaos.sim.world.images import LogImage
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.raft_invariants import State
from chaos.sim.world.world import Host, Process, ProcessStopped, World
from sidecar.consensus.changes import Decided
from sidecar.consensus.members import Rosters
from sidecar.consensus.messages import Append, Broadcast, Change, Envelope, Reminder, Roster, Vote, VoteRequest, decode
from sidecar.consensus.node import Cycle, Node, NodeStatus, StateCapture
from sidecar.consensus.ports import Application, Database, Introduction, PeerEvents, Role, StartRecord, StoreError
from sidecar.core.kernel.levels import RELEASES, Feature

_LISTEN_MS = 1_500  # how long a bootstrap node listens for an existing cluster; several restarts of a peer fit into it
_SHORT_BYTES_MAX = 100  # votes, vote requests, acknowledgements and admissions are shorter than this many bytes


class SimPeerTransport:
    """A simulated ``PeerTransport``. It checks that a frame reports only state that is already durable.

    A leader may send entries before they are on its own disk, because sending an entry does not claim
    that it is durable. A health report or a reminder has no term, and promises nothing.
    """

    def __init__(
        self,
        host: Host,
        store: SimLogStore,
        checkers: Checkers,
        sent: Callable[[str, Envelope], None],
        label: Callable[[str, bytes], object],
    ) -> None:
        self._host = host
        self._store = store
        self._checkers = checkers
        self._sent = sent
        self._label = label

    def start(self, events: PeerEvents) -> None:
        return

    def send(self, peer: str, frame: bytes) -> bool:
        world = self._host.world
        if in_doubt := self._store.in_doubt:
            envelope = decode(frame, len(frame))
            if isinstance(envelope.body, Append):
                self._checkers.on_send(self._host.name, self._store.votes_in_doubt)
            elif envelope.term or not isinstance(envelope.body, Broadcast | Reminder):
                self._checkers.on_send(self._host.name, in_doubt)
        if len(frame) < _SHORT_BYTES_MAX:
            envelope = decode(frame, _SHORT_BYTES_MAX)
            self._note_vote(peer, envelope)
            self._sent(peer, envelope)
        if world.verbose:
            world.detail(self._host.name, f"-> {peer} {describe_frame(frame)}")
        return world.network.send(self._host.name, peer, self._label(peer, frame), len(frame))

    def _note_vote(self, peer: str, envelope: Envelope) -> None:
        if isinstance(envelope.body, Vote):
            self._checkers.on_vote(self._host.name, envelope.term, envelope.term, peer)
        elif isinstance(envelope.body, VoteRequest):
            self._checkers.on_vote(self._host.name, envelope.term, envelope.term, self._host.name)

    def connected(self, peer: str) -> bool:
        return self._host.world.network.connected(self._host.name, peer)

    def flush(self) -> None:
        return


def describe_frame(frame: bytes) -> str:
    envelope = decode(frame, 1 << 30)
    body = envelope.body
    if isinstance(body, Append):
        place = f"({body.previous_index}, t{body.previous_term})"
        text = f"Append after {place}, {len(body.entries)} entries, commit {body.commit_index}"
    else:
        text = repr(body)
    return f"t{envelope.term} r{envelope.round} {text[:160]}"


class NodeRunner:
    """Drives one ``Node``, one cycle at a time."""

    def __init__(self, host: Host, application: Callable[[SimLogStore], Application], version: Version) -> None:
        """Create the node.

        ``application`` is a factory, because the application may need the incarnation (the number of this process
        start), which is known only once the store is open.
        """
        self.host = host
        world = host.world
        shape = world.shape
        self.store = SimLogStore(host.disk, world.checkers, host.clock.wall_ms())
        if not hasattr(version.Node, "can_remind"):  # Releases up to 0.7.0 drop this record when they open a store.
            self.store.image.starts = host.disk.volume.durable.starts = StartRecord()
        self.snapshots = SimSnapshotStore(host.disk)
        self.observers: list[Callable[[], None]] = []  # called after each cycle and each job on a database
        self._job_rng = random.Random(f"{world.seed}, {host.name}, {world.now_us}")
        host.loop.run_on_thread = self._run_in_parallel
        self._turning = False
        self._met = self.store.image.met  # as of the start of the latest cycle
        self._wake_at_us: int | None = None
        self._wake_number = 0
        self._between_cycles: list[Callable[[], None]] = []
        bootstrap_nodes = list(world.hosts)[: shape.founders or None]
        is_bootstrap_node = host.name in bootstrap_nodes
        # Operators normally remove ``bootstrap`` once the voters have changed.
        keeps_bootstrap = shape.recovery == "bootstrap"
        unchanged = all(roster.voters == roster.founders for roster in world.checkers.rosters)
        listening = {"listen_ms": _LISTEN_MS} if keeps_bootstrap else {}
        other_bootstrap_nodes = tuple(name for name in bootstrap_nodes if name != host.name)
        peers = other_bootstrap_nodes if is_bootstrap_node else (bootstrap_nodes[0],)
        settings = version.NodeSettings(
            cluster_id="sim",
            node_id=host.name,
            peers=peers,
            bootstrap=is_bootstrap_node and (unchanged or keeps_bootstrap),
            heartbeat_ms=shape.heartbeat_ms,
            election_min_ms=shape.election_ms[0],
            election_max_ms=shape.election_ms[1],
            entry_bytes_max=entry_bytes_max(shape.append_bytes_max),
            append_bytes_max=shape.append_bytes_max,
            compact_entries=shape.compact_entries,
            snapshot_chunk_bytes=shape.snapshot_chunk_bytes,
            level=version.level,
            release=RELEASES[version.level],
            **listening,
        )
        self.node: Node = version.Node(
            settings,
            application(self.store),
            self.store,
            self.snapshots,
            SimPeerTransport(host, self.store, world.checkers, self._on_sent, self._label),
            host.clock,
            world.rng,
            self.wake,
            self._run_in_background,
            *((SimDatabases(host.disk), self._run_in_parallel) if version.level >= Feature.SEALED_ROWS else ()),
        )
        configured = (host.name, *settings.peers)
        self.watched = world.raft.watch(host.name, self.store.image, configured, self._read_state())
        self.watched.levels[host.name] = version.level
        self.directory = DirectoryChecker(host, self.store, self.watched)

    # ---- reports to the checkers

    def _read_state(self) -> State:
        raft = self.node._raft
        last = self.store.image.entries[-1]
        return State(raft.term(), raft.leads(), raft.commit_index(), last.index, last.term)

    def _notify_observers(self) -> None:
        for observe in self.observers:
            observe()

    def _on_sent(self, peer: str, envelope: Envelope) -> None:
        self.host.world.raft.on_send(self.watched, peer, envelope)

    def _label(self, peer: str, frame: bytes) -> object:
        return self.directory.on_send(peer, frame)

    # ---- cycles

    def wake(self) -> None:
        self._schedule_cycle(self.host.world.between(*self.host.world.shape.cpu_us))

    def _schedule_cycle(self, delay_us: int) -> None:
        """Schedule a cycle after ``delay_us``, unless an earlier cycle is already scheduled."""
        if self._turning:
            # A cycle is in progress, and cycles must not overlap. Only note that another cycle is wanted. ``_finish``
            # schedules it.
            delay_us = 0
        at_us = self.host.world.now_us + delay_us
        if self._wake_at_us is not None and self._wake_at_us <= at_us:
            return
        self._wake_at_us = at_us
        self._wake_number += 1
        if not self._turning:
            number = self._wake_number
            self.host.after(delay_us, lambda: self._fire(number))

    def _fire(self, number: int) -> None:
        if number == self._wake_number and not self._turning:
            self._wake_at_us = None
            self._cycle()

    def _cycle(self) -> None:
        self._turning = True
        self._met = self.store.image.met
        self.directory.before_step()
        cycle = stop_on_store_error(self.node.begin_cycle)
        self.directory.after_step()
        self.host.world.raft.after_step(self.watched, self._read_state())
        if cycle.durable is None:
            self._finish(cycle)
        else:
            self.host.after(self.host.world.between(*self.host.disk.sync_us), lambda: self._sync(cycle))

    def _sync(self, cycle: Cycle) -> None:
        assert cycle.durable is not None
        stop_on_store_error(cycle.durable)
        # The sync thread has finished. The node's thread is notified a little later, unless the host crashes first.
        self.host.after(self.host.world.between(*self.host.world.shape.cpu_us), lambda: self._finish(cycle))

    def _finish(self, cycle: Cycle) -> None:
        self.host.disk.volume.durable.met = self._met
        stop_on_store_error(lambda: self.node.end_cycle(cycle))
        self.directory.after_cycle()
        self._notify_observers()
        self._turning = False
        waiting = self._between_cycles
        self._between_cycles = []
        for action in waiting:
            action()
        if self._wake_at_us is not None:
            self._wake_at_us = None
            self.wake()
        self._schedule_cycle(max(self.host.clock.until_us(self.node.next_cycle_s()), 10))

    # ---- background threads

    def _run_in_background(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        def run() -> None:
            outcome = _attempt(work)
            self._run_between_cycles(lambda: done(outcome))

        self.host.after(self.host.world.between(*self.host.world.shape.background_us), run)

    def _run_in_parallel(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        """Run a job at one instant of its duration. ``done`` can come during a cycle's sync, and starts no cycle."""
        disk = self.host.disk
        low_us, high_us = self.host.world.shape.database_us

        def run() -> None:
            writes = disk.database_writes
            outcome = _attempt(work)
            self._notify_observers()
            delay_us = disk.database_delays_us.get("read" if writes == disk.database_writes else "write", 0)
            self.host.after(self._job_rng.randint(low_us, high_us + delay_us), lambda: finish(outcome))

        def finish(outcome: object | BaseException) -> None:
            done(outcome)
            self._notify_observers()

        # Only its access shows whether a job writes. Until then, the shorter delay applies, or at times the longer.
        delays_us = [disk.database_delays_us.get(kind, 0) for kind in ("read", "write")]
        delay_us = max(delays_us) if self._job_rng.random() < 0.2 else min(delays_us)
        self.host.after(self._job_rng.randint(low_us, high_us + delay_us), run)

    def _run_between_cycles(self, action: Callable[[], None]) -> None:
        if self._turning:
            self._between_cycles.append(lambda: stop_on_store_error(action))
        else:
            stop_on_store_error(action)
            self.wake()


T = TypeVar("T")


def _attempt(work: Callable[[], object]) -> object | BaseException:
    try:
        return work()
    except Exception as error:  # noqa: BLE001 - the port hands every error to ``done``
        return error


def entry_bytes_max(append_bytes_max: int) -> int:
    return min(1 << 20, append_bytes_max * 2 // 3)


def stop_on_store_error(call: Callable[[], T]) -> T:
    """Run ``call``, and stop the simulated process on a ``StoreError``, as a real sidecar does."""
    try:
        return call()
    except StoreError as error:
        raise ProcessStopped(str(error)) from error


class NodeProcess:
    """Base class for a process that runs a node. Hosts, faults and the simulation use its methods."""

    def __init__(self, host: Host, application: Callable[[SimLogStore], Application], version: Version) -> None:
        self._host = host
        self._world = host.world
        self._version = version
        self._runner = stop_on_store_error(lambda: NodeRunner(host, application, self._version))
        self._node = self._runner.node
        self._node.on_contacts = lambda _: self._world.network.contacts_changed(host)

    def start(self) -> None:
        self._runner.wake()

    def introduction(self) -> Introduction:
        # Fill in the fields that an older release lacks, as decoding does.
        return Introduction(**msgspec.structs.asdict(self._node.introduction()))

    def admits(self, peer: str, about: Introduction) -> bool:
        shape = self._world.shape
        is_current = self._version is load_current()
        may_be_stranger = shape.founders or shape.wrong_disks or (shape.stops_to_upgrade and is_current)
        if may_be_stranger and (
            self._node.peer_introduced(peer, about) or not self._node.contacts().admits(peer, about)
        ):
            return False
        if is_current and is_too_old(peer, about):
            self._world.reach("the handshake rejects an old release")
            return False
        return True

    def shake_hands(self, peer: Process) -> bool:
        assert isinstance(peer, NodeProcess)
        if self._rejects(peer) or peer._rejects(self):
            return False
        self._runner.store.set_met(peer._host.name, peer._runner.store.incarnation)
        return True

    def _end(self) -> End:
        can_remind = getattr(self._node, "can_remind", lambda _: False)
        return End(self._host.name, self._runner.store, self.introduction(), can_remind)

    def _rejects(self, peer: NodeProcess) -> bool:
        host = peer._host
        if not rejects(self._end(), peer._end()):
            return False
        self._world.reach("the handshake rejects a directory")
        peer._runner.directory.on_rejected(self._host.name)
        host.after(0, lambda: host.crash(f"{self._host.name} has rejected its directory"))
        return True

    def peer_connected(self, peer: str, about: Introduction) -> None:
        self._runner.watched.levels[peer] = about.level
        self._runner.directory.on_connected(peer)
        self._node.peer_connected(peer, about)

    def peer_disconnected(self, peer: str, reset: bool) -> None:
        self._node.peer_disconnected(peer, reset=reset)

    def peer_silent(self, peer: str) -> None:
        self._node.peer_silent(peer)

    def frame_received(self, peer: str, frame: object) -> None:
        self._node.frame_received(peer, self._runner.directory.on_receive(peer, frame))

    def status(self) -> NodeStatus:
        return self._node.status()

    def describe_unreadiness(self) -> str:
        """Return why this voter is not ready. Return "" for other members, and for a release, which keeps its bugs."""
        is_checked = self._version is load_current() and self._host.name in self._node.roster().voters
        return self._node.status().reason if is_checked else ""

    def applied_index(self) -> int:
        return self._node.status().applied_index

    def is_leader(self) -> bool:
        return self._node.is_leader()

    def transfer(self, to: str) -> None:
        self._node.transfer_leadership(to, lambda _: None)
        self._runner.wake()

    def snapshot(self) -> None:
        self._node.take_snapshot(lambda *_: None)
        self._runner.wake()

    def change_members(self, change: Change, done: Decided) -> None:
        self._node.change_members(self._version.from_current(change), done)

    def capture_state(self) -> StateCapture | str:
        return self._node.capture_state()

    def current_database(self) -> Database | None:
        return self._node.keeper.database

    # ---- interface for the checkers

    @property
    def rosters(self) -> Rosters:
        return self._node._raft.rosters

    def committed_roster(self) -> Roster:
        return self._node.roster()

    def votes(self) -> bool:
        return self._node.status().voter and len(self._node.roster().voters) == len(self._world.hosts)

    def _report_role(self, role: Role, term: int, image: LogImage) -> None:
        if role is Role.LEADER:
            self._world.checkers.on_leader(self._host.name, term, image)

    def _report_applied(self, image: LogImage, index: int, payload: bytes, digest: str | None) -> None:
        entry = image.entries[index - image.entries[0].index]
        self._world.checkers.on_apply(self._host.name, index, entry.term, image.term, payload, digest)


class RegisterProcess(NodeProcess):
    """A node that runs the register application."""

    def __init__(self, host: Host) -> None:
        shape = host.world.shape
        self._application = RegisterApplication(entry_bytes_max(shape.append_bytes_max), self._on_applied)
        self._application.on_role = self._on_role_changed
        self._application.on_restore = self._on_restored
        super().__init__(host, lambda _: self._application, load_current())
        self._application.forward = self._node.forward
        self._application.leading = self._node.is_leader

    def _on_role_changed(self, role: Role, term: int, leader: str | None) -> None:
        self._report_role(role, term, self._runner.store.image)

    def _on_applied(self, index: int, payload: bytes, digest: str) -> None:
        self._report_applied(self._runner.store.image, index, payload, digest)

    def _on_restored(self, index: int) -> None:
        self._world.checkers.on_restore(self._host.name, index)

    # ---- interface for the workload and the faults

    def propose(self, command: int, done: Callable[[str], None]) -> None:
        padding = bytes(self._world.between(*self._world.shape.command_bytes))

        def on_applied(index: int) -> None:
            self._world.checkers.on_acknowledge(self._host.name, command, index)
            check_copies(self._world, self._host.name, index)
            done("acked")

        self._application.propose(command, padding, on_applied)
        self._runner.wake()

    def read(self, done: Callable[[int | None], None]) -> None:
        self._node.read_barrier(lambda current: done(self.applied_index() if current else None))
        self._runner.wake()

    def digest(self) -> str:
        return self._application.digest()

    def holds(self, command: int) -> bool:
        return command in self._application.command_indexes


def check_copies(world: World, host: str, index: int) -> None:
    """Check that a majority of the voters has stored an acknowledged entry on disk.

    A voter counts toward that majority even if a fault erased its disk later, because the acknowledgement was correct
    when it was sent.
    """
    term = world.checkers.committed_term(index)
    copies = {name for name, each in world.hosts.items() if term is not None and each.disk.volume.covers(index, term)}
    voters = max(_voters_since(world, host, index), key=lambda some: len(copies.intersection(some)) / len(some))
    world.checkers.check_quorum(host, index, len(copies.intersection(voters)), len(voters))


def _voters_since(world: World, host: str, index: int) -> list[tuple[str, ...]]:
    """Return every set of voters that could have committed the entry: the set at ``index`` and all later sets."""
    bootstrap_nodes = tuple(world.hosts)[: world.shape.founders or None]
    process = world.hosts[host].process
    if not world.shape.founders or not isinstance(process, NodeProcess):
        return [bootstrap_nodes]
    since = process.rosters.at(index).index
    # This node no longer knows the voters at ``index``, because a snapshot has replaced that part of its log. Accept
    # every set of voters that has ever existed.
    if since > index:
        since = 0
    return [roster.voters for roster in world.checkers.rosters if roster.index >= since] + (
        [] if since else [bootstrap_nodes]
    )
