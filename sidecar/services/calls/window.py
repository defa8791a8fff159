"""Limits the new work that this node has proposed, so that at most one window of it is ahead of a renewal.

Only the proposals of calls that took their turn count (turns.py). Releases, renewals and the leader's background tasks
therefore cannot keep the window closed.
"""

from __future__ import annotations

from collections import defaultdict, deque

from sidecar.proposer import Proposer

SLOTS = 256
# A large proposal takes one more slot for each SLOT_BYTES.
SLOT_BYTES = 8 << 10
# A tenant may take this many slots even while the window is full.
RESERVE = 16
# The calls that end or stop work. They free capacity and would only be sent again, so they need no slot.
ENDINGS = frozenset((
    "ReleaseLease", "TransferLease", "CompleteRecord", "FailRecord", "CompleteRun", "FailRun", "AcknowledgeInterrupt",
    "SettleRun", "CloseSession", "SetSwitch", "InterruptRun", "ResolveOccurrence",
))  # fmt: skip


class Window:
    def __init__(self, proposer: Proposer) -> None:
        self._proposer = proposer
        self._taken: deque[tuple[int, str, int]] = deque()  # a proposal's handle, tenant and slots, oldest first
        self._slots_of = defaultdict[str, int](int)
        self._slots = 0
        proposer.on_results.append(self.free_finished)

    def take(self, tenant: str, after: int) -> None:
        """Count the proposals that were submitted since the handle ``after``."""
        for handle in range(after + 1, self._proposer.last_handle + 1):
            slots = 1 + self._proposer.pending_bytes(handle) // SLOT_BYTES
            self._taken.append((handle, tenant, slots))
            self._slots_of[tenant] += slots
            self._slots += slots

    def free_finished(self) -> None:
        """Free the slots of finished proposals, in the order of the log. One that fails early stays a little longer."""
        while self._taken and not self._proposer.pending_bytes(self._taken[0][0]):
            _, tenant, slots = self._taken.popleft()
            self._slots_of[tenant] -= slots
            self._slots -= slots

    def has_room(self, tenant: str) -> bool:
        if self._slots_of[tenant] < RESERVE:
            return True
        # The window shrinks while commits are slow or the event loop lags.
        return self._slots < SLOTS and not self._proposer.pressure.retry_delay_ms(self._slots)
