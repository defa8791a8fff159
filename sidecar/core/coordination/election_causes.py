"""Describes why an election has a problem (election_health.py)."""

from __future__ import annotations

from sidecar.core.coordination.commands import StallCause, TermEnd
from sidecar.core.coordination.election_health import (
    _is_failing,
    describe_replica,
)
from sidecar.core.coordination.elections import Election, Term
from sidecar.core.kernel.levels import LEVEL, Feature

_STALLS = {
    StallCause.MISSED_HEARTBEAT: "has missed its heartbeat",
    StallCause.BLOCKED_LOOP: "has a blocked event loop",
    StallCause.IGNORED_STOP: "was asked to stop, and is still running",
}

_ENDS = {
    TermEnd.NONE: "still holds the lease, although a kill has made its fencing token stale",
    TermEnd.RETURNED: "returned",
    TermEnd.FAILED: "ended with an error",
    TermEnd.STALLED: "missed its heartbeat",
    TermEnd.NOT_STARTED: "could not start its function",
    TermEnd.SHUTDOWN: "shut down",
    TermEnd.RELEASED: "released the lease",
    TermEnd.SESSION_EXPIRED: "lost its session",
    TermEnd.TRANSFERRED: "stepped down for a transfer",
    TermEnd.OPERATOR: "was removed by an operator",
    TermEnd.SWITCHED_OFF: "was stopped by a switch",
}


def blamed_term(row: Election) -> Term | None:
    """Return the term whose replica ``describe_cause`` names."""
    return row.last_failure if row.stall is None and _is_failing(row) else next(iter(row.terms), None)


def describe_cause(row: Election, *, with_session: bool = True, level: int = LEVEL) -> str:
    """Name the replica and the cause of an election's problem. Notifications store this, so it is replicated state."""
    term = blamed_term(row)
    if term is None:
        return "the lease was never granted"
    replica = describe_replica(term, with_session=with_session)
    if row.stall is not None:
        return f"{replica} {_STALLS[row.stall.cause]}"
    last = f"the last leader, {replica}, {_ENDS[term.end]}"
    failed = "recent terms" if level >= Feature.FAMILIES else "terms in a row"  # A deploy can come between them.
    return f"{row.failed_terms} {failed} have failed, and {last}" if _is_failing(row) else last
