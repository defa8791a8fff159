"""Recognises a data directory that has forgotten votes or acknowledgements, such as an old copy or a replaced disk.

Suppose that n3 is stopped, its directory is copied, and it starts again. With its first acknowledgement, it reports
that start to n1 and n2 (``Voting``), and all three store it. Later n3 starts on the copy. Each connection opens with
what the peer remembers (``Reminder``), and the copy never reported that start. So it marks itself like an empty store,
keeps its log, and waits for admission (bootstrap.py).

Rules

1. A node reports a start only once it votes or acknowledges as a voter. A start that promised nothing, as on the empty
   directory of a late mount, outdates no disk.
2. A store is compared with what it told *that* peer, and tells a peer nothing before its reminder. So a copy gains
   nothing from restarting, or from first meeting peers that know no better.
3. Admission covers all earlier starts, also those that only an absent peer remembers. Commit indexes order the starts
   of different disks, so clocks only break ties.
4. A leader also reminds a follower of the last entry that it acknowledged in this term. That exposes a copy which was
   made after the follower's last start.

A copy whose witnesses are all unreachable, or reverted too, cannot be told from a slow node.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.consensus.messages import Reminder, Voting
from sidecar.consensus.ports import NO_START, LogStore, Start

OWN_STARTS_KEPT = 4


class Starts:
    """The starts that this node has reported and witnessed. ``save`` must run before each cycle's sync."""

    def __init__(self, store: LogStore) -> None:
        self._store = store
        self.record = store.starts
        self._own: Start | None = None  # chosen once, so that a mere reconnection outdates no copy
        self._reminded_by: set[str] = set()  # never iterated unsorted, because set order differs between processes
        self.unreported: set[str] = set()  # those of them that wait for this node's ``Voting``

    def save(self) -> None:
        if self.record is not self._store.starts:
            self._store.set_starts(self.record)

    def witness(self, peer: str, start: Start) -> Start:
        """Remember a peer's start unless a later one is known, and return the latest."""
        witnessed = self.record.witnessed
        if peer not in witnessed or witnessed[peer] < start:
            self.record = replace(self.record, witnessed={**witnessed, peer: start})
        return self.record.witnessed[peer]

    def lacks_start(self, peer: str, reminder: Reminder) -> bool:
        """Return True if ``peer`` remembers a start that this store never reported to it (rule 2)."""
        if reminder.start in self.record.own:
            return False  # A copy from during that start may lack nothing but the report.
        return max(self.record.covered, self.record.told.get(peer, NO_START)) < reminder.start

    def lacks_entry(self, reminder: Reminder) -> bool:
        """Return True if this store has forgotten what it acknowledged to a leader (rule 4)."""
        store = self._store
        # The leader of a later term may have removed the entry.
        if not reminder.index or store.term > reminder.term:
            return False
        lacks_term = store.term < reminder.term or store.term_at(-1) < reminder.index_term
        return lacks_term or store.index_at(-1) < reminder.index

    def on_outdated(self, witness: str) -> None:
        self.record = replace(self.record, outdated_by=witness)

    def on_reminded(self, peer: str, start: Start) -> None:
        """Note that ``peer`` waits for a report. If this store lacks ``start``, it must already be marked."""
        self._reminded_by.add(peer)
        self.unreported.add(peer)
        self._tell(peer, start)  # The next start must follow this one, even if the clock was set back.

    def on_disconnected(self, peer: str) -> None:
        self._reminded_by.discard(peer)
        self.unreported.discard(peer)

    def on_admitted(self) -> None:
        """Cover all earlier starts (rule 3). The next promise counts as a new start, which outdates the other disks."""
        self.record = replace(self.record, covered=self._next_start(), told={}, outdated_by="")
        self.save()  # before the mark is removed, in case a crash separates the two writes
        self._own = None
        self.unreported = set(self._reminded_by)

    def report(self, *, promises: bool) -> list[tuple[str, Voting]]:
        """Return the reports that a voter must send ahead of this cycle's messages, which may hold ``promises``."""
        if self._own is None:
            if not promises:
                return []
            self._own = self._next_start()
            self.record = replace(self.record, own=(*self.record.own, self._own)[-OWN_STARTS_KEPT:])
        peers = sorted(self.unreported)
        self.unreported.clear()
        for peer in peers:
            self._tell(peer, self._own)
        return [(peer, Voting(self._own)) for peer in peers]

    def _tell(self, peer: str, start: Start) -> None:
        if self.record.told.get(peer, NO_START) < start:
            self.record = replace(self.record, told={**self.record.told, peer: start})

    def _next_start(self) -> Start:
        index, serial = max([self.record.covered, *self.record.told.values()])
        return max(index, self._store.commit_index), max(serial + 1, self._store.incarnation)
