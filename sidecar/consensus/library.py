"""The adapter for pysyncobj: a version check, and replacements for its clock, sockets and files.

``Library`` exposes pysyncobj's SyncObj class under readable names. No other file uses SyncObj's private names. raft.py
and docs/design/raft.md describe the defects ("holes") in the original methods and how they are repaired.
"""

from __future__ import annotations

import hashlib
import time
import zlib
from collections.abc import Callable
from operator import attrgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pysyncobj
from pysyncobj import syncobj
from pysyncobj.journal import Journal
from pysyncobj.node import Node as LibraryNode
from pysyncobj.transport import Transport as LibraryTransport

from sidecar.consensus.ports import Clock, Entry, LogStore, Role


class BrokenInvariant(AssertionError):
    """One of Raft's invariants is violated. The node must stop, because continuing could corrupt other nodes."""


# ---- version check: private methods are overridden, so the source must match exactly -------------------------------

LIBRARY_VERSION = "0.3.17"
LIBRARY_SHA256 = {
    "syncobj.py": "e8bdf06797085d734df86e24ab4802fe87893dff77268565ec036f7ad4a1cfe4",
    "transport.py": "0c9d89f9c4781ec9772df8011d7975a1a4a1a5f541357e12eae85a813e92b50b",
    "node.py": "e4a3f027cd8291f558334bb9c977e952f6b6989e7e1fa1588d3005ef0b990e2c",
    "journal.py": "9cf1eaf6acc704581a4cf7d3de330a404403913107adc91c929778b7e3f35edf",
    "config.py": "fbbc7ff9f18e4d15a7fd563376e42f5bd192956879d4b810b056d5248b955698",
    "serializer.py": "4d39fde2f15000ad8f507ec229ebd4f6a86371b6f84d4dc1439a9cccd52857ee",
}


def check_library(folder: Path) -> None:
    """Raise ImportError unless ``folder`` holds the exact pysyncobj source that the overrides were written for."""
    for name, expected in LIBRARY_SHA256.items():
        try:
            content = (folder / name).read_bytes()
        except OSError as error:
            raise ImportError(f"cannot read {folder / name} to check the version of pysyncobj: {error}") from error
        found = hashlib.sha256(content.replace(b"\r\n", b"\n")).hexdigest()
        if found != expected:
            raise ImportError(
                f"{folder / name} does not match pysyncobj {LIBRARY_VERSION}: sha256 {found}, expected {expected}. "
                "Tenure overrides its private methods, so it requires exactly this version. Install it: pip install "
                f"pysyncobj=={LIBRARY_VERSION}"
            )


check_library(Path(pysyncobj.__file__).parent)


# ---- replacements for pysyncobj's clock, poller and journal --------------------------------------------------------


class _CurrentClock:
    """Holds the clock of the node that is currently running.

    pysyncobj reads a module-level clock, so each node selects its own before calling it. All nodes share one thread.
    """

    clock: Clock | None = None


def _library_monotonic_s() -> float:
    clock = _CurrentClock.clock
    return time.monotonic() if clock is None else clock.monotonic_s()


def use_clock(clock: Clock | None) -> None:
    """Make pysyncobj read ``clock``, or the system's monotonic clock if ``clock`` is None."""
    _CurrentClock.clock = clock


class NoPoller:
    """A replacement for pysyncobj's socket poller that does nothing, because pysyncobj opens no sockets here."""

    def subscribe(self, *_: object) -> None: ...
    def unsubscribe(self, *_: object) -> None: ...
    def poll(self, _timeout_s: float) -> None: ...


NO_POLLER = "none"
library: Any = syncobj  # typed as Any, because pysyncobj has no type annotations
_stock_create_poller = library.createPoller
_stock_create_journal = library.createJournal


def _create_poller(poller_type: str) -> object:
    return NoPoller() if poller_type == NO_POLLER else _stock_create_poller(poller_type)


def _create_journal(journal: object) -> object:
    return journal if isinstance(journal, Journal) else _stock_create_journal(journal)


# The assignments below patch pysyncobj for the whole process. Each patch falls back to the original behaviour, because
# the simulator also runs unmodified pysyncobj nodes in that process, for comparison.
library.monotonicTime = _library_monotonic_s
library.createPoller = _create_poller
library.createJournal = _create_journal


class Member(LibraryNode):
    """A cluster node with a deterministic hash.

    pysyncobj keeps nodes in sets. With ``hash(str)``, their order would differ between processes.
    """

    def __init__(self, node_id: str) -> None:
        super().__init__(node_id)  # type: ignore[no-untyped-call]
        self.name = node_id
        self.hash = zlib.crc32(node_id.encode())

    def __hash__(self) -> int:
        return self.hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, Member) and self.id == other.id


class StoreJournal(Journal):
    """An implementation of pysyncobj's Journal on top of ``LogStore`` (holes a, b, k2).

    Unlike the original journal, the store syncs its changes atomically and never rewrites the log.
    """

    def __init__(self, store: LogStore) -> None:
        self.store = store

    def add(self, command: bytes, index: int, term: int) -> None:
        self.store.append(Entry(index, term, command))

    def deleteEntriesFrom(self, position: int) -> None:
        self.store.truncate_from(position)

    def deleteEntriesTo(self, position: int) -> None:
        self.store.truncate_to(position)

    def clear(self) -> None:
        raise BrokenInvariant("the log is never cleared; a snapshot replaces it in one step")

    def __len__(self) -> int:
        return len(self.store)

    def __getitem__(self, item: int | slice) -> Any:
        """Return one entry or a list of entries, each as pysyncobj's tuple of command, index and term."""
        if isinstance(item, slice):
            start, stop, _ = item.indices(len(self.store))
            return [(entry.command, entry.index, entry.term) for entry in self.store.entries(start, max(start, stop))]
        entry = self.store.entry(item)
        return entry.command, entry.index, entry.term

    def setCurrentTerm(self, term: int, vote: str | None) -> None:
        self.store.set_term(term, vote)

    def getCurrentTerm(self) -> int:
        return self.store.term

    def getVotedForNodeId(self) -> str | None:
        return self.store.vote

    def setRaftCommitIndex(self, index: int) -> None:
        if index > self.store.commit_index:
            self.store.set_commit_index(index)

    def getRaftCommitIndex(self) -> int:
        """Return the stored commit index, but at least the snapshot's index and at most the log's last index."""
        snapshot = self.store.snapshot
        first = self.store.index_at(0)
        last = self.store.index_at(-1)
        return min(max(self.store.commit_index, first, snapshot.index if snapshot else 1), last)

    def _destroy(self) -> None: ...


class Outbox(LibraryTransport):
    """An implementation of pysyncobj's Transport that passes outgoing messages to a callback instead of a network.

    It does not support read-only nodes, utility commands (membership, versions, status) or forwarded commands (hole g).
    """

    ready = True

    def __init__(self, sends: Callable[[str, dict[str, Any]], bool]) -> None:
        super().__init__(None, None, None)  # type: ignore[no-untyped-call]
        self._sends = sends

    def setOnUtilityMessageCallback(self, message: str, callback: object) -> None:
        """Ignore the callback, so that no utility command can be run."""

    def send(self, node: Member, message: dict[str, Any]) -> bool:
        return self._sends(node.id, message)


class NoDumps:
    """An empty replacement for pysyncobj's serializer, which disables its pickled snapshots (holes k1, k3, k4)."""


if TYPE_CHECKING:

    class _SyncObj:
        """Type declarations for the parts of pysyncobj's SyncObj that are used here, including private names."""

        _SyncObj__raftState: int
        _SyncObj__raftLog: StoreJournal
        _SyncObj__raftCurrentTerm: int
        _SyncObj__raftLeader: Member | None
        _SyncObj__raftCommitIndex: int
        _SyncObj__raftLastApplied: int
        _SyncObj__needLoadDumpFile: bool
        _SyncObj__serializer: object

        conf: Any

        def __init__(self, self_node: Member, others: list[Member], *, conf: object, transport: Outbox) -> None: ...
        def doTick(self, time_to_wait_s: float) -> None: ...
        def _SyncObj__onMessageReceived(self, node: Member, message: dict[str, Any]) -> None: ...
        def _SyncObj__onNodeConnected(self, node: Member) -> None: ...
        def _SyncObj__onNodeDisconnected(self, node: Member) -> None: ...
        def _SyncObj__onBecomeLeader(self) -> None: ...
        def _SyncObj__setState(self, state: int) -> None: ...
        def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None: ...
else:
    _SyncObj = syncobj.SyncObj

_ROLES = (Role.FOLLOWER, Role.CANDIDATE, Role.LEADER)  # indexed by pysyncobj's state number, which is ``Role`` minus 1
_LEADER = 2


def _inner(name: str) -> Any:
    """Return a property that reads and writes the private SyncObj attribute ``name``."""
    full_name = f"_SyncObj__{name}"

    def assign(self: object, value: object) -> None:
        setattr(self, full_name, value)

    return property(attrgetter(full_name), assign)


class Library(_SyncObj):
    """pysyncobj's SyncObj with readable names for its private attributes and methods.

    ``Raft`` implements the methods that raise NotImplementedError, and extends those that call the original code.
    """

    # SyncObj's constructor reads every attribute before it assigns this one. Without a default, that read would fail.
    _SyncObj__newAppendEntriesTime = 0.0

    election_deadline_s: float = _inner("raftElectionDeadline")
    heartbeat_due_s: float = _inner("newAppendEntriesTime")
    leading_member: Member | None = _inner("raftLeader")
    voted_for: str | None = _inner("votedForNodeId")
    committed: int = _inner("raftCommitIndex")
    applied: int = _inner("raftLastApplied")
    other_voters: set[Member] = _inner("otherNodes")
    # The highest log index that each peer is known to hold. When pysyncobj commits entries, it counts only the peers in
    # ``other_voters``, and so ignores non-voting members.
    match_indexes: dict[Member, int] = _inner("raftMatchIndex")
    answered_s: dict[Member, float] = _inner("lastResponseTime")
    no_op_index: int | None = _inner("noopIDx")  # index of this leader's first entry in its term

    def __init__(self, self_node: Member, others: list[Member], *, conf: object, transport: Outbox) -> None:
        super().__init__(self_node, others, conf=conf, transport=transport)
        self._SyncObj__needLoadDumpFile = False
        self._SyncObj__serializer = NoDumps()

    # ---- state -----------------------------------------------------------------------------------------------------

    def role(self) -> Role:
        return _ROLES[self._SyncObj__raftState]

    def leads(self) -> bool:
        return self._SyncObj__raftState == _LEADER

    def term(self) -> int:
        return self._SyncObj__raftCurrentTerm

    def leader(self) -> str | None:
        leader = self._SyncObj__raftLeader
        return None if leader is None else leader.name

    def commit_index(self) -> int:
        return self._SyncObj__raftCommitIndex

    def applied_index(self) -> int:
        return self._SyncObj__raftLastApplied

    # ---- operations ------------------------------------------------------------------------------------------------

    def set_role(self, role: Role) -> None:
        self._SyncObj__setState(role - 1)

    def on_role_set(self, before: Role, role: Role) -> None:
        """Handle a role change. This is also called when the current role is set again."""
        raise NotImplementedError

    def set_term(self, term: int, vote: str | None) -> None:
        super()._SyncObj__setCurrentTerm(term, vote)

    def become_leader(self) -> None:
        super()._SyncObj__onBecomeLeader()

    def member_connected(self, member: Member) -> None:
        self._SyncObj__onNodeConnected(member)

    def member_disconnected(self, member: Member) -> None:
        self._SyncObj__onNodeDisconnected(member)

    def decide_vote(self, member: Member, term: int, last_index: int, last_term: int) -> None:
        """Let pysyncobj decide on a vote request. If it grants the vote, the response is queued in the outbox."""
        message = {"type": "request_vote", "term": term, "last_log_index": last_index, "last_log_term": last_term}
        self._SyncObj__onMessageReceived(member, message)

    # ---- hooks that raft.py implements -----------------------------------------------------------------------------

    def election_timeout_s(self) -> float:
        raise NotImplementedError

    def may_campaign(self) -> bool:
        """Return True to let pysyncobj raise the term and start an election."""
        raise NotImplementedError

    def send_heartbeat(self) -> None:
        raise NotImplementedError

    def apply_committed(self) -> None:
        raise NotImplementedError

    def append_next(self) -> None:
        """Append the application's next entry to the log, if there is one.

        pysyncobj's tick calls this once, after the tick has advanced the commit index.
        """
        raise NotImplementedError

    # ---- overrides of SyncObj's private methods --------------------------------------------------------------------

    def _SyncObj__setState(self, state: int) -> None:
        before = self.role()
        super()._SyncObj__setState(state)
        self.on_role_set(before, _ROLES[state])

    def _SyncObj__setCurrentTerm(self, term: int, vote: str | None) -> None:
        self.set_term(term, vote)

    def _SyncObj__onBecomeLeader(self) -> None:
        self.become_leader()

    def _SyncObj__onMessageReceived(self, node: Member, message: dict[str, Any]) -> None:
        """Allow only vote requests to reach pysyncobj's message handler (hole g)."""
        if message["type"] != "request_vote":
            raise BrokenInvariant(f"the library's handler was given {message['type']!r}")
        super()._SyncObj__onMessageReceived(node, message)

    def _SyncObj__generateRaftTimeout(self) -> float:
        return self.election_timeout_s()

    def _SyncObj__connectedToAnyone(self) -> bool:
        return self.may_campaign()

    def _SyncObj__sendAppendEntries(self) -> None:
        self.send_heartbeat()

    def _SyncObj__applyLogEntries(self) -> bool:
        self.apply_committed()
        return False

    def _checkCommandsToApply(self) -> None:
        self.append_next()

    def _SyncObj__getEntries(self, index: int, count: int) -> Any:
        """Return entries for pysyncobj's commit rule. The original also reads the first entry, which may be on disk."""
        journal = self._SyncObj__raftLog
        position = index - journal.store.index_at(0)
        return journal[position : position + count] if position >= 0 else []

    def _SyncObj__tryLogCompaction(self) -> None:
        """Do nothing. compaction.py compacts the log instead."""

    def _SyncObj__loadDumpFile(self, clearJournal: bool) -> None:
        raise BrokenInvariant("the library's dumps are not used")
