"""Checks Raft's invariants after each step of each node, before a violation has any visible consequence.

The checker reads a node's term, role and commit index, its log, its disk, and the messages that it sends. It derives
everything else itself, such as the members at a log index, so that a bug in the product's bookkeeping cannot hide.
The work is incremental: a step that changes nothing costs a few comparisons.

``invariants.py`` checks the invariants that need only single writes: log matching, one vote per term, and one leader
per term.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from chaos.sim.world.disk import LogVolume
from chaos.sim.world.images import LogImage
from chaos.sim.world.invariants import Checkers
from sidecar.consensus.members import split_roster
from sidecar.consensus.messages import Admit, Appended, Envelope, Roster
from sidecar.consensus.ports import SnapshotMeta


class State(NamedTuple):
    """The Raft state of one node between two steps."""

    term: int
    leads: bool
    commit_index: int
    last_index: int
    last_term: int


@dataclass
class Watched:
    """The checker's record of one process. A restart creates a new record."""

    host: str
    image: LogImage  # the process's view of its log, including changes that are not yet durable
    configured: tuple[str, ...]  # the voters until the first membership change
    now: State
    before: State  # the state at the start of the latest step
    snapshot: SnapshotMeta | None = None
    levels: dict[str, int] = field(default_factory=dict)  # the feature level that each node last reported to it


class RaftInvariants:
    def __init__(self, checkers: Checkers, volumes: Mapping[str, LogVolume]) -> None:
        self._checkers = checkers
        self._violation = checkers.violation
        self._volumes = volumes
        self._committed: dict[int, int] = {}  # index -> term of the committed entry
        self._commit_index = 1  # the highest commit index that any node has had; entry 1 is the same in every log
        self._committed_in: dict[int, int] = {}  # term -> the highest index that was first committed in that term
        self._elected_with: dict[int, LogImage] = {}  # term -> the log of its leader right after the election
        self.on_level: Callable[[int], None] = lambda level: None  # called when a leader proposes a feature level

    def start_from(self, restored: LogImage) -> None:
        """Record that the cluster starts from a backup, whose entries count as committed."""
        self._committed |= {entry.index: entry.term for entry in restored.entries}
        self._commit_index = max(self._commit_index, restored.entries[-1].index)

    def watch(self, host: str, image: LogImage, configured: tuple[str, ...], state: State) -> Watched:
        """Start watching a process that has just recovered its state from its disk."""
        node = Watched(host, image, configured, state, state, image.snapshot)
        self._check_commit(node)
        return node

    def after_step(self, node: Watched, now: State) -> None:
        before = node.before = node.now
        node.now = now
        if now != before:
            if now.term < before.term:
                self._violation("went-back", node.host, f"its term falls from {before.term} to {now.term}")
            if now.commit_index < before.commit_index:
                text = f"its commit index falls from {before.commit_index} to {now.commit_index}"
                self._violation("went-back", node.host, text)
            if _stays_leader(node):
                self._check_append_only(node)
            elif now.leads:
                self._check_election(node)
            if now.commit_index > before.commit_index:
                self._check_commit(node)
        if node.image.snapshot is not node.snapshot:
            node.snapshot = node.image.snapshot
            self._check_snapshot(node)

    def on_send(self, node: Watched, peer: str, envelope: Envelope) -> None:
        if isinstance(envelope.body, Appended):
            self._check_acknowledgement(node, envelope.term, envelope.body.match)
        elif isinstance(envelope.body, Admit) and _stays_leader(node):
            self._check_admission(node, peer)

    # ---- members

    def find_roster(self, image: LogImage | None, index: int) -> Roster | None:
        """Return the latest roster up to ``index`` in a log, or in the committed log if ``image`` is None."""
        first = image.entries[0].index if image is not None else index + 1
        found = None
        for (at, term), roster in self._checkers.roster_entries.items():
            if at <= index and (found is None or at > found.index):
                held = self._committed.get(at) if image is None or at < first else image.term_at(at)
                found = roster if held == term else found
        return found

    def committed_roster(self) -> Roster | None:
        return self.find_roster(None, self._commit_index)

    def find_voters(self, node: Watched, index: int) -> tuple[str, ...]:
        roster = self.find_roster(node.image, index)
        return node.configured if roster is None else roster.voters

    def _check_snapshot(self, node: Watched) -> None:
        assert node.snapshot is not None
        index = node.snapshot.index
        held, _ = split_roster(self._volumes[node.host].files[node.snapshot.file])
        committed = self.find_roster(None, index)
        if index > self._commit_index:
            self._violation("snapshot-roster", node.host, f"its snapshot ends at entry {index}, which is not committed")
        elif held != committed:
            text = f"its snapshot at entry {index} holds {held}, but the committed roster there is {committed}"
            self._violation("snapshot-roster", node.host, text)

    def _check_admission(self, node: Watched, peer: str) -> None:
        # A leader appends a roster at the end of a step, after it has handled the requests for admission.
        roster = self.find_roster(node.image, node.before.last_index)
        if roster is not None and roster.index > node.now.commit_index:
            text = f"admits {peer} under the roster in entry {roster.index}, which is not committed"
            self._violation("admitted-early", node.host, text)

    def on_level_proposed(self, node: Watched, level: int) -> None:
        """Check that every member, voter or learner, has reported support for the level that a leader proposes."""
        self.on_level(level)
        roster = self.find_roster(node.image, node.now.last_index)
        members = node.configured if roster is None else roster.addresses
        if behind := [member for member in members if node.levels.get(member, 0) < level]:
            text = f"proposes feature level {level}, which these members do not support: {', '.join(behind)}"
            self._violation("level-too-early", node.host, text)

    # ---- leaders

    def _check_election(self, node: Watched) -> None:
        term = node.now.term
        voters = self.find_voters(node, node.now.last_index)
        votes = [voter for voter in voters if voter == node.host or self._checkers.vote_of(voter, term) == node.host]
        if 2 * len(votes) <= len(voters):
            self._violation("election-safety", node.host, f"leads term {term} with the votes of {votes} of {voters}")
        self._elected_with[term] = node.image.copy()
        earlier = [index for committed_in, index in self._committed_in.items() if committed_in < term]
        if earlier:
            self._check_completeness(node.host, term, max(earlier))

    def _check_completeness(self, host: str, term: int, index: int) -> None:
        if not self._elected_with[term].covers(index, self._committed[index]):
            text = f"the leader of term {term} lacks entry {index}, which was committed in an earlier term"
            self._violation("leader-completeness", host, text)

    def _check_append_only(self, node: Watched) -> None:
        if not node.image.covers(node.before.last_index, node.before.last_term):
            text = f"removes its entry {node.before.last_index} while it leads term {node.now.term}"
            self._violation("leader-append-only", node.host, text)

    # ---- commits

    def _check_commit(self, node: Watched) -> None:
        index = node.now.commit_index
        known = min(index, self._commit_index)
        term = node.image.term_at(known)
        if term is not None and term != self._committed.get(known, term):
            text = f"commits entry {known} of term {term}, but the committed entry has term {self._committed[known]}"
            self._violation("state-machine-safety", node.host, text)
        if index > self._commit_index:
            self._check_first_commit(node, index)

    def _check_first_commit(self, node: Watched, index: int) -> None:
        """Check and record a commit index that no node has had before."""
        image = node.image
        term = node.image.term_at(index)
        if term is None:
            self._violation("commit-without-quorum", node.host, f"commits entry {index}, which is not in its log")
            return
        if _stays_leader(node) and term != node.now.term:
            text = f"commits entry {index} of term {term} by counting its copies in term {node.now.term}"
            self._violation("commit-without-quorum", node.host, text)
        # A leader commits under its latest roster. If the leader crashed within that step, another node is the first to
        # show the commit, and the leader may have used any roster from that index on.
        if _stays_leader(node):
            choices = [self.find_voters(node, node.before.last_index)]
        else:
            later = [roster.voters for roster in self._checkers.rosters if roster.index > self._commit_index]
            choices = [self.find_voters(node, self._commit_index), *later]
        copies = [name for name, volume in self._volumes.items() if volume.covers(index, term)]
        if not any(2 * sum(name in voters for name in copies) > len(voters) for voters in choices):
            text = f"commits entry {index}, which is durable only on {copies} of the voters {choices[0]}"
            self._violation("commit-without-quorum", node.host, text)
        for entry in image.entries[max(0, self._commit_index + 1 - image.entries[0].index) :]:
            if entry.index > index:
                break
            self._committed[entry.index] = entry.term
        self._commit_index = self._committed_in[node.now.term] = index
        for later_term in self._elected_with:
            if later_term > node.now.term:
                self._check_completeness(node.host, later_term, index)

    # ---- acknowledgements

    def _check_acknowledgement(self, node: Watched, term: int, match: int) -> None:
        """Check that the follower's disk holds the same entry at ``match`` as the log of the leader of ``term``."""
        durable = self._volumes[node.host].durable
        elected_with = self._elected_with.get(term)
        # If the follower has moved to a later term within the same step, the new leader may have replaced the entry.
        if elected_with is None or durable.term > term or match <= 1:
            return
        # Every entry that a leader appends after its election has the leader's term.
        later = match > elected_with.entries[-1].index
        wanted = term if later else elected_with.term_at(match) or self._committed.get(match)
        if wanted is not None and not durable.covers(match, wanted):
            held = durable.term_at(match)
            has = "no such entry" if held is None else f"one of term {held}"
            text = f"acknowledges entry {match}, which has term {wanted} at the leader, but its disk holds {has}"
            self._violation("false-acknowledgement", node.host, text)


def _stays_leader(node: Watched) -> bool:
    return node.before.leads and node.now.leads and node.before.term == node.now.term
