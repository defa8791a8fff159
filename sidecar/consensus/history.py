"""Keeps two clusters with the same ``cluster_id`` apart, and prevents the second one where that is possible.

A bootstrap node that has lost its disk cannot tell that from its first start. Members that were added later are not in
its settings, but they keep dialling it.

1. Before a node bootstraps, it listens for ``listen_s``. If a member of an existing cluster calls, this process never
   bootstraps. That cluster's leader admits it instead (bootstrap.py). Time during which the process was paused does
   not count as listening.
2. The first leader commits a random identity for the cluster (restored.py of the core). Each node keeps it on disk too,
   so that it knows the identity before it has replayed its log. Nodes with different identities reject each other. A
   missing identity is no mismatch.
3. A node is *alone* if it is the only member that its cluster has ever had. No other node can have its entries, so a
   caller that has entries belongs to another cluster, with or without identities. They reject each other.
4. Both sides report a rejection. A node that is alone also stops acting as a leader and gives up its sessions, because
   the caller's cluster counts it as a member: both clusters would grant the same leases and start the same runs.
   server/second_cluster.py carries this across a restart.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable

from sidecar.consensus.ports import Clock, Introduction

logger = logging.getLogger("tenure.consensus")

WARN_FOR_S = 60.0  # how long the status reports a rejected node after its last connection attempt
LISTENING = "listening for members of an existing cluster before bootstrapping (bootstrap_listen_ms)"
_REMEDY = (
    "move its data directory elsewhere, and start it without bootstrap and without restoring a backup. Then restart "
    "each relay that has used it as a second cluster"
)


def identities_differ(ours: str, theirs: str) -> bool:
    return bool(ours and theirs) and ours != theirs


def has_history(about: Introduction) -> bool:
    """Return True if the node has entries. Release 0.2.0 shows that only through its membership changes."""
    return about.has_entries or about.roster_index > 0


def are_different_clusters(one: Introduction, other: Introduction) -> bool:
    """Return True if two nodes with the same ``cluster_id`` are known to have different histories."""
    return (
        identities_differ(one.identity, other.identity)
        or (one.alone and has_history(other))
        or (other.alone and has_history(one))
    )


class ListenPeriod:
    """The period before a bootstrap in which a node waits for calls from an existing cluster."""

    def __init__(self, clock: Clock, peers: Iterable[str], listen_s: float, step_max_s: float) -> None:
        """A gap of more than ``step_max_s`` between two calls of ``allows_bootstrap`` counts as a pause."""
        self._clock = clock
        self._peers = frozenset(peers)
        self._step_max_s = step_max_s
        self.left_s = listen_s
        self._checked_s: float | None = None
        self.called_by = ""  # a member of an existing cluster that has called, or empty

    def on_call(self, peer: str, about: Introduction) -> None:
        """Prevent the bootstrap if the calling peer shows that the cluster already exists."""
        # The nodes in the settings may be bootstrapping together with this one. bootstrap.py asks them for their logs.
        is_unlisted_member = has_history(about) and peer not in self._peers
        members_have_changed = about.roster_index > 0
        if members_have_changed or is_unlisted_member:
            self.called_by = peer

    def allows_bootstrap(self) -> bool:
        """Count down the listening period. Return True if it is over and no member of an existing cluster connected."""
        now = self._clock.monotonic_s()
        if self._checked_s is not None:
            self.left_s -= min(now - self._checked_s, self._step_max_s)
        self._checked_s = now
        return self.left_s <= 0 and not self.called_by

    def describe(self, *, bootstrap: bool) -> str:
        """Return what a node that has no entries and no leader is waiting for."""
        if self.called_by:
            return (
                f"the cluster already exists ({self.called_by} has connected), so this node waits for its leader. "
                "What to do: start a majority of the other voters, and check that peers lists the bootstrap nodes"
            )
        if not bootstrap:
            return (
                "waiting for the other members to connect. A member that has lost its disk rejoins automatically, and "
                "a new one needs 'tenure cluster add'. Set bootstrap only if this cluster has never existed"
            )
        if self.left_s > 0:
            return LISTENING
        return "waiting for the other nodes"


class OtherClusters:
    """The peers that were rejected because they belong to another cluster with the same ``cluster_id``."""

    def __init__(self, node_id: str, clock: Clock) -> None:
        self._node_id = node_id
        self._clock = clock
        self._rejected: dict[str, tuple[float, str]] = {}  # the time and the reason of each peer's last rejection
        self.second_cluster = ""  # why this node must not serve (rule 4), or empty
        self.is_confirmed = False  # True once this process has rejected a caller under rule 4
        self.on_second_cluster: Callable[[str], None] = lambda reason: None  # called when ``second_cluster`` changes

    def suspect(self, reason: str) -> None:
        """Stop serving as a suspected second cluster (rule 4), or serve again if ``reason`` is "".

        This does nothing once a member of the other cluster has connected and confirmed the suspicion.
        """
        if not self.is_confirmed:
            self.second_cluster = reason
            self.on_second_cluster(reason)

    def check(self, peer: str, ours: Introduction, theirs: Introduction) -> str:
        """Return why ``peer`` must be rejected, with the remedy, or "" if it may belong to this cluster."""
        if not are_different_clusters(ours, theirs):
            self._rejected.pop(peer, None)
            return ""
        reason = self._describe(peer, ours, theirs)
        self._rejected[peer] = (self._clock.monotonic_s(), reason)
        if ours.alone and not self.is_confirmed:
            # This node is the second cluster, so it must stop serving (rule 4). Report that once.
            self.second_cluster = reason
            self.is_confirmed = True
            logger.error("%s", reason)
            self.on_second_cluster(reason)
        return reason

    def warnings(self) -> list[str]:
        since_s = self._clock.monotonic_s() - WARN_FOR_S
        return [reason for _, (at_s, reason) in sorted(self._rejected.items()) if at_s > since_s]

    def _describe(self, peer: str, ours: Introduction, theirs: Introduction) -> str:
        node = self._node_id
        if ours.alone:
            return (
                f"{node} runs a second cluster: {peer} counts it as a member of another one with the same cluster_id. "
                f"What to do: stop {node}, {_REMEDY}. If the cluster of {peer} is obsolete instead, stop its nodes "
                f"and restart {node}"
            )
        if theirs.alone:
            return f"{peer} runs a second cluster with the same cluster_id. What to do: stop {peer}, {_REMEDY}"
        return (
            f"{peer} belongs to a second cluster with the same cluster_id (identity {theirs.identity}; {node} has "
            f"{ours.identity}). What to do: decide which cluster to keep. Stop each node of the other one, {_REMEDY}"
        )
