"""The rules for membership changes. The leader makes each change, and followers forward requests to it.

Each change appends a new roster (members.py) to the log.

1. A change adds or removes at most one voter, and the previous roster must be committed. A majority of the old voters
   therefore always overlaps a majority of the new voters.
2. The leader must have committed an entry of its own term, so that no uncommitted roster from an earlier leader can
   still take effect.
3. A request names the roster that it is based on, so a delayed or duplicate request has no effect.
4. A majority of the new voters must respond to the leader after the request has arrived. These voters must hold every
   entry that was committed when it arrived. If the change promotes a learner (a non-voting member), the learner must be
   one of them. It must also have applied those entries without a mismatch, because new voters could otherwise outvote
   the only correct state.
5. A leader never removes itself. It transfers leadership, and the request is retried with the new leader.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

import msgspec

from sidecar.consensus.handover import Handover
from sidecar.consensus.messages import MEMBERS_MAX, Action, Change, ChangeOutcome, ChangeReply, Roster, VotingStatus
from sidecar.consensus.ports import Clock
from sidecar.consensus.raft import Outgoing, Raft

logger = logging.getLogger("tenure.consensus")

RESPONSE_TIMEOUT_S = 3.0  # longest wait for the voters' responses; shorter than the CLI's default timeout

Decided = Callable[[ChangeOutcome, str], None]  # receives the verdict and a human-readable reason


def is_done(roster: Roster, change: Change) -> bool:
    """Return True if ``roster`` already reflects ``change``."""
    if change.action is Action.REMOVE:
        return change.node not in roster.addresses
    if change.action is Action.PROMOTE:
        return change.node in roster.voters
    return roster.addresses.get(change.node) == change.address


def find_objection(roster: Roster, change: Change) -> str:
    """Return the reason why ``change`` is invalid for ``roster``, or "" if it is valid."""
    node = change.node
    address = change.address
    if change.action is not Action.ADD and node not in roster.addresses:
        return f"{node} is not a member"
    if change.action is Action.ADD and node in roster.addresses:
        return (
            f"{node} is already a member, at {roster.addresses[node]}. Use 'tenure cluster move' to change its address"
        )
    if change.action is Action.ADD and len(roster.addresses) >= MEMBERS_MAX:
        return (
            f"a cluster has at most {MEMBERS_MAX} members: seven voters and one replacement. Remove a member first. "
            "To serve more agents, add relays (non-voting sidecars) with 'tenure serve --join'"
        )
    if change.action is Action.REMOVE and roster.voters == (node,):
        return f"{node} is the only voter. Add and promote another node first"
    if address:
        for other, taken in roster.addresses.items():
            if taken == address and other != node:
                return f"{other} has the address {address}. Remove or move that member first"
    return ""


def apply_change(roster: Roster, change: Change, index: int) -> Roster:
    """Return the roster that results from ``change``, to be stored in log entry ``index``."""
    addresses = dict(roster.addresses)
    voters = set(roster.voters)
    if change.action is Action.REMOVE:
        del addresses[change.node]
        voters.discard(change.node)
    elif change.action is Action.PROMOTE:
        voters.add(change.node)
    else:
        addresses[change.node] = change.address
    return Roster(index, dict(sorted(addresses.items())), tuple(sorted(voters)), roster.founders)


class _Pending(msgspec.Struct, frozen=True):
    """A membership change that the leader holds back until enough voters have responded (rule 4)."""

    change: Change
    done: Decided
    round: int
    commit_index: int
    deadline_s: float


class Changes:
    def __init__(
        self,
        raft: Raft,
        clock: Clock,
        handover: Handover,
        wake: Callable[[], None],
        complete: Callable[[Callable[[], None]], None],
    ) -> None:
        """Create the tracker of membership changes.

        ``complete(callback)`` must run the callback at the end of the node's current cycle.
        """
        self._raft = raft
        self._clock = clock
        self._handover = handover
        self._wake = wake
        self._complete = complete
        self._pending: _Pending | None = None
        self._asked: tuple[Change, Decided] | None = None

    def start(self, change: Change, done: Decided) -> None:
        """Start a change on the leader, or forward it from a follower. Without a leader, the verdict is LATER."""
        raft = self._raft
        leader = self._raft.leader()
        self._wake()
        if leader is None or raft.leads():
            self._begin(change, done)
        else:
            self._asked = (change, done)
            raft.outbox.append(Outgoing(leader, raft.term(), 0, change))

    def on_request(self, peer: str, change: Change) -> None:
        def respond(verdict: ChangeOutcome, reason: str) -> None:
            self._raft.outbox.append(Outgoing(peer, self._raft.term(), 0, ChangeReply(change, verdict, reason)))
            self._wake()

        self._begin(change, respond)

    def on_response(self, answer: ChangeReply) -> None:
        """Pass the leader's verdict to the caller, if it concerns the change that this node forwarded last."""
        if self._asked is None:
            return
        forwarded_change, done = self._asked
        if forwarded_change == answer.change:
            self._asked = None
            self._complete(lambda: done(answer.verdict, answer.reason))

    def _begin(self, change: Change, done: Decided) -> None:
        """Make ``change`` the pending change, which ``advance`` appends, or report why it cannot start."""
        raft = self._raft
        if not self._leads():
            self._complete(lambda: done(ChangeOutcome.LATER, "the cluster is changing its leader"))
        elif self._pending is not None or not self._is_based_on_latest(change):
            self._complete(lambda: done(ChangeOutcome.LATER, "another membership change is in progress"))
        elif reason := find_objection(raft.roster, change):
            self._complete(lambda: done(ChangeOutcome.REFUSED, reason))
        else:
            # ``advance`` waits until then for the voters to acknowledge a new round of messages (rule 4).
            deadline_s = self._clock.monotonic_s() + min(raft.settings.election_max_s, RESPONSE_TIMEOUT_S)
            self._pending = _Pending(change, done, raft.want_round(), raft.commit_index(), deadline_s)

    def _leads(self) -> bool:
        """Return True if this leader may change the membership: it meets rule 2 and is not handing over."""
        return self._raft.commits_in_own_term() and not self._handover.in_progress()

    def _is_based_on_latest(self, change: Change) -> bool:
        """Return True if ``change`` names the latest roster, and that roster is committed (rules 1 and 3)."""
        return change.roster_index == self._raft.roster.index <= self._raft.commit_index()

    def advance(self) -> None:
        """Append the pending membership change to the log once that is safe, or fail the change at its deadline.

        Call this in every cycle, after Raft's tick. Otherwise the tick could commit the new entry before it is on disk.
        """
        pending = self._pending
        raft = self._raft
        if pending is None:
            return
        # A leader that was re-elected meanwhile also fails this check, because it has no commit in its new term yet.
        if not self._leads():
            self._end(pending, ChangeOutcome.LATER, "the cluster is changing its leader")
            return
        roster = apply_change(raft.roster, pending.change, raft.last_index() + 1)
        obstacle = self._check_quorum(pending, roster)
        if obstacle is not None:
            # Until the deadline, the missing voters may still respond or catch up.
            if self._clock.monotonic_s() > pending.deadline_s:
                self._end(pending, *obstacle)
        elif raft.settings.node_id not in roster.voters:
            # The change removes this leader, so another leader must make it (rule 5).
            successor = next(node for node in roster.voters if self._is_caught_up(pending, node))
            self._handover.start(successor, lambda _: None)
            self._end(
                pending,
                ChangeOutcome.LATER,
                f"{raft.settings.node_id} is the leader and has not transferred leadership yet",
            )
        else:
            logger.info("membership change: %s %s", pending.change.action.name.lower(), pending.change.node)
            raft.append_roster(roster)
            self._end(pending, ChangeOutcome.APPENDED, "")

    def _check_quorum(self, pending: _Pending, roster: Roster) -> tuple[ChangeOutcome, str] | None:
        """Check that a majority of the voters in ``roster`` has responded and is up to date (rule 4).

        Return None if so. Otherwise return a verdict and a reason.
        """
        node = pending.change.node
        missing = [voter for voter in roster.voters if not self._is_caught_up(pending, voter)]
        is_promotion = pending.change.action is Action.PROMOTE and node not in self._raft.roster.voters
        if is_promotion and (obstacle := self._check_learner(pending, node)):
            return obstacle
        has_majority = 2 * len(missing) < len(roster.voters)
        if has_majority:
            return None
        return ChangeOutcome.REFUSED, (
            f"this change would leave the cluster without a quorum. The voters would be {', '.join(roster.voters)}, "
            f"and these are unreachable or behind: {', '.join(missing)}. Bring them back, or remove them first"
        )

    def _check_learner(self, pending: _Pending, node: str) -> tuple[ChangeOutcome, str] | None:
        """Return None if the learner may become a voter (rule 4). Otherwise return a verdict and a reason."""
        raft = self._raft
        progress = raft.progress[node]
        if node not in raft.connected_peers:
            address = raft.roster.addresses[node]
            return ChangeOutcome.LATER, f"the leader cannot reach {node} at {address}. Is it running?"
        has_applied = progress.applied >= pending.commit_index
        if progress.mismatch and has_applied:
            return ChangeOutcome.REFUSED, (
                f"the state of {node} differs from the leader's: the checksum of entry {progress.mismatch} does not "
                f"match. Start {node} with an empty data directory and without bootstrap, and promote it again"
            )
        if has_applied and self._is_caught_up(pending, node):
            return None
        return ChangeOutcome.LATER, f"{node} is catching up: {self._describe_lag(pending, node)}"

    def _describe_lag(self, pending: _Pending, node: str) -> str:
        progress = self._raft.progress[node]
        if progress.match < pending.commit_index:
            return f"it has {progress.match} of {pending.commit_index} entries"
        if progress.applied < pending.commit_index:
            return f"it has applied {progress.applied} of {pending.commit_index} entries"
        if progress.standing is not VotingStatus.VOTER:
            return "it has all entries, but a node that started empty must wait a few seconds before it may vote"
        return "it has all entries, but has not responded to the leader in time"

    def _is_caught_up(self, pending: _Pending, node: str) -> bool:
        """Return True if ``node`` has responded since the request, and has all entries committed before it."""
        if node == self._raft.settings.node_id:
            return True
        progress = self._raft.progress[node]
        responded = progress.standing is VotingStatus.VOTER and progress.echoed_round >= pending.round
        return responded and progress.match >= pending.commit_index

    def _end(self, pending: _Pending, verdict: ChangeOutcome, reason: str) -> None:
        self._pending = None
        self._complete(lambda: pending.done(verdict, reason))
        self._wake()
