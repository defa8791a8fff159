"""Limits the bytes of unanswered requests on one stream."""

from __future__ import annotations

# A renewal waits behind every request that was sent before it, here and between the voters. So only this much is sent
# ahead of the answers, or a single larger request. That takes a few seconds at 10 Mbit/s.
UNANSWERED_BYTES_MAX = 1024 * 1024


class Window:
    def __init__(self) -> None:
        self._sizes: dict[int, int] = {}
        self._total = 0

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
