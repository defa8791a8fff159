"""The cluster that a relay serves. A relay never moves its agents into another one, where their leases do not exist.

Rules:
1. The relay remembers the first cluster identity that one of its voters reports (see consensus/history.py). It then
   uses only voters with that identity. A voter without one is still catching up, or belongs to another cluster.
2. The relay uses no voter that is ready without an identity, because it could not recognise that cluster later.
3. The relay never uses a voter that reports that it runs a second cluster.
4. The relay forgets all this only when it restarts, or when it gets a certificate for another ``cluster_id``.
"""

from __future__ import annotations

from tenure.v1.cluster_pb2 import GetStatusResponse

from sidecar.services.calls.wire import RELAY_REMEDY


class KnownCluster:
    """The facts that a relay has learned about its cluster. ``cluster_id`` is empty if the relay accepts any."""

    def __init__(self, cluster_id: str) -> None:
        self.cluster_id = cluster_id
        self.identity = ""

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
        if status.ready and not status.cluster_identity:
            return "its cluster has no identity yet. If that lasts, upgrade the cluster: see docs/operate/upgrade.md"
        return ""

    def learn(self, status: GetStatusResponse) -> None:
        """Remember the cluster of a voter that the relay uses."""
        self.identity = self.identity or status.cluster_identity
