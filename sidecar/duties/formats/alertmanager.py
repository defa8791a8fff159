"""Alerts for Alertmanager's API v2: one for each job or budget, because Alertmanager groups them itself.

The labels identify an alert, so they hold only facts that cannot change while it is open.
"""

from __future__ import annotations

from collections.abc import Sequence

from sidecar.core.extensions.notifications.notifications import (
    BUDGET_EXHAUSTED,
    BUDGET_WARNING,
    NEEDS_APPROVAL,
    Notification,
)
from sidecar.duties.formats.escaping import escape_slack
from sidecar.duties.formats.wording import NAME_MAX, TEST, Sender, cause_of, headline, iso, links, shorten

# An alert expires this long after it was last sent. It is long, so that an outage of Tenure resolves nothing.
EXPIRY_MS = 86_400_000
# A test alert outlasts the default group_wait of 30 s, so that it reaches a receiver.
TEST_EXPIRY_MS = 120_000
_JOB = ("TenureJobNeedsAttention", "critical")
_NAME_AND_SEVERITY = {
    BUDGET_WARNING: ("TenureBudgetWarning", "warning"),
    BUDGET_EXHAUSTED: ("TenureBudgetAtCap", "critical"),
    NEEDS_APPROVAL: ("TenureApprovalRequested", "warning"),
    TEST: ("TenureTest", "info"),
}


def body(rows: Sequence[Notification], sender: Sender) -> object:
    return [_alert(row, sender) for row in {row.alert: row for row in rows}.values()]


def _alert(row: Notification, sender: Sender) -> object:
    name, severity = _NAME_AND_SEVERITY.get(row.ends or row.what, _JOB)
    labels = {"alertname": name, "severity": severity, "tenure_cluster": sender.cluster, "tenant": row.tenant}
    labels |= {"job_name": row.job, "budget": row.budget, "unit": row.unit, "window": row.window}
    labels["occurrence"] = row.subject.occurrence
    found = links([row], sender)
    # Alertmanager's templates copy annotations into chats without escaping them.
    texts = {"summary": headline([row]), "description": cause_of(row), "owner": shorten(row.owner, NAME_MAX)}
    annotations = {key: escape_slack(text) for key, text in texts.items()} | {"runbook_url": found.get("Runbook", "")}
    expiry_ms = TEST_EXPIRY_MS if row.what == TEST else EXPIRY_MS
    ends_ms = row.wall_ms if row.is_ending else sender.wall_ms + expiry_ms
    alert = {
        "labels": {key: value for key, value in labels.items() if value},
        "annotations": {key: value for key, value in annotations.items() if value},
        "startsAt": iso(min(row.wall_ms if row.budget else row.since_ms, ends_ms)),
        "endsAt": iso(ends_ms),
    }
    return alert | ({"generatorURL": found["Dashboard"]} if "Dashboard" in found else {})
