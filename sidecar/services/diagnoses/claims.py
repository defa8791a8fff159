"""Words the error for an effect with job scope that another occurrence has claimed."""

from __future__ import annotations

import shlex

from sidecar.core.kernel.results import Rejected
from sidecar.scheduling import zones
from sidecar.services.calls.errors import ApiError, rejection

_CAUSES = {
    "doubt": "has it in doubt",
    "approval": "has requested its approval",
    "rejection": "has asked for it, which a person rejected",
}


def explain_claim(claim: Rejected, effect: str) -> ApiError:
    facts = dict(claim.facts)
    due = zones.iso(int(facts["due_wall_ms"]), "UTC")
    job = shlex.quote(f"{facts['tenant']}/{facts['job']}")
    advice = f"`tenure explain {job} {due}` shows that occurrence"
    if facts["cause"] == "doubt":
        advice = f"Its record is {facts['key']}. `tenure explain {job} {due}` shows how to settle it"
    elif facts["key"]:  # A record stores a reviewer's rejection of the effect.
        advice = (
            f"To lift the rejection, run `tenure dedup resolve {facts['key']} --attempt 1 "
            f"--tenant {shlex.quote(facts['tenant'])} --reason lifted --as forget`"
        )
    message = (
        f"{effect or 'the effect'} did not start: it happens once for its job, and the occurrence due at {due} "
        f"{_CAUSES[facts['cause']]}. Catch this error to skip the item. {advice}"
    )
    return rejection(claim.reason, message, **facts)
