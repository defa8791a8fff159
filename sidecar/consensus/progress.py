"""The leader's replication progress and flow control for each follower. This module does no I/O.

* ``match`` starts at 0 on each connection, because the follower may have another store. ``next_index`` runs ahead of
  it (pipelining), and an acceptance never lowers it.
* A rejection rewinds ``next_index`` once. Rejections of messages sent before the rewind are ignored, so a burst of them
  cannot rewind it repeatedly (hole N1).
* After a new connection or a rejection, the leader sends a single probe. Pipelining resumes when the probe is accepted.
* A follower that needs compacted entries receives the snapshot, in a sliding window of chunks. Each acknowledgement
  reports how many bytes have arrived, so a transfer can resume after a reconnection.
* If a snapshot transfer stalls, the link is slow or a chunk was dropped. The leader probes again, and doubles the
  timeout each time. Otherwise the probes alone could saturate a slow link.
"""

from __future__ import annotations

from collections import deque

from sidecar.consensus.bootstrap import Admission
from sidecar.consensus.messages import VotingStatus
from sidecar.consensus.ports import SnapshotMeta

MESSAGES_IN_FLIGHT_MAX = 64
CHUNKS_IN_FLIGHT_MAX = 4
WRITES_REMEMBERED = 5
FIRST_NEXT_INDEX = 2  # the first index that a leader ever has to send, because entry 1 is the same in every log


class WriteDurations:
    """The durations of a node's most recent disk writes."""

    def __init__(self) -> None:
        self._took_s: deque[float] = deque(maxlen=WRITES_REMEMBERED)

    def record(self, seconds: float) -> None:
        self._took_s.append(seconds)

    @property
    def usual_s(self) -> float | None:
        """The median duration, which ignores one or two outliers. None until there are enough samples."""
        return sorted(self._took_s)[WRITES_REMEMBERED // 2] if len(self._took_s) == WRITES_REMEMBERED else None

    @property
    def slowest_s(self) -> float:
        """The longest duration, however few samples there are."""
        return max(self._took_s, default=0.0)


class Transfer:
    """The progress of sending one snapshot to one follower."""

    def __init__(self, meta: SnapshotMeta, now_s: float, timeout_s: float) -> None:
        self.meta = meta
        self.timeout_s = timeout_s
        self.received = 0
        self.sent = 0
        self.probing = True  # while probing, only one chunk is sent, to learn how much the follower already has
        self.probed = False
        self.progress_s = now_s

    def restart(self, now_s: float) -> None:
        self.sent = 0
        self.probing = True
        self.probed = False
        self.progress_s = now_s

    def probe_if_stalled(self, now_s: float) -> None:
        if now_s - self.progress_s > self.timeout_s:
            self.timeout_s *= 2
            self.restart(now_s)

    def next_chunk(self, chunk_bytes: int) -> tuple[int, int] | None:
        """Return the offset and size of the next chunk to send, or None if the window is full or all is sent."""
        if self.probing:
            # Send only the first chunk, once. Its acknowledgement reports how much the follower already has.
            if self.probed:
                return None
            self.probed = True
            self.sent = min(chunk_bytes, self.meta.size_bytes)
            return 0, self.sent
        if self.sent >= self.meta.size_bytes or self.sent - self.received >= CHUNKS_IN_FLIGHT_MAX * chunk_bytes:
            return None
        offset = self.sent
        size = min(chunk_bytes, self.meta.size_bytes - self.sent)
        self.sent += size
        return offset, size

    def on_ack(self, offset: int, now_s: float) -> None:
        """Record that the follower has the first ``offset`` bytes, and stop probing."""
        if offset > self.meta.size_bytes:
            return
        if self.probing or offset < self.received:
            # Continue from the follower's position. That position falls if it has discarded the partial snapshot.
            self.sent = offset
        # A repeated acknowledgement is no progress, so it does not postpone the stall timeout.
        if self.probing or offset != self.received:
            self.progress_s = now_s
        self.probing = False
        self.received = offset
        # Never send bytes that the follower already has.
        self.sent = max(self.sent, offset)


class Progress:
    """The replication progress of one follower during one term."""

    def __init__(self, next_index: int) -> None:
        self.next_index = next_index
        self.match = 0
        self.acknowledged = 0  # the highest ``match`` that has counted in this term, on any connection
        self.commit_sent = 0
        # True if the follower forwarded a request. Its agents wait for the result, so the leader sends this follower
        # the next commit index without delay.
        self.awaits_commit = False
        self.standing: VotingStatus | None = None  # from the follower's last response in this term, if any
        self.applied = 0  # like ``mismatch``, from the follower's last ``Appended``
        self.mismatch = 0
        self.echoed_round = 0
        self.answered_s: float | None = None
        # The follower's wall time minus the leader's monotonic time, which stays true if the leader's wall clock jumps.
        self.wall_base_ms: float | None = None
        # The durations of the follower's disk writes. The leader measures them, so they include the network round trip.
        self.writes = WriteDurations()
        self.probing = True
        self.transfer: Transfer | None = None
        # The transfer of a snapshot that replaces the follower's diverged state. Log replication continues during that
        # transfer.
        self.repair: Transfer | None = None
        self.admission: Admission | None = None
        self._in_flight: deque[tuple[int, int]] = deque()  # the round and size of each unacknowledged message
        self._bytes_in_flight = 0
        self._rewound_round = 0

    def on_connected(self, now_s: float) -> None:
        """Restart probing on a new connection. Messages in flight were lost with the old connection."""
        self._forget_in_flight()
        if self.match:
            # Resend everything after the last acknowledged entry.
            self.next_index = max(self.match + 1, FIRST_NEXT_INDEX)
        # The follower may have restarted with another store, and its status would not show that.
        self._forget_store()
        self.probing = True
        for transfer in (self.transfer, self.repair):
            if transfer is not None:
                transfer.restart(now_s)

    def set_standing(self, standing: VotingStatus) -> None:
        """Record the voting status that the follower reported.

        If the status shows that the follower has lost its store during this term, its earlier acknowledgements no
        longer count.
        """
        # A node moves from EMPTY to ASKING to VOTER. Only the loss of its store moves it back.
        emptied = standing is VotingStatus.EMPTY and self.standing is not VotingStatus.EMPTY
        lost_vote = standing is VotingStatus.ASKING and self.standing is VotingStatus.VOTER
        if emptied or lost_vote:
            self._forget_store()
        self.standing = standing

    def _forget_store(self) -> None:
        self.match = 0
        self.admission = None

    def is_caught_up(self, last_index: int) -> bool:
        """Return True if the follower is a voter and needs nothing from the leader."""
        needs_more = self.match != last_index or self.probing or self.repair
        return self.standing is VotingStatus.VOTER and not needs_more

    def has_capacity(self, bytes_max: int) -> bool:
        """Return True if more entries may be sent now. While probing, only one message may be in flight."""
        if self.probing:
            return not self._in_flight
        return len(self._in_flight) < MESSAGES_IN_FLIGHT_MAX and self._bytes_in_flight < bytes_max

    def on_snapshot_ack(self, index: int, checksum: str, offset: int, now_s: float) -> None:
        """Record that the follower has received the first ``offset`` bytes of the given snapshot."""
        for transfer in (self.transfer, self.repair):
            if transfer is not None and (transfer.meta.index, transfer.meta.checksum) == (index, checksum):
                transfer.on_ack(offset, now_s)
        # A repair ends with its last byte. An ordinary transfer ends when the follower can take entries again.
        if self.repair is not None and self.repair.received == self.repair.meta.size_bytes:
            self.repair = None

    def on_commit_sent(self, commit_index: int, last_index: int) -> None:
        """Record that ``commit_index`` was sent to the follower."""
        self.commit_sent = commit_index
        # The follower's forwarded request may be in any entry, so it waits until the whole log is committed.
        if commit_index >= last_index:
            self.awaits_commit = False

    def on_sent(self, round_number: int, count: int, size_bytes: int) -> None:
        self.next_index += count
        self._in_flight.append((round_number, size_bytes))
        self._bytes_in_flight += size_bytes

    def carried_entries(self, round_number: int) -> bool:
        """Return True if the leader's message to this follower in round ``round_number`` carried entries.

        If it did, the follower's response time includes a write to its disk.
        """
        return round_number in dict(self._in_flight)

    def on_echo(self, round_number: int) -> None:
        self.echoed_round = max(self.echoed_round, round_number)

    def on_accepted(self, round_number: int, match: int) -> None:
        """Record that the follower's log matches up to ``match``, and that this round is no longer in flight."""
        while self._in_flight and self._in_flight[0][0] <= round_number:
            _, size_bytes = self._in_flight.popleft()
            self._bytes_in_flight -= size_bytes
        # A delayed response must not move either index back.
        self.match = max(self.match, match)
        self.next_index = max(self.next_index, match + 1)
        # The response to a message from before the last rewind does not confirm the new ``next_index``.
        if round_number > self._rewound_round:
            self.probing = False

    def on_rejected(self, round_number: int, match: int, retry_from: int, current_round: int) -> None:
        """Rewind ``next_index`` and probe again, unless the rejected message was sent before the last rewind."""
        self.match = max(self.match, match)
        if round_number <= self._rewound_round:
            return
        self._rewound_round = current_round
        self._forget_in_flight()
        self.next_index = max(self.match + 1, min(retry_from, self.next_index), FIRST_NEXT_INDEX)
        self.probing = True

    def _forget_in_flight(self) -> None:
        self._in_flight.clear()
        self._bytes_in_flight = 0
