"""Limits the new work that this node has proposed, so that at most one window of it is ahead of a renewal.

Only the proposals of calls that took their turn count (turns.py), so renewals and the leader's background tasks cannot
keep the window closed. Nor can the calls that end work: each caller has slots of its own for those.
"""

from __future__ import annotations

from collections import deque

from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.observability.overload import Source
from sidecar.proposer import Proposer

SLOTS = 256
# A large proposal takes one more slot for each SLOT_BYTES.
SLOT_BYTES = 8 << 10
# A tenant may take this many slots even while the window is full.
RESERVE = 16
# The slots of one caller for calls that end work. Without a limit, a wave of releases would delay renewals by seconds.
OWN_SLOTS = 128
OWN_SLOTS_MIN = 32  # while the window has shrunk

Owner = str | Source  # a tenant for new work, or else a caller


class Window:
    def __init__(self, proposer: Proposer[Coordinator]) -> None:
        self._proposer = proposer
        self._taken: deque[tuple[int, Owner, int]] = deque()  # a proposal's handle, owner and slots, oldest first
        self._slots_of: dict[Owner, int] = {}
        self._slots = 0  # of all tenants
        proposer.on_results.append(self.free_finished)

    def take(self, owner: Owner, after: int) -> None:
        """Count the proposals that were submitted since the handle ``after``."""
        for handle in range(after + 1, self._proposer.last_handle + 1):
            slots = 1 + self._proposer.pending_bytes(handle) // SLOT_BYTES
            self._taken.append((handle, owner, slots))
            self._slots_of[owner] = self._slots_of.get(owner, 0) + slots
            if isinstance(owner, str):
                self._slots += slots

    def free_finished(self) -> None:
        """Free the slots of finished proposals, in the order of the log. One that fails early stays a little longer."""
        while self._taken and not self._proposer.pending_bytes(self._taken[0][0]):
            _, owner, slots = self._taken.popleft()
            if left := self._slots_of.pop(owner) - slots:
                self._slots_of[owner] = left
            if isinstance(owner, str):
                self._slots -= slots

    def has_room(self, owner: Owner) -> bool:
        taken = self._slots_of.get(owner, 0)
        if not isinstance(owner, str):
            return taken < OWN_SLOTS_MIN or (taken < OWN_SLOTS and not self._proposer.pressure.retry_delay_ms(SLOTS))
        if taken < RESERVE:
            return True
        # The window shrinks while commits are slow or the event loop lags.
        return self._slots < SLOTS and not self._proposer.pressure.retry_delay_ms(self._slots)
