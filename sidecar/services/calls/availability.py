"""The calls that a node rejects because its state may not be that of the caller's cluster.

1. A node that may still bootstrap serves a relay only its status. Any other call could wait here for a leader, and
   would then run in a new cluster.
2. A node that runs a second cluster (consensus/history.py) confirms no fencing token.
3. A node whose state may have diverged (consensus/divergence) serves only the calls that show and repair a cluster.
"""

from __future__ import annotations

from sidecar.proposer import Failed, Failure
from sidecar.services.calls.caller import Operation, Peer
from sidecar.services.calls.errors import ApiError, error_from_failure
from sidecar.services.node_runtime import NodeRuntime

RETRY_DELAY_MS = 200
_CLUSTER_SERVICES = ("ClusterService", "OverviewService")


def check_available(runtime: NodeRuntime, operation: Operation, peer: Peer) -> None:
    """Raise ApiError if a rule in the module docstring rejects the call."""
    # ``ours`` excludes the standard gRPC services, such as health checks.
    is_relayed_work = peer.relayed and operation.ours and operation.name != "GetStatus"
    if is_relayed_work and runtime.node.may_bootstrap():
        raise _unavailable(f"this voter has not joined a cluster yet: {runtime.node.status().reason}")
    halt_reason = runtime.proposer.halted
    if halt_reason and operation.name == "CheckLease":
        raise _unavailable(halt_reason)
    distrust = runtime.node.describe_distrust()
    if distrust and operation.ours and operation.method.containing_service.name not in _CLUSTER_SERVICES:
        raise _unavailable(distrust)


def _unavailable(message: str) -> ApiError:
    return error_from_failure(
        Failed(failure=Failure.NO_LEADER, definite=True, message=message, retry_delay_ms=RETRY_DELAY_MS)
    )
