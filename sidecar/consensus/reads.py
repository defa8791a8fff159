"""Linearizable reads with Raft's ReadIndex protocol (hole h). Their safety does not depend on clocks.

A follower requests the read index from its leader, which handles the request like one of its own reads. Each read is in
one of four queues:

    _new          not started yet
    _confirming   on a leader: waits for a quorum to acknowledge a round that started after the read
    _asked        on a follower: waits for the leader's response
    _applying     has its read index, and waits until this node has applied that entry

The *read index* is the leader's commit index when it starts the read.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

import msgspec

from sidecar.consensus.messages import ReadReply, ReadRequest
from sidecar.consensus.ports import Clock
from sidecar.consensus.raft import Outgoing, Raft

_FAILED = 0  # the read index that reports a failed read
# A follower's read takes four messages. Each can wait for a running write and then for that of its own cycle.
WRITES_PER_READ = 8


class _Read(msgspec.Struct, frozen=True):
    """A pending read: either a local caller (``done``) or a follower's request (``peer`` and ``number``)."""

    deadline_s: float
    done: Callable[[bool], None] | None = None
    peer: str = ""
    number: int = 0


class Reads:
    def __init__(
        self, raft: Raft, clock: Clock, reads_max: int, complete: Callable[[Callable[[], None]], None]
    ) -> None:
        """Create the empty queues.

        ``complete(callback)`` must run the callback at the end of the node's current cycle.
        """
        self._raft = raft
        self._clock = clock
        self._reads_max = reads_max
        self._complete = complete
        self._new: list[_Read] = []
        self._confirming: deque[tuple[int, int, list[_Read]]] = deque()  # each batch is (round, read index, reads)
        self._asked: dict[int, list[_Read]] = {}  # keyed by the number of the request to the leader
        self._applying: list[tuple[int, _Read]] = []
        self._number = 0
        self._asked_leader: tuple[str | None, int] = (None, 0)
        self._ask_again_s = 0.0  # after the leader rejects a request, the earliest time to retry
        self.count = 0
        self.waits_for_database: Callable[[], bool] = lambda: False

    # ---- requests and responses ------------------------------------------------------------------------------------

    def ask(self, done: Callable[[bool], None]) -> None:
        """Queue a local read. ``done`` receives True once it is safe to read, or False on a failure."""
        if self.count >= self._reads_max:
            self._complete(lambda: done(False))
            return
        self.count += 1
        self._new.append(_Read(self._deadline_s(), done=done))

    def on_request(self, peer: str, request: ReadRequest) -> None:
        """Queue a follower's request for a read index, or reject it."""
        if not self._raft.leads() or self.count >= self._reads_max:
            self._reply(peer, request.number, _FAILED)
            return
        self.count += 1
        self._new.append(_Read(self._deadline_s(), peer=peer, number=request.number))

    def delay_s(self) -> float:
        """Return how long disks like this node's can delay a read. Without a leader, a read should fail soon."""
        raft = self._raft
        return WRITES_PER_READ * min(raft.writes.slowest_s, raft.settings.election_min_s) if raft.leader() else 0.0

    def _deadline_s(self) -> float:
        return self._clock.monotonic_s() + self._raft.settings.election_max_s + self.delay_s()

    def _reply(self, peer: str, number: int, index: int) -> None:
        self._raft.outbox.append(Outgoing(peer, self._raft.term(), 0, ReadReply(number, index)))

    def on_response(self, reply: ReadReply) -> None:
        """Handle the leader's response to a read index request."""
        reads = self._asked.pop(reply.number, [])
        if reply.index == _FAILED:
            # The leader rejected the request. It may be overloaded, or may not know yet that it was elected, so retry
            # after a short delay.
            self._ask_again_s = self._clock.monotonic_s() + self._raft.settings.heartbeat_s
            self._new = reads + self._new
        else:
            self._applying.extend((reply.index, read) for read in reads)

    # ---- work in each cycle -----------------------------------------------------------------------------------------

    def start(self) -> None:
        """Start all new reads as one batch.

        Call this before Raft's tick, so that the messages which the tick sends can confirm the whole batch.
        """
        if not self.count:
            return
        raft = self._raft
        now = self._clock.monotonic_s()
        leader = raft.leader()
        term = raft.term()
        leader_changed = (leader, term) != self._asked_leader
        if leader_changed and self._asked:
            # The previous leader may never respond, so start these reads again, oldest first.
            for number in sorted(self._asked, reverse=True):
                self._new = self._asked.pop(number) + self._new
        if not self._new:
            return
        if raft.leads():
            # Until a new leader has committed an entry of its own term, its commit index may be too low.
            if raft.commits_in_own_term():
                reads = self._new
                self._new = []
                self._confirming.append((raft.want_round(), raft.commit_index(), reads))
            return
        may_ask = leader_changed or now >= self._ask_again_s
        if leader in raft.connected_peers and may_ask:
            self._asked_leader = (leader, term)
            self._number += 1
            self._asked[self._number] = self._new
            self._new = []
            raft.outbox.append(Outgoing(str(leader), term, 0, ReadRequest(self._number)))

    def finish(self) -> None:
        """Complete confirmed reads and fail expired ones. Call this after the tick."""
        if not self.count:
            return
        raft = self._raft
        now = self._clock.monotonic_s()
        if raft.leads():
            confirmed = raft.confirmed_round()
            # Each batch is (the round that confirms it, its read index, its reads), oldest first.
            while self._confirming and self._confirming[0][0] <= confirmed:
                _, index, reads = self._confirming.popleft()
                self._applying.extend((index, read) for read in reads)
        else:
            # This node has lost leadership, so it can no longer confirm these reads.
            while self._confirming:
                _, _, reads = self._confirming.popleft()
                for read in reads:
                    self._end(read, _FAILED)
        if self._applying:
            applied = raft.applied_index()
            waiting = []
            for index, read in self._applying:
                # A follower's request (no ``done``) need not wait here, because the follower applies the entry itself.
                if index <= applied or read.done is None:
                    self._end(read, index)
                elif read.deadline_s >= now:
                    waiting.append((index, read))
                elif self.waits_for_database():  # As with a slow sync, only the caller's timeout ends the wait.
                    waiting.append((index, msgspec.structs.replace(read, deadline_s=self._deadline_s())))
                else:
                    self._end(read, _FAILED)
            self._applying = waiting
        self._expire(now)

    def _expire(self, now: float) -> None:
        """Fail the overdue reads in ``_new`` and ``_asked``. A batch in ``_asked`` expires with its oldest read."""
        if self._new and self._new[0].deadline_s < now:
            for read in self._new:
                if read.deadline_s < now:
                    self._end(read, _FAILED)
            self._new = [read for read in self._new if read.deadline_s >= now]
        for number in [n for n, reads in self._asked.items() if reads[0].deadline_s < now]:
            for read in self._asked.pop(number):
                self._end(read, _FAILED)

    def _end(self, read: _Read, index: int) -> None:
        """Finish a read with its read index, or fail it if ``index`` is _FAILED."""
        self.count -= 1
        if read.done is None:
            self._reply(read.peer, read.number, index)
        else:
            done = read.done
            self._complete(lambda: done(index != _FAILED))

    # ---- scheduling ------------------------------------------------------------------------------------------------

    def needs_acks(self) -> bool:
        """Return True if a read is waiting for acknowledgements from followers."""
        return bool(self._new or self._confirming)

    def next_deadline_s(self) -> float:
        """Return the earliest deadline of a pending read, or infinity if there is none."""
        if not self.count:
            return math.inf
        # Only the first read of each queue is checked, because it has waited there longest.
        waiting = [reads[0].deadline_s for reads in (self._new, *self._asked.values()) if reads]
        if self._applying:
            _, first_read = self._applying[0]
            waiting.append(first_read.deadline_s)
        return min(waiting, default=math.inf)
