"""The generic format: one JSON event for each notification."""

from __future__ import annotations

import hashlib
import json
from datetime import UTC, datetime, timedelta

from sidecar.core.hooks import LATE, Told

_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)


def message_id(row: Told) -> str:
    """Return the notification's unique id, which is the same for every attempt."""
    named = "\0".join((row.tenant, row.job, row.what, row.target, str(row.wall_ms), str(row.due_ms), str(row.number)))
    return f"msg_{hashlib.blake2b(named.encode(), digest_size=15).hexdigest()}"


def encode_payload(row: Told) -> bytes:
    facts: dict[str, object] = {
        "tenant": row.tenant,
        "job": row.job,
        "owner": row.owner,
        "runbook_url": row.runbook_url,
        "expected_by" if row.what == LATE else "due": _iso(row.due_ms),
        "since": _iso(row.since_ms),
    }
    if row.what != LATE:
        facts |= {"sequence": row.sequence, "count": row.count, "attempt": row.attempt}
        facts |= {"reason": row.reason, "error": row.error}
    if row.approval:
        facts["approval_id"] = row.approval
    if row.facts:
        facts |= json.loads(row.facts)
    if row.link:
        facts["approval_path"] = f"/approve.html#{row.link}"
    message = {"type": f"job.{row.what}", "timestamp": _iso(row.wall_ms), "data": facts}
    return json.dumps(message, ensure_ascii=False, separators=(",", ":")).encode()


def _iso(wall_ms: int) -> str:
    return (_EPOCH + timedelta(milliseconds=wall_ms)).isoformat(timespec="milliseconds").replace("+00:00", "Z")
