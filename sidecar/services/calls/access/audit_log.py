"""Writes a log line for each change whose request names an actor (the user who asked for the change).

The replicated state keeps its own audit record. In addition, the node that received the call logs a line. That line
also covers requests that never reached the state machine.
"""

from __future__ import annotations

import logging
from collections.abc import Callable

from sidecar.core.coordination.commands import ClearSwitch
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.audit_details import detail_of
from sidecar.core.kernel.commands import Command
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.results import Rejected
from sidecar.proposer.outcomes import Failed, Outcome

log = logging.getLogger("tenure.audit")


def with_audit_log(by: Author | None, command: Command, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
    """Wrap ``done`` so that it also writes an audit log line. If ``by`` is None, return ``done`` unchanged."""
    if by is None:
        return done

    def log_outcome(outcome: Outcome) -> None:
        actor = getattr(command, "actor", "")
        reason = getattr(command, "reason", "")
        tenant = getattr(command, "tenant", "")
        # A command that applies jobs can span several tenants.
        tenants = ",".join(command.names_by_tenant()) or tenant
        write_audit_line(by, tenants, _describe_outcome(outcome), actor, reason, detail_of(command, outcome))
        done(outcome)

    return log_outcome


def _describe_outcome(outcome: Outcome) -> str:
    if isinstance(outcome, Failed):
        return outcome.failure.name if outcome.definite else "not known"
    if isinstance(outcome, Rejected):
        return outcome.reason.name
    return "done"


def write_audit_line(by: Author, tenant: str, outcome: str, note: str = "", reason: str = "", detail: str = "") -> None:
    facts = {
        "identity": by.identity, "role": by.role.name.lower(), "address": by.address, "call": by.call, "tenant": tenant,
        "object": by.object, "reason": reason, "outcome": outcome, "note": note,
    }  # fmt: skip
    if detail:
        facts["detail"] = detail
    log.info("change", extra={"facts": facts})


def object_of(machine: Coordinator, command: Command) -> str:
    """Return the name of the object that a command affects: its job if it has one, otherwise a lease or a key."""
    if isinstance(command, ClearSwitch):
        switch = machine.switch(command.tenant, command.switch)
        return switch.job if switch is not None else command.switch
    for field in ("job", "name", "key", "run"):
        if found := getattr(command, field, ""):
            return str(found)
    return ""
