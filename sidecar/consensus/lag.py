"""Tells a follower that is catching up from one that cannot, although its leader keeps sending."""

from __future__ import annotations

# About ten seconds by default, in which a leader can write the snapshot that its follower needs.
STUCK_AFTER_ELECTIONS = 12


class Lag:
    def __init__(self, election_s: float) -> None:
        self._election_s = election_s
        self._leader_index = 0  # the highest index that a leader has reported as committed
        self._own_index = 0
        self._arrived_s = 0.0
        self._stalled_s = 0.0
        self._has_caught_up = False

    def on_message(self, leader_index: int, own_index: int, arrived_s: float) -> None:
        """Record both nodes' commit indexes after a message from the leader."""
        self._leader_index = max(self._leader_index, leader_index)
        is_behind = own_index < self._leader_index
        self._has_caught_up |= not is_behind
        if is_behind and own_index == self._own_index:
            # The time of a pause or a partition does not count.
            self._stalled_s += min(arrived_s - self._arrived_s, self._election_s)
        else:
            self._stalled_s = 0.0
        self._own_index = own_index
        self._arrived_s = arrived_s

    def is_stuck(self, own_index: int) -> bool:
        return own_index == self._own_index and self._stalled_s >= STUCK_AFTER_ELECTIONS * self._election_s

    def describe(self, own_index: int) -> str:
        """Return why the follower is not ready, or "". Once it has caught up, a lag counts only if it is stuck."""
        if self.is_stuck(own_index):
            return (
                f"cannot catch up: it stays at entry {own_index}, behind its leader. What to do: if this lasts, check "
                "its log and its disk. If its data directory was rolled back, restart the leader"
            )
        if not self._has_caught_up and own_index < self._leader_index:
            return f"catching up: received {own_index} of {self._leader_index} entries or more"
        return ""
