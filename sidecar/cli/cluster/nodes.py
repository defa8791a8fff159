"""The text of ``tenure status`` for an unavailable node: its state, the effect on the majority, and the remedy."""

from __future__ import annotations

from sidecar.cli.terminal.stubs import overview_pb2
from sidecar.text.frozen.api import DRAINING

RESTART_MS = 30_000
NOT_READY_RUNBOOK = "docs/operate/runbook-sidecars.md#not-ready"


def list_voters(now: overview_pb2.GetOverviewResponse) -> list[overview_pb2.NodeSummary]:
    learners = {member.node_id for member in now.status.members if not member.voter}
    return [node for node in now.nodes if node.node_id not in learners]


def is_unavailable(node: overview_pb2.NodeSummary) -> bool:
    """Return True unless the node is ready, or still votes during a graceful shutdown."""
    return not node.connected or node.cannot_vote or node.not_ready_reason not in ("", DRAINING)


def is_own_unavailable(now: overview_pb2.GetOverviewResponse) -> bool:
    """Return True if the responding node is itself a problem. The status's first line then stands for its entry."""
    return any(is_unavailable(node) for node in now.nodes if node.node_id == now.status.node_id)


def lacks_voter(now: overview_pb2.GetOverviewResponse) -> bool:
    """Return True if a voter cannot vote, or has been unreachable for longer than a restart takes."""
    started_ms = next((each.started_wall_ms for each in now.nodes if each.node_id == now.status.node_id), 0)
    return any(
        each.cannot_vote or (not each.connected and now.wall_ms - max(each.heard_wall_ms, started_ms) > RESTART_MS)
        for each in list_voters(now)
    )


def describe_state(node: overview_pb2.NodeSummary) -> str:
    return f"not ready: {node.not_ready_reason}" if node.connected else "unreachable"


def describe_majority(now: overview_pb2.GetOverviewResponse, node: overview_pb2.NodeSummary) -> str:
    """Return a clause about the majority, or "" if this node's problem does not reduce it."""
    voters = list_voters(now)
    up = [each for each in voters if each.connected and not each.cannot_vote]
    if node in up or node not in voters:
        return ""
    count = f"(now {len(up)} of {len(voters)})"
    if 2 * len(up) <= len(voters):
        return f"work stops without a majority {count}"
    # Only a ready node knows that a leader has a majority.
    return f"work continues while a majority is up {count}" if now.status.ready else "work needs a majority"


def advise(now: overview_pb2.GetOverviewResponse, node: overview_pb2.NodeSummary) -> str:
    if node.connected:
        hosts = (each.address.rpartition(":")[0] for each in now.status.members if each.node_id == node.node_id)
        return f"if this lasts, repair it on {next(hosts, '') or 'its machine'} ({NOT_READY_RUNBOOK})"
    if cause := node.unreachable_reason:
        return f"seen from {now.status.node_id}: {cause}. Repair that, or start its sidecar if it has stopped"
    return "check its machine and network, and start its sidecar"
