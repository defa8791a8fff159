"""Alerts for Alertmanager's API v2: one for each job, budget or election, because Alertmanager groups them itself.

The labels identify an alert, so they hold only facts that cannot change while it is open.

Alertmanager judges ``endsAt`` by its own clock, and an end in its future does not replace the alert's expiry. So each
resolution is sent twice: with the true time, and then dated back by the tolerated clock skew. If both lie in its past,
Alertmanager keeps the true one. Some versions ignore an end before the alert's start, so the first message also moves
the start back. Firing alerts keep their true start, because Alertmanager skips ``group_wait`` for an old one.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from sidecar.core.extensions.notifications.notifications import (
    BUDGET_EXHAUSTED,
    BUDGET_WARNING,
    EXPIRED,
    EXPIRING,
    IN_DOUBT,
    NEEDS_APPROVAL,
    UNAVAILABLE,
    Notification,
)
from sidecar.duties.formats.advice import command_lines
from sidecar.duties.formats.escaping import escape_slack
from sidecar.duties.formats.wording import NAME_MAX, TEST, Sender, advice_lines, cause_of, headline, iso, links, shorten

# An alert expires this long after it was last sent. It is long, so that an outage of Tenure resolves nothing.
EXPIRY_MS = 86_400_000
SKEW_MAX_MS = 900_000
_JOB = ("TenureJobNeedsAttention", "critical")
_ELECTION = ("TenureElectionNeedsAttention", "critical")
_CERTIFICATE = ("TenureCertificateNeedsRenewal", "warning")
_NAME_AND_SEVERITY = {
    EXPIRING: _CERTIFICATE,
    EXPIRED: _CERTIFICATE,
    UNAVAILABLE: ("TenureVoterUnavailable", "critical"),
    IN_DOUBT: ("TenureKeysInDoubt", "warning"),
    BUDGET_WARNING: ("TenureBudgetWarning", "warning"),
    BUDGET_EXHAUSTED: ("TenureBudgetAtCap", "critical"),
    NEEDS_APPROVAL: ("TenureApprovalRequested", "warning"),
    TEST: ("TenureTest", "info"),
}


def body(rows: Sequence[Notification], sender: Sender) -> object:
    return [_alert(row, sender) | _times(row, sender) for row in _latest(rows)]


def backdated_resolutions(rows: Sequence[Notification], sender: Sender) -> list[object]:
    """Return the resolved alerts with an earlier ``endsAt``, for an Alertmanager whose clock is behind.

    They need a request of their own, because Alertmanager may process the alerts of one request in any order.
    """
    ended = (row for row in _latest(rows) if row.is_ending)
    return [_alert(row, sender) | _times(row, sender) | {"endsAt": iso(row.wall_ms - SKEW_MAX_MS)} for row in ended]


def _latest(rows: Sequence[Notification]) -> Iterable[Notification]:
    """Return the last notification of each alert."""
    return {row.alert: row for row in rows}.values()


def _times(row: Notification, sender: Sender) -> dict[str, str]:
    """Return an alert's ``startsAt`` and ``endsAt``. An open alert ends at its expiry."""
    if row.what == TEST:  # Alertmanager uses its own clock, and ends the alert after its resolve_timeout.
        return {}
    # For a budget, ``since_ms`` is the start of its window and not of the problem.
    starts_ms = row.wall_ms if row.budget else row.since_ms
    ends_ms = sender.wall_ms + EXPIRY_MS
    if row.is_ending:
        # The start must also precede the earlier end that ``backdated_resolutions`` sends afterwards.
        starts_ms = min(starts_ms, row.wall_ms - SKEW_MAX_MS - 1_000)
        ends_ms = row.wall_ms
    return {"startsAt": iso(min(starts_ms, ends_ms)), "endsAt": iso(ends_ms)}


def _alert(row: Notification, sender: Sender) -> dict[str, object]:
    """Return an alert's labels, annotations and link, without its times."""
    opened_by = row.ends or row.what  # A resolution needs the labels of the alert that it ends.
    name, severity = _NAME_AND_SEVERITY.get(opened_by, _ELECTION if row.election else _JOB)
    labels = {"alertname": name, "severity": severity, "tenure_cluster": sender.cluster, "tenant": row.tenant}
    labels |= {"job_name": row.job, "budget": row.budget, "unit": row.unit, "window": row.window}
    labels["election"] = row.election
    labels["voter"] = row.node
    labels["occurrence"] = row.subject.occurrence
    labels["needs"] = "review" if row.is_review else ""

    found = links([row], sender)
    description = "\n".join([cause_of(row), *advice_lines([row])])
    # Alertmanager's templates copy annotations into chats without escaping them.
    texts = {"summary": headline([row]), "description": description, "owner": shorten(row.owner, NAME_MAX)}
    annotations = {key: escape_slack(text) for key, text in texts.items()}
    annotations["runbook_url"] = found.get("Runbook", "")
    annotations["description"] = "\n".join([annotations["description"], *command_lines([row], escape_slack)]).strip()

    alert: dict[str, object] = {"labels": _without_empty(labels), "annotations": _without_empty(annotations)}
    if "Dashboard" in found:
        alert["generatorURL"] = found["Dashboard"]
    return alert


def _without_empty(fields: dict[str, str]) -> dict[str, str]:
    return {key: value for key, value in fields.items() if value}
