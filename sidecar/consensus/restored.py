"""Compares the backup that a node was restored from with the starting states of its peers.

A restored store may replace a lost disk, for example if ``tenure backup restore --if-empty`` runs before each start.
It is therefore marked like an empty store, and bootstrap.py decides when the node votes. The store also records its
``Origin``, and each ``Hello`` carries the origin's checksum.

Two backups can end at the same index and term, so Raft's log matching cannot tell them apart. Until a restored node has
taken its first entry, it therefore treats a leader according to that leader's checksum:

* The checksums are equal. The node follows the leader as usual.
* The checksums differ, or the leader's cluster was never restored. The node ignores the leader, and reports why.
* The leader has no checksum, because it joined with an empty store or was restored by release 0.2.0. The node responds
  as if its log were empty, and replaces its state with the leader's snapshot.
"""

from __future__ import annotations

import logging
from collections.abc import Iterable
from enum import Enum, auto

from sidecar.consensus.messages import Hello
from sidecar.consensus.ports import NOT_A_VOTER_YET, LogStore

logger = logging.getLogger("tenure.consensus")

_SHOWN_DIGITS = 8
_REJOIN = "stop this node, move its data directory away, and start it without a restore or bootstrap"


class Lineage(Enum):
    """The relation between this node's state and a leader's log."""

    SHARED = auto()  # the leader's log continues this node's state
    UNPROVEN = auto()  # only the leader's snapshot is known to fit the leader's log
    FOREIGN = auto()  # the leader started from another state, or has not reported its starting state yet


class PeerStartStates:
    """Tracks the starting states that peers have reported to a restored node."""

    def __init__(self, store: LogStore, peers: Iterable[str]) -> None:
        self._store = store
        self._peers = sorted(peers)
        self._reports: dict[str, Hello] = {}
        self._never_restored: str | None = None  # a leader whose log starts at entry 1
        self._logged = ""

    def checksum(self) -> str:
        """Return the checksum of this node's restored state, or "" if it has none."""
        origin = self._store.origin
        return origin.checksum if origin else ""

    def is_waiting(self) -> bool:
        """Return True if this node may not vote, and holds nothing but the state that it was restored to."""
        store = self._store
        return (
            store.origin is not None
            and store.amnesiac_term == NOT_A_VOTER_YET
            and store.entry(-1).index == store.origin.index
        )

    def on_connected(self, peer: str) -> None:
        """Forget the peer's report, because the peer may have restarted with another store."""
        self._reports.pop(peer, None)
        if peer == self._never_restored:
            self._never_restored = None

    def on_hello(self, peer: str, hello: Hello) -> None:
        self._reports[peer] = hello
        self._log_conflict()

    def is_restored(self, peer: str) -> bool:
        """Return True if ``peer`` has reported that it started from a backup."""
        return peer in self._reports and bool(self._reports[peer].origin)

    def on_log_from_start(self, leader: str) -> None:
        """Record that ``leader`` sent the entries that follow entry 1. No restored cluster has such entries."""
        self._never_restored = leader
        self._log_conflict()

    def lineage(self, leader: str) -> Lineage:
        """Return whether ``leader``'s log continues this node's state. The module docstring lists the cases."""
        if not self.is_waiting():
            return Lineage.SHARED
        report = self._reports.get(leader)
        # A leader whose Hello has not arrived yet is ignored until it does.
        if report is None or leader == self._never_restored:
            return Lineage.FOREIGN
        if not (report.origin and self.checksum()):
            return Lineage.UNPROVEN
        return Lineage.SHARED if report.origin == self.checksum() else Lineage.FOREIGN

    # ---- messages for the operator ---------------------------------------------------------------------------------

    def describe_wait(self) -> str:
        """Return why this restored node cannot vote yet, or "" if it is not waiting."""
        if not self.is_waiting():
            return ""
        if conflict := self._describe_conflict():
            return conflict
        if ahead := [peer for peer, report in sorted(self._reports.items()) if report.last_index > self._index()]:
            return (
                f"restored from a backup, but the cluster has moved on (newer entries on {', '.join(ahead)}): waiting "
                "for a leader to admit this node. What to do: start the other voters. If a majority has lost its "
                "data, see docs/operate/runbook-sidecars.md, 'A majority is lost for good'"
            )
        unconfirmed = [peer for peer in self._peers if peer not in self._reports]
        missing = ", ".join(unconfirmed) or "the other nodes"
        return f"restored from a backup: waiting for {missing} to confirm the same backup, or for a leader"

    def _index(self) -> int:
        """Return the index of the backup's last entry."""
        assert self._store.origin is not None
        return self._store.origin.index

    def _describe_conflict(self) -> str:
        """Return a problem that only an operator can resolve, with its remedy. Return "" if there is none."""
        if self._never_restored is not None:
            return f"restored from a backup, but the cluster of {self._never_restored} was not. What to do: {_REJOIN}"
        reports = sorted(self._reports.items())
        if others := [(peer, report.origin) for peer, report in reports if self._is_other_backup(report)]:
            theirs = ", ".join(f"{peer} {_abbreviate(checksum)}" for peer, checksum in others[:2])
            return (
                f"restored from different backups (this node {_abbreviate(self.checksum())}, {theirs}). What to do: "
                "stop each node with the wrong backup, move its data directory away, and restore it with the same "
                "file, options and release as the others"
            )
        # An empty log holds only entry 1. Empty peers are no conflict if another peer has newer entries, because the
        # cluster has then started already.
        empty = [peer for peer, report in reports if report.last_index == 1 and peer in self._peers]
        if empty and not any(report.last_index > self._index() for _, report in reports):
            return (
                f"restored from a backup, but {', '.join(empty)} started empty. What to do: if the cluster is new, "
                "stop each empty node, move its data directory away, and restore the same backup there. Otherwise, "
                "start the other voters"
            )
        return ""

    def _is_other_backup(self, report: Hello) -> bool:
        """Return True if a peer's report shows that it was restored from another backup than this node."""
        if report.origin and self.checksum():
            return report.origin != self.checksum()
        # At least one checksum is missing, so compare the lengths of the logs.
        if report.last_index == self._index():
            return report.origin != self.checksum()  # True if only one of the two nodes has a checksum
        # Only a shorter log proves another backup. An empty one (index 1) has none, and a longer one may have grown.
        return 1 < report.last_index < self._index()

    def _log_conflict(self) -> None:
        conflict = self._describe_conflict() if self.is_waiting() else ""
        if conflict and conflict != self._logged:
            self._logged = conflict
            logger.warning("%s", conflict)


def _abbreviate(checksum: str) -> str:
    return checksum[:_SHOWN_DIGITS] or "unknown"
