"""The facts in a notification about an approval request."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from sidecar.core.extensions.approvals.approvals import describe_change
from sidecar.core.extensions.approvals.facts import format_payload
from sidecar.core.extensions.notifications.notifications import Notification
from sidecar.core.extensions.notifications.webhooks import is_job
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.specification import notify_of
from sidecar.core.jobs.waits import ApprovalCause
from sidecar.core.machine import Machine
from sidecar.duties.approval_links import UNTRUSTED, why_no_link


def add_facts(machine: Machine, notification: Notification, page_url: str) -> tuple[Notification, bool]:
    """Return the notification with the facts of its open request, and whether its target gets a link.

    Only a trusted URL gets the payload, the arguments and the changed values.
    """
    row = machine.approval(notification.approval)
    job = machine.job(notification.tenant, notification.job)
    if row is None or job is None:
        return notification, False
    is_url = not is_job(notification.target)
    is_trusted = is_url and notification.target == machine.trusted_approval_target(row)
    data = _describe_request(machine, row, job, is_trusted=is_trusted)

    no_link_reasons = []
    if is_url and not is_trusted:
        no_link_reasons.append(_why_untrusted(machine, row, job, notification.target))
    if why := why_no_link(notification.target, page_url):
        no_link_reasons.append(why)
    if no_link_reasons:
        data["no_link_reason"] = ", and ".join(no_link_reasons)

    _, request = row.approval_request()
    if request.cause is ApprovalCause.CHANGE:
        # Below feature level 3, the stored text presents the unverified actor as the author.
        notification = replace(notification, reason=describe_change(job))
    gets_link = not no_link_reasons
    return replace(notification, facts=msgspec.json.encode(data)), gets_link


def _describe_request(machine: Machine, row: Occurrence, job: Job, *, is_trusted: bool) -> dict[str, object]:
    facts = machine.approval_facts(row)
    changed_by = facts.changed_by
    if not is_trusted and len(changed_by) > 2:
        # The target may be a job, whose payload has a size limit. So keep only the first and the last author.
        changed_by = (changed_by[0], changed_by[-1])
    data: dict[str, object] = {
        "warnings": facts.warnings,
        "triggered_by": facts.triggered_by._asdict() if facts.triggered_by else None,
        "changed_by": [each._asdict() for each in changed_by],
        "revisions_omitted": facts.revisions_omitted + len(facts.changed_by) - len(changed_by),
        "job_revision": job.revision,
        "approved_revision": facts.approved_revision,
        "changes": [each._asdict() if is_trusted else {"field": each.field} for each in facts.changes],
        "estimate": {"usd_micros": facts.estimate.usd_micros, "tokens": facts.estimate.tokens},
        "payload_size_bytes": len(facts.payload),
        "payload_differs": facts.payload_differs,
    }
    if row.awaits_actions:  # The request is about one call of the run.
        data |= {"function": facts.function, "open_actions": machine.count_open_actions(row)}
        if is_trusted:
            data["arguments"] = facts.arguments
    if is_trusted:
        data["payload_text"] = format_payload(facts.payload)
    return data


def _why_untrusted(machine: Machine, row: Occurrence, job: Job, target: str) -> str:
    """Return the reason why ``target`` is not trusted with the approval link of this request."""
    wait, _ = row.approval_request()
    is_decided_by_budget = wait.concerns_fleet or machine.trusted_approval_target(row) != job.trusted_notify
    if is_decided_by_budget:
        return "only the budget's own notify target gets one"
    return UNTRUSTED if target == notify_of(job.spec) else "the job now names another webhook"
