"""The reaction of a node to a *mismatch*: the log records another checksum of outcomes than this node has computed.

Either this node has diverged, or the leader that wrote the checksum. Only a comparison (digests.py) can tell which.

Rules
  * A node with a mismatch answers no client, writes no checksum, and asks the leader for a comparison. A leader that a
    majority of the voters has asked has a mismatch too, so it stops long before the digests are computed.
  * A mismatch ends when this node has the majority's digest, or agrees with another leader's later checksum. The
    checksums of a leader that was outvoted therefore stop no node that replays them.
  * A repair moves the mismatch to the next entry. If the snapshot itself causes the fault, the node never answers.
  * Without a verdict in time, a voter answers again, but still reports the mismatch and asks at growing intervals.
    A learner takes no part in comparisons, and is not promoted (changes.py). It must start again without data.
"""

from __future__ import annotations

import logging
from dataclasses import dataclass

from sidecar.consensus.messages import ComparisonRequest
from sidecar.consensus.ports import Application, Clock
from sidecar.consensus.raft import Outgoing, Raft

logger = logging.getLogger("tenure.consensus")

# How long a node waits for a verdict, not counting the time to catch up and to compute its own digest.
VERDICT_TIMEOUT_S = 10.0
REQUEST_RETRY_S = 1.0
# A repair can take less than a second, so the status keeps a warning for this long.
WARNING_MS = 86_400_000


@dataclass
class _Mismatch:
    index: int
    polled_s: float
    waited_s: float = 0.0
    is_reported: bool = False
    requested_s: float | None = None
    retry_s: float = REQUEST_RETRY_S


class Mismatches:
    def __init__(self, raft: Raft, application: Application, clock: Clock) -> None:
        self._raft = raft
        self._application = application
        self._clock = clock
        self._own = raft.settings.node_id
        self._mismatch: _Mismatch | None = None
        self._matched_before_start = raft.store.matched_index
        self._warning = ""
        self.last_wall_ms = 0  # when this node last reported a mismatch or was repaired
        # On a leader: the term and the lowest possible index of its last comparison, and the nodes that asked for it.
        self._started = (0, 0)
        self._requesters: set[str] = set()

    @property
    def index(self) -> int:
        """The entry at which the mismatch was found, or 0 if there is none."""
        return self._mismatch.index if self._mismatch else 0

    def is_caused_by_restart(self) -> bool:
        """Return True if there is a mismatch at an entry whose checksum matched before this process started."""
        return 0 < self.index <= self._matched_before_start

    def describe(self) -> str:
        if self._mismatch is None:
            return ""
        if self._own not in self._raft.roster.voters:
            consequence = "What to do: start this node with an empty data directory and without bootstrap"
        elif self._raft.awaits_verdict:
            consequence = "This node does not answer until the nodes have compared their states"
        else:
            consequence = "No majority has decided, so this node answers again. See 'State differs' in the runbook"
        return f"the state differs between nodes: the checksum of entry {self.index} does not match. {consequence}"

    def warnings(self) -> list[str]:
        return [self._warning] if self._warning and self._clock.wall_ms() < self.last_wall_ms + WARNING_MS else []

    def _warn(self, fact: str) -> None:
        self.last_wall_ms = self._clock.wall_ms()
        self._warning = f"{fact}, so writes from that time may be lost. See 'State differs' in the runbook"

    # ---- checksums and verdicts ------------------------------------------------------------------------------------

    def on_checksum(self, index: int, *, matches: bool) -> None:
        """Note whether the checksum of entry ``index`` matches. The entry that carries it is being applied."""
        raft = self._raft
        if matches and index > raft.store.matched_index:
            raft.store.set_matched_index(index)
        if self._mismatch is None:
            if not matches:
                self._start(index)
        elif matches:
            is_own_checksum = raft.leads() and raft.term_at(raft.applied_index() + 1) == raft.term()
            if not is_own_checksum:
                self.clear_up_to(index)

    def _start(self, index: int, *, is_reported: bool = False) -> None:
        self._mismatch = _Mismatch(index, self._clock.monotonic_s(), is_reported=is_reported)
        self._raft.awaits_verdict = True

    def clear_up_to(self, index: int) -> None:
        """Note that this node's state at entry ``index`` is the right one."""
        if self._mismatch is not None and index >= self._mismatch.index:
            if self._mismatch.is_reported:
                logger.warning("other nodes confirm the state of this node at entry %d, so it answers again", index)
            self._mismatch = None
            self._raft.awaits_verdict = False

    def on_comparison(self) -> None:
        """Put off the next request, because a new comparison would cancel this one and its repair."""
        if self._mismatch is not None:
            self._mismatch.retry_s = 2 * max(self._mismatch.retry_s, VERDICT_TIMEOUT_S)

    def on_no_majority(self, index: int) -> None:
        """Stop waiting, because all voters have sent their digests of entry ``index``, and none has a majority."""
        if self._mismatch is not None and index >= self._mismatch.index:
            self._mismatch.waited_s = VERDICT_TIMEOUT_S

    def on_repaired(self, index: int) -> None:
        self._warn(f"the state of {self._own} differed from the majority's at entry {index} and was replaced")
        if self._mismatch is not None:
            self._start(index + 1, is_reported=True)

    # ---- requesting a comparison -----------------------------------------------------------------------------------

    def advance(self, *, is_computing: bool, can_be_repaired: bool) -> None:
        """Request a comparison when one is due, and end the wait for a verdict. Call this before the cycle's tick."""
        mismatch = self._mismatch
        if mismatch is None:
            return
        raft = self._raft
        now_s = self._clock.monotonic_s()
        leader = raft.leader()
        is_voter = self._own in raft.roster.voters
        is_catching_up = raft.applied_index() < raft.commit_index() if leader is None else not raft.joined
        is_busy = is_catching_up or is_computing or raft.is_reapplying() or raft.incoming is not None
        if leader is not None and mismatch.requested_s is None:
            mismatch.waited_s = 0.0  # The time without a leader gave no chance of a verdict.
        elif is_voter and not is_busy and not raft.state_is_wrong:
            mismatch.waited_s += now_s - mismatch.polled_s
        mismatch.polled_s = now_s
        was_waiting = raft.awaits_verdict
        raft.awaits_verdict = mismatch.waited_s < VERDICT_TIMEOUT_S
        if is_catching_up:
            return  # A later checksum may still end the mismatch.
        if not mismatch.is_reported or was_waiting != raft.awaits_verdict:
            self._report(mismatch)

        if leader is None or not is_voter or not raft.members or not can_be_repaired:
            return
        # A repair's own digest must be checked first. Otherwise the first request is urgent: it may stop the leader.
        if mismatch.requested_s is None and not (is_busy and raft.state_is_wrong):
            self._request(mismatch, leader, mismatch.index)
        elif mismatch.requested_s is not None and not is_busy and now_s >= mismatch.requested_s + mismatch.retry_s:
            self._request(mismatch, leader, raft.applied_index() + 1)

    def _report(self, mismatch: _Mismatch) -> None:
        mismatch.is_reported = True
        logger.critical("%s", self.describe())
        self._warn(f"{self._own} found that the checksum of entry {mismatch.index} does not match")

    def _request(self, mismatch: _Mismatch, leader: str, index: int) -> None:
        mismatch.requested_s = self._clock.monotonic_s()
        if leader == self._own:
            self.on_request(self._own, ComparisonRequest(index))
        else:
            self._raft.outbox.append(Outgoing(leader, self._raft.term(), 0, ComparisonRequest(index)))

    def on_request(self, node: str, request: ComparisonRequest) -> None:
        """Start a comparison, unless this leader has already started one that is late enough."""
        raft = self._raft
        if not raft.leads():
            return
        if self._started < (raft.term(), request.index):
            self._started = (raft.term(), raft.last_index() + 1)
            self._requesters.clear()
            self._application.request_comparison()
        self._requesters.add(node)
        voters = raft.roster.voters
        if self._mismatch is None and 2 * len(self._requesters.intersection(voters)) > len(voters):
            self._start(request.index)
