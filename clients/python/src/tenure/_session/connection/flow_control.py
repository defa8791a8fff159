"""Limits the bytes of unanswered requests on one stream, and notices when its messages pile up."""

from __future__ import annotations

from collections import deque

# A renewal waits behind every request that was sent before it, here and between the voters. So only this much is sent
# ahead of the answers, or a single larger request. That takes a few seconds at 10 Mbit/s.
UNANSWERED_BYTES_MAX = 1024 * 1024
# A message costs a sidecar more than an operation, and a keepalive waits behind those that it has not read. Beyond this
# many, operations pause after each message for half the age of the oldest, so that the next one carries more.
UNREAD_MAX = 16
PAUSE_MAX_S = 0.25


class FlowControl:
    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}
        self._total = 0
        # For each message that the sidecar may not have read: its first operation id, its send time, and the id of the
        # next keepalive.
        self._unread: deque[tuple[int, float, int]] = deque()

    @property
    def opens_at(self) -> float:
        """The earliest time for the next message with operations."""
        if len(self._unread) <= UNREAD_MAX:
            return 0.0
        sent_at = self._unread[-1][1]
        return sent_at + min((sent_at - self._unread[0][1]) / 2, PAUSE_MAX_S)

    def note_message(self, first_id: int, sent_at: float, next_keep_alive_id: int) -> None:
        self._unread.append((first_id, sent_at, next_keep_alive_id))

    def note_acknowledgement(self, keep_alive_id: int) -> None:
        while self._unread and self._unread[0][2] <= keep_alive_id:
            self._unread.popleft()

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
