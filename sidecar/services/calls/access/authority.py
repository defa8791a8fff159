"""The authority that each request field needs, beyond the role of its method (roles.py).

A field that overrides, weakens or redirects an operator's decision, or that acts for somebody else, needs the right to
make that decision. ``test_authority.py`` requires that every field of every request is classified, and tries each rule.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from tenure.v1.switch_pb2 import SWITCH_SCOPE_FLEET, SWITCH_SCOPE_TENANT


class Rule(NamedTuple):
    """A use of a field that needs the operator role. ``applies`` takes the request and the stream's session, or ""."""

    action: str
    applies: Callable[[Any, str], object]


_FOR_ANOTHER_SESSION = Rule("to act for another session", lambda request, session: not (request.session_id or session))
_WIDE_SCOPES = (SWITCH_SCOPE_TENANT, SWITCH_SCOPE_FLEET)

# Rules that depend only on the request. Admission enforces them from this table.
NEEDS_OPERATOR: Mapping[str, Rule] = {
    "CheckAccess: role": Rule("to check another role's access", lambda request, _: request.role),
    "SetSwitch: scope": Rule("for more than one job", lambda request, _: request.scope in _WIDE_SCOPES),
    "DeleteJob: erase": Rule("to erase a job", lambda request, _: request.erase),
    "HoldLimit: for_ms": Rule("to end a hold", lambda request, _: not request.for_ms),
    "SettleRun: exact": Rule("to set a run's exact cost", lambda request, _: request.HasField("exact")),
    "SettleRun: session_id": _FOR_ANOTHER_SESSION,
    "ReleaseLease: session_id": _FOR_ANOTHER_SESSION,
    "TransferLease: session_id": _FOR_ANOTHER_SESSION,
}


def rules_for(method: str) -> tuple[Rule, ...]:
    return tuple(rule for field, rule in NEEDS_OPERATOR.items() if field.startswith(f"{method}:"))
