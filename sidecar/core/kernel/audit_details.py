"""The detail of a change, which the replicated audit log and a node's own log both show."""

from __future__ import annotations

from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.cost_texts import format_change
from sidecar.core.kernel.results import ActionDecided, PauseOverridden, RunCorrected, StepsDropped, TokenRevoked


def detail_of(command: Command, result: object) -> str:
    if detail := command.audit_detail():
        return detail
    if isinstance(result, TokenRevoked) and result.descendants:
        return f"descendants revoked: {len(result.descendants)}"
    if isinstance(result, ActionDecided | StepsDropped):
        return result.summary
    if isinstance(result, PauseOverridden):
        return f"overrode pause {', '.join(result.switches)}"
    if isinstance(result, RunCorrected):
        return f"{result.job}: {format_change(result.before, result.after)}"
    return ""
