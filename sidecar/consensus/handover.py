"""Leadership transfer.

The leader stops accepting entries, waits until its successor has the whole log, and then sends it ``TimeoutNow``. A
follower forwards transfer requests to the leader.

A leader also starts a transfer by itself if its disk is slow and another voter's disk is fast. Every commit waits for
the leader's disk, but only for the fastest of the followers' disks. The same goes for a leader that cannot apply
entries, because its sealed rows are damaged or their database hangs.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable

import msgspec

from sidecar.consensus.messages import HandOver, HandOverRejected, VotingStatus
from sidecar.consensus.ports import TRANSFER_TIMED_OUT, Clock
from sidecar.consensus.raft import Outgoing, Raft

logger = logging.getLogger("tenure.consensus")

# Thresholds for transferring leadership away from a slow disk:
#
# * SLOW: the leader's disk is slow if a write takes this fraction of the minimum election timeout.
# * FASTER: another voter is a better leader if its writes take less than this fraction of the leader's write time.
# * COOLDOWN: automatic transfers are at least this many maximum election timeouts apart.
# * EVIDENCE: after a slow write of another voter, the leader must spend this many maximum election timeouts in slow
#   writes before it prefers that voter. Otherwise leadership would circle among disks that are equally erratic.
SLOW = 0.25
FASTER = 0.25
COOLDOWN = 10
EVIDENCE = 4


def may_lead(raft: Raft, peer: str) -> bool:
    """Return True if ``peer`` is a connected voter to which this leader can transfer leadership."""
    return peer in raft.members and peer in raft.connected_peers and raft.progress[peer].standing is VotingStatus.VOTER


def _log_failure(reason: str | None) -> None:
    if reason is not None:
        logger.warning("leadership transfer failed: %s", reason)


def is_slow(write_s: float, raft: Raft) -> bool:
    """Return True if a disk write of ``write_s`` seconds is too slow for a leader.

    During a write, a leader sends no heartbeats and processes no responses.
    """
    return write_s >= SLOW * raft.settings.election_min_s


class _Request(msgspec.Struct):
    """A transfer in progress, tracked on the leader and on the follower that forwarded the request."""

    leader: str  # the leader that is being replaced
    term: int
    deadline_s: float
    done: Callable[[str | None], None]
    to: str = ""  # the chosen successor; set only on the leader
    asked_s: float = -1.0


class Handover:
    def __init__(
        self, raft: Raft, clock: Clock, wake: Callable[[], None], complete: Callable[[Callable[[], None]], None]
    ) -> None:
        """Create the tracker of leadership transfers.

        ``complete(callback)`` must run the callback at the end of the node's current cycle.
        """
        self._raft = raft
        self._clock = clock
        self._wake = wake
        self._complete = complete
        self._request: _Request | None = None
        self._number = 0  # sequence number of the last request forwarded to the leader
        self._cooldown_until_s = -math.inf
        self._stuck_until_s = -math.inf  # the end of the cooldown of ``transfer_if_stuck``
        self._missing_evidence_s: dict[str, float] = {}  # by peer; see EVIDENCE

    def start(self, to: str | None, done: Callable[[str | None], None]) -> None:
        """Start a transfer, or request it from the leader. ``done`` receives None, or the reason for a failure."""
        self._wake()
        reason = self._begin(to, done) if self._raft.leads() else self._ask(to, done)
        if reason is not None:
            self._complete(lambda: done(reason))

    def _begin(self, to: str | None, done: Callable[[str | None], None]) -> str | None:
        """Start a transfer on the leader. Return the reason if it cannot start, or else None."""
        raft = self._raft
        if self._request is not None:
            return f"a leadership transfer to {self._request.to} is already in progress"
        if to == raft.settings.node_id:
            return f"{to} is already the leader"
        # Without ``to``, any peer that may lead is a candidate.
        candidates = [
            (progress.match, peer)
            for peer, progress in sorted(raft.progress.items())
            if to in (None, peer) and may_lead(raft, peer)
        ]
        if not candidates:
            return f"{to} cannot be reached, or cannot lead" if to else "no other node is connected and able to lead"
        deadline_s = self._clock.monotonic_s() + 2 * raft.settings.election_max_s
        # Choose the candidate that has the most entries.
        _, successor = max(candidates)
        self._request = _Request(raft.settings.node_id, raft.term(), deadline_s, done, to=successor)
        # Stop the log from growing, so that the successor can catch up.
        raft.take_entries = False
        return None

    def _ask(self, to: str | None, done: Callable[[str | None], None]) -> str | None:
        """Forward a transfer request to the leader. Return the reason if it cannot be sent, or else None."""
        raft = self._raft
        leader = self._raft.leader()
        if leader is None or leader not in raft.connected_peers:
            return "no leader is known to this node, or it cannot be reached"
        if self._request is not None:
            return "this node has already requested a leadership transfer"
        # Wait longer than the leader does. If the transfer fails, the caller then normally gets the leader's reason
        # instead of a local timeout.
        deadline_s = self._clock.monotonic_s() + 3 * raft.settings.election_max_s
        self._request = _Request(leader, raft.term(), deadline_s, done)
        # A rejection repeats this number, which identifies the request.
        self._number += 1
        raft.outbox.append(Outgoing(leader, raft.term(), 0, HandOver(self._number, to)))
        return None

    def on_request(self, peer: str, request: HandOver) -> None:
        """Handle a transfer request that a follower forwarded. Only a failure gets a response."""

        def respond(reason: str | None) -> None:
            if reason is not None:
                refusal = HandOverRejected(request.number, reason)
                self._raft.outbox.append(Outgoing(peer, self._raft.term(), 0, refusal))
                self._wake()

        if self._raft.leads():
            self.start(request.to, respond)
        else:  # the sender already forwarded this request, so do not forward it again
            respond(f"{self._raft.settings.node_id} is not the leader")

    def on_rejection(self, peer: str, refusal: HandOverRejected) -> None:
        """Fail the current transfer, if the rejection responds to the request that this node forwarded last."""
        if self._request is not None and (self._request.leader, self._number) == (peer, refusal.number):
            self._end(refusal.reason)

    def advance(self) -> None:
        """Advance, finish or time out the current transfer. Call this in every cycle."""
        if self._request is None:
            return
        request = self._request
        raft = self._raft
        now = self._clock.monotonic_s()
        if raft.term() != request.term and raft.leader() not in (None, request.leader):
            # Another node has taken over, so the transfer has succeeded.
            self._end(None)
        elif raft.term() != request.term and raft.leader() == request.leader:
            self._end(f"{request.leader} was elected again")
        elif now > request.deadline_s:
            self._end(f"{request.to or 'another node'} {TRANSFER_TIMED_OUT}")
        elif (
            raft.leads()
            and raft.progress[request.to].match == raft.last_index()
            and now - request.asked_s >= raft.settings.heartbeat_s
        ):
            # The successor has the whole log. Request its election, at most once per heartbeat interval.
            request.asked_s = now
            raft.send_timeout_now(request.to)

    def _end(self, reason: str | None) -> None:
        assert self._request is not None
        done = self._request.done
        self._request = None
        self._raft.take_entries = True
        self._complete(lambda: done(reason))

    def on_write(self, write_s: float) -> None:
        """Weigh a write of this node against the recent writes of its followers."""
        raft = self._raft
        for peer, progress in raft.progress.items():
            if is_slow(progress.writes.slowest_s, raft):
                self._missing_evidence_s[peer] = EVIDENCE * raft.settings.election_max_s
            elif is_slow(write_s, raft) and peer in self._missing_evidence_s:
                self._missing_evidence_s[peer] -= write_s

    def transfer_if_slow(self) -> None:
        """Start a transfer if this leader's disk is slow and another voter's is fast. Call this in every cycle."""
        if not self._raft.leads():
            return
        raft = self._raft
        now = self._clock.monotonic_s()
        own_write_s = raft.writes.usual_s or 0.0
        if not is_slow(own_write_s, raft) or now < self._cooldown_until_s:
            return

        faster = self._find_faster_peers(own_write_s, now)

        if faster and self._request is None:
            self._cooldown_until_s = now + COOLDOWN * raft.settings.election_max_s
            successor_write_s, successor = min(faster)
            logger.warning(
                "a disk write takes %.2f s here and %.2f s on %s; transferring leadership to that node",
                own_write_s,
                successor_write_s,
                successor,
            )
            self.start(successor, _log_failure)

    def transfer_if_stuck(self) -> None:
        """Start a transfer to a voter that has applied more. Call this while this node cannot apply entries."""
        raft = self._raft
        now = self._clock.monotonic_s()
        if not raft.leads() or self._request is not None or now < self._stuck_until_s:
            return
        needed = raft.applied_index() + (not raft.damage)
        ahead = [(each.applied, peer) for peer, each in raft.progress.items() if each.applied >= needed]
        if candidates := [each for each in ahead if may_lead(raft, each[1])]:
            self._stuck_until_s = now + EVIDENCE * raft.settings.election_max_s
            _, successor = max(candidates)
            logger.warning("this node cannot read or write its stored keys; transferring leadership to %s", successor)
            self.start(successor, _log_failure)

    def _find_faster_peers(self, own_s: float, now: float) -> list[tuple[float, str]]:
        """Return (slowest write time, id) for each possible successor whose writes take far less than ``own_s``."""
        raft = self._raft
        faster = []
        for peer, progress in sorted(raft.progress.items()):
            # Judge the peer by its slowest write, not by its median, because its disk may have just become slow too.
            slowest_s = progress.writes.slowest_s
            if not may_lead(raft, peer) or progress.writes.usual_s is None:
                continue
            # No evidence is needed if this leader's writes are so slow that they endanger sessions.
            if self._missing_evidence_s.get(peer, 0.0) > 0 and own_s < raft.settings.election_min_s:
                continue
            # Choose only a peer that responded recently. The limit scales with this leader's write time, because the
            # leader processes no responses during a write.
            silent_s = now - progress.answered_s if progress.answered_s else math.inf
            if slowest_s < FASTER * own_s and silent_s < 3 * own_s:
                faster.append((slowest_s, peer))
        return faster

    def in_progress(self) -> bool:
        return self._request is not None

    def deadline_s(self) -> float:
        """Return the deadline of the current transfer, or infinity if there is none."""
        return math.inf if self._request is None else self._request.deadline_s
