"""Writes a log line for each change whose request names an actor (the user who asked for the change).

The replicated state keeps its own audit record. In addition, the node that received the call logs a line. That line
also covers requests that never reached the state machine.
"""

from __future__ import annotations

import logging
from collections.abc import Callable
from typing import Any

from sidecar.core.commands import AddApprovalLink, ApplyJobs, ClearSwitch, Command, DecideApproval, InterruptRun
from sidecar.core.extensions.access.audit import detail_of, jobs_by_tenant
from sidecar.core.kernel.identity import Author
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine
from sidecar.proposer.outcomes import Failed, Outcome
from sidecar.services.calls.errors import shorten
from sidecar.text.short_keys import hide_key

log = logging.getLogger("tenure.audit")

OBJECT_BYTES_MAX = 512


def with_audit_log(by: Author | None, command: Command, done: Callable[[Outcome], None]) -> Callable[[Outcome], None]:
    """Wrap ``done`` so that it also writes an audit log line. If ``by`` is None, return ``done`` unchanged."""
    if by is None:
        return done

    def log_outcome(outcome: Outcome) -> None:
        actor = getattr(command, "actor", "")
        reason = getattr(command, "reason", "")
        tenant = getattr(command, "tenant", "")
        # A command that applies jobs can span several tenants.
        tenants = ",".join(jobs_by_tenant(command)) or tenant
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
    about = hide_key(by.object) if by.call == "ResolveRecord" else by.object  # No erasure reaches a log.
    facts = {
        "identity": by.identity, "role": by.role.name.lower(), "address": by.address, "call": by.call, "tenant": tenant,
        "object": about, "reason": reason, "outcome": outcome, "note": note,
    }  # fmt: skip
    if detail:
        facts["detail"] = detail
    log.info("change", extra={"facts": facts})


def object_of(machine: Machine, command: Any) -> str:
    """Return the name of the object that a command affects: its job if it has one, otherwise a lease or a key."""
    if isinstance(command, ClearSwitch):
        switch = machine.switch(command.tenant, command.switch)
        return switch.job if switch is not None else command.switch
    if isinstance(command, InterruptRun):
        run = machine.run(command.run)
        return run.job if run is not None and run.tenant == command.tenant else command.run
    if isinstance(command, DecideApproval | AddApprovalLink):
        row = machine.approval(command.approval)
        return row.job if row is not None and row.tenant == command.tenant else command.approval
    if isinstance(command, ApplyJobs):
        return shorten(", ".join(job.name for job in command.jobs), OBJECT_BYTES_MAX)
    for field in ("job", "name", "key", "run"):
        if found := getattr(command, field, ""):
            return found
    return ""
