"""The generic format: one JSON event for each notification."""

from __future__ import annotations

import hashlib
import json

from sidecar.core.extensions.notifications.notifications import LATE, Notification
from sidecar.duties.formats.advice import command_lines
from sidecar.duties.formats.escaping import escape_slack
from sidecar.duties.formats.wording import TEST, advice_lines, dashboard_url, headline, iso


def message_id(row: Notification) -> str:
    """Return the notification's unique id, which is the same for every attempt."""
    named = "\0".join((row.tenant, row.job, row.what, row.target, str(row.wall_ms), str(row.due_ms), str(row.number)))
    return f"msg_{hashlib.blake2b(named.encode(), digest_size=15).hexdigest()}"


def encode_payload(row: Notification, page_url: str = "") -> bytes:
    if row.budget:
        kind = row.what.replace("_", ".")
        facts = _budget_facts(row)
    elif row.is_certificate:
        kind = f"certificate.{row.what}"
        facts = {"since": iso(row.since_ms), "reason": row.reason}
    elif row.is_about_keys:
        kind = f"keys.{row.what}"
        facts = {"tenant": row.tenant, "count": 0 if row.is_ending else row.count, "since": iso(row.since_ms)}
    elif row.node:
        kind = f"voter.{row.what}"
        facts = {"node": row.node, "since": iso(row.since_ms), "reason": row.reason}
    elif row.election:
        kind = f"election.{row.what}"
        facts = _election_facts(row)
    else:
        kind = TEST if row.what == TEST else f"job.{row.event}"
        facts = _job_facts(row)
    if row.facts:
        facts |= json.loads(row.facts)
    if page_url:
        facts["dashboard_url"] = dashboard_url([row], page_url)
    # Slack-compatible receivers display ``text``, so it is escaped for them.
    lines = [headline([row]), *advice_lines([row])]
    text = "\n".join([*map(escape_slack, lines), *command_lines([row], escape_slack)])
    message = {"type": kind, "timestamp": iso(row.wall_ms), "data": facts, "text": text}
    return json.dumps(message, ensure_ascii=False, separators=(",", ":")).encode()


def _job_facts(row: Notification) -> dict[str, object]:
    facts: dict[str, object] = {
        "tenant": row.tenant,
        "job": row.job,
        "owner": row.owner,
        "runbook_url": row.runbook_url,
        "expected_by" if row.what == LATE else "due": iso(row.due_ms),
        "since": iso(row.since_ms),
    }
    if row.what != LATE:
        facts |= {"sequence": row.sequence, "count": row.count, "attempt": row.attempt}
        facts |= {"reason": row.reason, "error": row.error}
    if row.approval:
        facts["approval_id"] = row.approval
    if row.link:
        facts["approval_path"] = f"/approve.html#{row.link}"
    return facts


def _election_facts(row: Notification) -> dict[str, object]:
    return {
        "tenant": row.tenant,
        "election": row.election,
        "owner": row.owner,
        "runbook_url": row.runbook_url,
        "since": iso(row.since_ms),
        "reason": row.reason,
        "error": row.error,
    }


def _budget_facts(row: Notification) -> dict[str, object]:
    return {
        "tenant": row.tenant,
        "budget": row.budget,
        "owner": row.owner,
        "runbook_url": row.runbook_url,
        "unit": row.unit,
        "window": row.window,
        "window_start": iso(row.since_ms),
        "window_end": iso(row.due_ms),
        "spent": row.spent,
        "cap": row.cap,
        "reason": row.reason,
    }
