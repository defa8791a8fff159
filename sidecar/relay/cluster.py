"""The cluster that a relay serves. A relay never moves its agents into another one, where their leases do not exist.

Rules:
1. The relay remembers the first cluster identity that one of its voters reports (see consensus/history.py). It then
   uses only voters with that identity. A voter without one is still catching up, or belongs to another cluster.
2. A cluster below feature level 3 has no identity. Once the relay has seen a history, it uses no voter that may still
   bootstrap. It also rejects a single node that lacks entries that the relay has seen committed, because the only
   member of a cluster has all of them. Each call carries what the relay has seen, and a node that has always been alone
   rejects the calls of a relay that has seen several members (services/calls/access/authentication.py).
3. The relay never uses a voter that reports that it runs a second cluster.
4. The relay forgets all this only when it restarts, or when it gets a certificate for another ``cluster_id``.
"""

from __future__ import annotations

from tenure.v1.cluster_pb2 import GetStatusResponse

from sidecar.services.calls.wire import RELAY_REMEDY, RELAYED_COMMIT_INDEX, RELAYED_SEVERAL_MEMBERS


class KnownCluster:
    """The facts that a relay has learned about its cluster. ``cluster_id`` is empty if the relay accepts any."""

    def __init__(self, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.identity = ""
        self._commit_index = 0
        self._had_several_members = False

    def find_objection(self, status: GetStatusResponse) -> str:
        """Return why the relay must not use the voter that reported ``status``, or "" if it may."""
        if self.cluster_id not in ("", status.cluster_id):
            return (
                f"it belongs to the cluster {status.cluster_id}. What to do: correct join. After a restore, give this "
                "relay a certificate for the new cluster, and restart it if cluster_id is in its settings"
            )
        if status.second_cluster:
            return status.not_ready_reason
        if self.identity and status.cluster_identity not in ("", self.identity):
            identities = f"its identity is {status.cluster_identity}, not {self.identity}"
            return (
                f"it belongs to another cluster than the one that this relay has served ({identities}). {RELAY_REMEDY}"
            )
        if self.identity and not status.cluster_identity:
            why = status.not_ready_reason or "it is ready, so it probably belongs to another cluster"
            return f"it does not have the identity of this relay's cluster ({why}). {RELAY_REMEDY}"
        # ``_commit_index`` is 0 until the relay has seen a history (rule 2).
        if self._commit_index and _may_bootstrap(status):
            return f"it does not have the history of this relay's cluster yet ({status.not_ready_reason})"
        if self._has_lost_entries(status):
            return f"it runs alone, and lacks entries that this relay's cluster has committed. {RELAY_REMEDY}"
        return ""

    def _has_lost_entries(self, status: GetStatusResponse) -> bool:
        """Return True if the voter runs alone and lacks entries that this relay has seen committed (rule 2)."""
        return status.ready and not status.peers and status.commit_index < self._commit_index

    def learn(self, status: GetStatusResponse) -> None:
        """Remember the cluster of a voter that the relay uses."""
        self.identity = self.identity or status.cluster_identity
        if not _may_bootstrap(status):
            self._commit_index = max(self._commit_index, status.commit_index)
            self._had_several_members |= len(status.members) > 1

    def describe_history(self) -> list[tuple[str, str]]:
        """Return call metadata by which a voter can tell that it is not in this relay's cluster (rule 2)."""
        if self.identity:
            return []  # The voter compares the identity instead.
        has_seen_history = self._commit_index > 0
        if not has_seen_history:
            return []
        metadata = [(RELAYED_COMMIT_INDEX, str(self._commit_index))]
        if self._had_several_members:
            metadata.append((RELAYED_SEVERAL_MEMBERS, "1"))
        return metadata


def _may_bootstrap(status: GetStatusResponse) -> bool:
    """Return whether the voter has not joined a cluster yet, and so may still start a new one.

    This mirrors ``Node.may_bootstrap``, using only the status fields that release 0.2.0 reports too.
    """
    if status.ready:
        return False
    log_is_empty = status.last_index <= 1
    if log_is_empty:
        return True
    return not status.voter and not status.leader_id
