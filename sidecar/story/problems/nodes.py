"""An unavailable node: its state, the effect on the majority, and the remedy."""

from __future__ import annotations

from tenure.v1.overview_pb2 import GetOverviewResponse, NodeSummary, Problem

from sidecar.story.problems.wording import look, show_details
from sidecar.text.frozen.api import DRAINING
from sidecar.text.shell import Shell

NOT_READY_RUNBOOK = "docs/operate/runbook-sidecars.md#not-ready"


def list_voters(now: GetOverviewResponse) -> list[NodeSummary]:
    learners = {member.node_id for member in now.status.members if not member.voter}
    return [node for node in now.nodes if node.node_id not in learners]


def is_unavailable(node: NodeSummary) -> bool:
    """Return True unless the node is ready, or still votes during a graceful shutdown."""
    return not node.connected or node.cannot_vote or node.not_ready_reason not in ("", DRAINING)


def describe_nodes(now: GetOverviewResponse, shell: Shell) -> list[Problem]:
    """List the missing nodes first, because the others may only be waiting for them."""
    nodes = sorted(filter(is_unavailable, now.nodes), key=lambda node: (node.connected, _is_up(node)))
    return [_describe_node(now, node, shell) for node in nodes]


def _is_up(node: NodeSummary) -> bool:
    return node.connected and not node.cannot_vote


def _describe_node(now: GetOverviewResponse, node: NodeSummary, shell: Shell) -> Problem:
    state = f"not ready: {node.not_ready_reason}" if node.connected else "unreachable"
    return Problem(
        kind="node",
        name=node.node_id,
        state="node",
        sentence=f"Node {node.node_id} is {state}{_describe_majority(now, node)}.",
        since_wall_ms=0 if node.connected else node.heard_wall_ms,
        advice=_advise(now, node),
        actions=[show_details(shell) if node.connected else look(shell.command("cluster members"))],
        guide="docs/operate/on-call.md#a-node-is-down",
    )


def _describe_majority(now: GetOverviewResponse, node: NodeSummary) -> str:
    """Return a clause about the majority, or "" if this node's problem does not reduce it."""
    voters = list_voters(now)
    up = [each for each in voters if _is_up(each)]
    if node in up or node not in voters:
        return ""
    count = f"(now {len(up)} of {len(voters)})"
    if not node.connected and 2 * sum(not each.connected for each in voters) > len(voters):
        doubt = "cannot tell whether the others are down or it is partitioned"
        return f"; {now.status.node_id} reaches no majority {count}, and {doubt}"
    if 2 * len(up) <= len(voters):
        return f"; work stops without a majority {count}"
    # Only a ready node knows that a leader has a majority.
    return f"; work continues while a majority is up {count}" if now.status.ready else "; work needs a majority"


def _advise(now: GetOverviewResponse, node: NodeSummary) -> str:
    voters = list_voters(now)
    missing = [each.node_id for each in voters if not _is_up(each)]
    if _is_up(node) and 2 * len(missing) >= len(voters):
        return f"It cannot be ready without a majority, so start with {', '.join(missing)}."
    if node.connected:
        hosts = (each.address.rpartition(":")[0] for each in now.status.members if each.node_id == node.node_id)
        return f"If this lasts, repair it on {next(hosts, '') or 'its machine'} ({NOT_READY_RUNBOOK})."
    if cause := node.unreachable_reason:
        return f"Seen from {now.status.node_id}: {cause}. Repair that, or start its sidecar if it has stopped."
    return "Check its machine and network, and start its sidecar if it has stopped."
