"""Tracks the versions that the members report to each other when they connect.

The *common level* is the highest feature level that every member supports. A member that has never connected counts as
level 0, because it could run any version. A disconnected member counts with the level that it reported last.

Once a cluster uses a new level, it cannot be rolled back to the previous release. The leader therefore waits until the
level has been common for some time. A restart must not reset that duration, so each node stores it and reports it to
its peers. The longest reported duration is used. It is reset when a member connects with a lower level.
"""

from __future__ import annotations

import math
from collections.abc import Iterable

import msgspec

from sidecar.consensus.messages import PROTOCOLS, agreed_protocol
from sidecar.consensus.ports import Clock, Introduction, LogStore


class VoterVersion(msgspec.Struct, frozen=True):
    level: int  # highest feature level that the member supports; 0 if it has never connected
    release: str  # empty if the member has never connected


# A node stores the time since which all members have supported the common level. It updates the stored time only if the
# new value is earlier by more than this, so that a reconnect does not cause a disk write.
REMEMBERED_WITHIN_MS = 60_000
UNKNOWN_VERSION = VoterVersion(0, "")


class Versions:
    def __init__(
        self,
        node_id: str,
        own: VoterVersion,
        peers: Iterable[str],
        clock: Clock,
        store: LogStore,
        protocols: tuple[int, int] = PROTOCOLS,
    ) -> None:
        # The last version reported by each node, including nodes that are not known as members.
        self._reported = {node_id: own}
        self._clock = clock
        self._protocols = protocols
        self.voters = dict.fromkeys(sorted((node_id, *peers)), UNKNOWN_VERSION) | {node_id: own}
        self._protocol_of: dict[str, int] = {}
        self._store = store
        level, since_wall_ms = store.common
        # Maps a node id to the common level that the node reported, and to the time since which that level has been
        # common. This node's own entry comes from its store.
        self._known_since = {node_id: (level, self._ago_s(clock.wall_ms() - since_wall_ms))}
        self.common_level = 0
        self._common_since_s = math.inf
        self._compare()

    def record_peer(self, peer: str, about: Introduction) -> None:
        """Record the version information of a peer that has just connected."""
        self._reported[peer] = VoterVersion(about.level, about.release)
        self._protocol_of[peer] = agreed_protocol(self._protocols, about.protocols) or self._protocols[0]
        if peer not in self.voters:
            return
        self.voters[peer] = self._reported[peer]
        self._known_since[peer] = (about.common_level, self._ago_s(about.common_for_ms))
        self._compare()

    def set_members(self, members: Iterable[str]) -> None:
        """Set the members whose versions count. Learners are included, because they apply the same log."""
        self.voters = {node: self._reported.get(node, UNKNOWN_VERSION) for node in sorted(members)}
        self._compare()

    def _ago_s(self, milliseconds: int) -> float:
        """Return the monotonic time that lies ``milliseconds`` in the past."""
        return self._clock.monotonic_s() - max(0, milliseconds) / 1000

    def _compare(self) -> None:
        """Recompute the common level and the earliest time since which it has been common, and store them."""
        common = min(version.level for version in self.voters.values())
        # If the common level has changed, its duration starts now.
        known_since_s = self._common_since_s if common == self.common_level else self._ago_s(0)
        self.common_level = common
        if common == 0:
            # A member has never connected, so there is no level to record.
            return
        reported = [since_s for level, since_s in self._known_since.values() if level == common]
        # Use each report only once. The reports about the current level are in ``reported``, and the others are out of
        # date.
        self._known_since.clear()
        self._common_since_s = min([known_since_s, *reported])

        # Store wall-clock time, which survives a restart. Skip a small correction, to save a disk write.
        since_wall_ms = self._clock.wall_ms() - self.common_for_ms()
        stored_level, stored_since_wall_ms = self._store.common
        if common != stored_level or since_wall_ms < stored_since_wall_ms - REMEMBERED_WITHIN_MS:
            self._store.set_common(common, since_wall_ms)

    def common_for_ms(self) -> int:
        """Return how long every member has been known to support the common level."""
        return int((self._clock.monotonic_s() - self._common_since_s) * 1000) if self.common_level else 0

    def protocol_with(self, peer: str) -> int:
        """Return the protocol version to use for messages to ``peer``."""
        return self._protocol_of.get(peer, self._protocols[0])
