"""Limits the bytes of unanswered requests on one stream, and notices when its messages pile up."""

from __future__ import annotations

from collections import deque

# A renewal waits behind every request that was sent before it, here and between the voters. So only this much is sent
# ahead of the answers, or a single larger request. That takes a few seconds at 10 Mbit/s.
UNANSWERED_BYTES_MAX = 1024 * 1024
# A message costs a sidecar more than an operation, and a keepalive waits behind those that it has not read. Beyond this
# many, the stream pauses after each message for half the age of the oldest, so that the next one carries more.
UNREAD_MAX = 16
PAUSE_MAX_S = 0.25


class FlowControl:
    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}
        self._total = 0
        # The first operation id and the send time of each message that the sidecar may not have read.
        self._unread: deque[tuple[int, float]] = deque()

    @property
    def pause_s(self) -> float:
        if len(self._unread) <= UNREAD_MAX:
            return 0.0
        return min((self._unread[-1][1] - self._unread[0][1]) / 2, PAUSE_MAX_S)

    def note_message(self, first_id: int, sent_at: float) -> None:
        self._unread.append((first_id, sent_at))

    def note_answer(self, operation_id: int) -> None:
        self._total -= self._sizes.pop(operation_id, 0)
        while self._unread and self._unread[0][0] <= operation_id:
            self._unread.popleft()

    def admit(self, operation_id: int, size: int) -> bool:
        """Count a request until its answer, or return False if it must wait."""
        self.release(operation_id)  # Two copies of a running operation get one answer.
        if self._total and self._total + size > UNANSWERED_BYTES_MAX:
            return False
        self._sizes[operation_id] = size
        self._total += size
        return True

    def release(self, operation_id: int) -> None:
        self._total -= self._sizes.pop(operation_id, 0)
