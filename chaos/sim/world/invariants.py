"""Checks the consensus invariants while a simulation runs. ``guarantees.py`` describes each kind of violation.

The checkers observe only external behaviour: writes to the stores, applied entries, claims of leadership and responses
to clients. They do not depend on the internals of the code under test. ``raft_invariants.py`` adds the checks that
compare the nodes after each step.
"""

from __future__ import annotations

import traceback
import zlib
from collections.abc import Callable
from typing import NamedTuple

from chaos.sim.world.guarantees import DIRECTORIES, GUARANTEES
from chaos.sim.world.images import LogImage
from chaos.sim.world.timeline import Timeline
from sidecar.consensus.messages import TYPE_ROSTER, Roster, roster_in
from sidecar.consensus.ports import Entry


class Violation(NamedTuple):
    kind: str
    at_us: int
    host: str
    text: str


class Committed(NamedTuple):
    term: int  # the entry's term
    command: int  # checksum of the applied command
    seen_term: int  # the current term of the first node that applied the entry


class Checkers:
    """The consensus checkers for one simulation. Only the first violation of each kind is recorded."""

    def __init__(self, world: Timeline) -> None:
        self.world = world
        self.violations: dict[str, Violation] = {}
        self.until: frozenset[str] = frozenset()  # the simulation stops at the first violation of any of these kinds
        self.excused = False  # True once an undetectable copy of a disk has taken part; see checkers/directories.py
        self.acked: dict[int, int] = {}  # command -> index
        self.acks = 0
        self.reads = 0
        self.elections = 0
        self.led_us = 0  # when the latest leader took office
        self.doomed_voters: dict[str, Callable[[str], None]] = {}  # host -> fault to inject at its next vote
        self.expected_stops: list[str] = []
        self.outdated: dict[str, bool] = {}  # hosts whose release may be too old to understand the log
        self.rosters: list[Roster] = []  # every membership list that has appeared in any log
        self.roster_entries: dict[tuple[int, int], Roster] = {}  # the same lists, by (index, term)
        self._leaders: dict[int, str] = {}
        self._votes: dict[tuple[str, int], str] = {}
        self._entries: dict[tuple[int, int], tuple[int, int | None]] = {}  # (index, term) -> (checksum, prior term)
        self._committed: dict[int, Committed] = {}
        self._last_committed = 0
        self._applied: dict[str, int] = {}
        self._digests: dict[int, str] = {}
        self._incarnations: dict[str, int] = {}
        self._floor = 0  # the lowest applied index that a read starting now may observe

    def violation(self, kind: str, host: str, text: str) -> None:
        assert kind in GUARANTEES, f"{kind} is not a known kind of violation"
        if self.excused and (self.world.over or kind not in DIRECTORIES):
            self.world.note(host, f"an undetectable copy causes {kind}: {text}")
            self.world.reach("an undetectable copy does damage")
            self.world.end()
        elif kind not in self.violations:
            self.world.note(host, f"VIOLATION {kind}: {text}")
            self.violations[kind] = Violation(kind, self.world.now_us, host, text)
            if kind in self.until:
                self.world.end()

    # ---- process lifecycle

    def on_crash(self, host: str) -> None:
        self._applied.pop(host, None)

    def on_stop(self, host: str, reason: str) -> None:
        """Report a process that stopped itself, unless an injected fault such as a full disk explains it."""
        if not any(expected in reason for expected in self.expected_stops):
            self.violation("stopped", host, reason)

    def code_crashed(self, host: str, error: BaseException) -> None:
        trace = "".join(traceback.format_exception(error))
        self.world.note(host, trace.replace("\n", " | "))
        if self.outdated.get(host):
            self.world.reach(f"an outdated release stopped: {type(error).__name__}")
            return
        self.violation("code-crash", host, f"{type(error).__name__}: {error}\n{trace}")

    def store_opened(self, host: str, image: LogImage) -> None:
        before = self._incarnations.get(host, 0)
        if image.incarnation <= before:
            self.violation("incarnation", host, f"{image.incarnation} after {before}")
        self._incarnations[host] = image.incarnation

    def on_wipe(self, host: str) -> None:
        """Forget the process start counter of a host that lost its disk.

        Keep the host's earlier votes, because it must still not vote twice in one term.
        """
        self._incarnations.pop(host, None)

    # ---- the log

    def on_append(self, host: str, image: LogImage, entry: Entry) -> None:
        """Check Raft's log matching property.

        Two entries with the same index and term must have the same command and the same preceding term. It follows that
        their logs are identical up to that index.
        """
        before = image.entries[-1].term if image.entries else None
        if image.entries and image.entries[-1].index != entry.index - 1:
            self.violation("log-matching", host, f"entry {entry.index} after {image.entries[-1].index}")
        if entry.command[:1] == bytes([TYPE_ROSTER]) and (entry.index, entry.term) not in self._entries:
            self.rosters.append(roster_in(entry.command))
            self.roster_entries[entry.index, entry.term] = self.rosters[-1]
        self.check_log_entry(host, entry.index, entry.term, entry.command, before)

    def check_log_entry(self, host: str, index: int, term: int, command: bytes, before: int | None) -> None:
        known = self._entries.get((index, term))
        checksum = zlib.crc32(command)
        if known is None:
            self._entries[index, term] = (checksum, before)
            return
        known_checksum, known_before = known
        knows_both_predecessors = before is not None and known_before is not None
        if known_checksum != checksum or (knows_both_predecessors and known_before != before):
            self.violation("log-matching", host, f"two different entries at index {index}, term {term}")
        elif known_before is None:
            self._entries[index, term] = (checksum, before)

    def on_truncate(self, host: str, image: LogImage, position: int) -> None:
        if position < len(image.entries):
            self.world.detail(host, f"truncates from index {image.entries[position].index}")

    def on_vote(self, host: str, term_before: int, term: int, vote: str | None) -> None:
        """Check a vote that is durable or has been sent: a host votes once per term, and its term never decreases."""
        if term < term_before:
            self.violation("double-vote", host, f"its term goes back from {term_before} to {term}")
        if vote is None:
            return
        fault = self.doomed_voters.pop(host, None)
        if fault is not None:
            fault(host)
        known = self._votes.setdefault((host, term), vote)
        if known != vote:
            self.violation("double-vote", host, f"in term {term} for {known} and for {vote}")

    def vote_of(self, host: str, term: int) -> str | None:
        return self._votes.get((host, term))

    # ---- leadership

    def on_leader(self, host: str, term: int, image: LogImage | None) -> None:
        known = self._leaders.get(term)
        if known == host:
            return
        if known is not None:
            self.violation("election-safety", host, f"{known} and {host} both lead term {term}")
        self._leaders[term] = host
        self.elections += 1
        self.led_us = self.world.now_us
        if self.world.calm is False and len(self._leaders) > 1:
            self.world.reach("leader replaced")
        self.world.note(host, f"leads term {term}")
        committed = self._committed.get(self._last_committed)
        if image is None or committed is None or committed.seen_term >= term:
            return
        if not image.covers(self._last_committed, committed.term):
            text = (
                f"leads term {term} without entry {self._last_committed} of term {committed.term}, which is committed"
            )
            self.violation("leader-completeness", host, text)

    # ---- applying

    def on_apply(self, host: str, index: int, term: int, seen_term: int, payload: bytes, digest: str | None) -> None:
        last = self._applied.get(host)
        if last is not None and index <= last:
            self.violation("applied-order", host, f"entry {index} after {last}")
        self._applied[host] = index
        checksum = zlib.crc32(payload)
        known = self._committed.get(index)
        if known is None:
            self._committed[index] = Committed(term, checksum, seen_term)
            self._last_committed = max(self._last_committed, index)
        elif known.command != checksum:
            self.violation("state-machine-safety", host, f"another entry was applied at index {index} before")
        if digest is not None:
            self.check_state(host, index, digest)

    def on_restore(self, host: str, index: int) -> None:
        last = self._applied.get(host)
        if last is not None and index < last:
            self.violation("applied-order", host, f"a snapshot takes the state back from {last} to {index}")
        self._applied[host] = index

    def on_damage(self, host: str) -> None:
        """Let a node apply entries again, because the snapshot that heals it may be older than its state."""
        self._applied.pop(host, None)

    def check_state(self, host: str, index: int, digest: str) -> None:
        known = self._digests.setdefault(index, digest)
        if known != digest:
            self.violation("digest", host, f"state after entry {index} is {digest}, elsewhere it is {known}")

    def check_quorum(self, host: str, index: int, copies: int, voters: int) -> None:
        if copies * 2 <= voters:
            text = f"entry {index} is acknowledged with {copies} of {voters} durable copies"
            self.violation("commit-without-quorum", host, text)

    def on_send(self, host: str, in_doubt: int) -> None:
        if in_doubt:
            self.violation("sent-before-durable", host, f"a frame leaves with {in_doubt} changes not durable")

    # ---- clients

    def on_acknowledge(self, host: str, command: int, index: int) -> None:
        self.acks += 1
        known = self.acked.setdefault(command, index)
        if known != index:
            self.violation("acked-lost", host, f"command {command} acknowledged at {known} and at {index}")
        self._floor = max(self._floor, index)

    def on_observe(self, position: int) -> None:
        """Record that a client has observed the state at ``position``, so later reads must see it too."""
        self._floor = max(self._floor, position)

    def read_floor(self) -> int:
        """Return the lowest applied index that a read starting now may observe."""
        return self._floor

    def read_answered(self, host: str, floor: int, saw: int) -> None:
        self.reads += 1
        if saw < floor:
            self.violation("stale-read", host, f"saw the state at {saw}, {floor} was known before it began")
        self._floor = max(self._floor, saw)

    # ---- final checks

    def committed_term(self, index: int) -> int | None:
        known = self._committed.get(index)
        return known.term if known is not None else None
