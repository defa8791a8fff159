"""Events for PagerDuty's Events API v2. The core decides which jobs share an alert (alerts.py)."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Sequence

from sidecar.core.extensions.notifications.notifications import BUDGET_WARNING, EXPIRING, NEEDS_APPROVAL, Notification
from sidecar.core.extensions.notifications.receivers import option_of
from sidecar.duties.formats.escaping import break_links
from sidecar.duties.formats.wording import TEST, Sender, describe, iso, links, name_of

SUMMARY_MAX = 1_024
DETAILS_MAX = 30_000


def body(rows: Sequence[Notification], sender: Sender) -> object:
    """Return the event that triggers or resolves the one alert to which all ``rows`` belong."""
    last = rows[-1]
    event = {
        "routing_key": option_of(last.target, "routing_key"),
        "dedup_key": _dedup_key(last, sender),
    }
    if last.is_ending:
        return event | {"event_action": "resolve"}

    lines = describe(rows, break_links, DETAILS_MAX, code="")
    summary = lines[0]
    if last.shared_ms:
        # An incident keeps its first title, so the title must also fit the jobs that join later.
        summary = f"Many jobs of tenant {break_links(last.tenant)} need attention. {summary}"
        source = "tenure"
    else:
        source = break_links(name_of(last)) or "tenure"
    payload = {
        "summary": summary.encode()[:SUMMARY_MAX].decode(errors="ignore"),
        "source": source,
        "severity": severity(rows),
        "timestamp": iso(last.wall_ms),
        "class": last.event,
        "custom_details": {"details": "\n".join(lines)},
    }
    found = [{"href": url, "text": label} for label, url in links(rows, sender).items()]
    return event | {"event_action": "trigger", "client": "Tenure", "payload": payload, "links": found}


def _dedup_key(row: Notification, sender: Sender) -> str:
    """Return the key that all events of an alert share. A test has its own, so that it cannot resolve a real alert."""
    _, opened_by = row.alert
    # Omit the subject's newer fields if they are empty, to still resolve the alerts that earlier releases opened.
    subject = (*row.subject[:-2], *filter(None, (row.election, row.node)))
    # An alert that several jobs share is identified by ``shared_ms``, the time at which it was opened.
    identity = row.shared_ms or (*subject, opened_by)
    is_test = TEST in (row.what, row.ends)
    named = json.dumps((sender.cluster, row.tenant, identity, is_test))
    return f"tenure-{hashlib.blake2b(named.encode(), digest_size=16).hexdigest()}"


def severity(rows: Sequence[Notification]) -> str:
    if rows[-1].what == TEST:
        return "info"
    return "warning" if all(row.what in (BUDGET_WARNING, EXPIRING, NEEDS_APPROVAL) for row in rows) else "error"
