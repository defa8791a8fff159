"""Names the status of an occurrence for people."""

from __future__ import annotations

from tenure.v1.job_pb2 import Occurrence

from sidecar.core.jobs import reasons
from sidecar.story import facts
from sidecar.text import display
from sidecar.text.reasons import EFFECTS_MERGED

STATUSES = {"pending": "queued", "retrying": "waiting for its next attempt", "unknown": "outcome unknown"}


def describe_status(occurrence: Occurrence) -> str:
    state = display.enum(occurrence, "state")
    if not_done := facts.count_not_done(occurrence):
        return f"{state} ({display.pluralize(not_done, 'effect')} not known to be done)"
    if occurrence.rejected:
        return "rejected"
    if occurrence.held:
        return facts.describe_hold(occurrence)
    if state == "succeeded" and occurrence.effects_merged:
        return f"{state} ({EFFECTS_MERGED})"
    if occurrence.approval_id:
        return "waiting for approval"
    if occurrence.waits_for_budget:
        return "waiting for its budget"
    if state == "retrying" and reasons.parse(occurrence.reason).why is reasons.Why.DEFERRED:
        return "deferred"
    if state == "retrying" and reasons.parse(occurrence.reason).why is reasons.Why.NO_SPACE:
        return "waiting for space"
    return STATUSES.get(state, state)
