"""Recognizes a step's result that says "not ready", which a handler that defers for it would get forever."""

from __future__ import annotations

import re
from collections.abc import Sequence

PENDING = re.compile(
    r"pending|queued|waiting|running|processing|validating|finalizing|in.progress|not.ready", re.IGNORECASE
)
POLL = re.compile(
    r"poll.*|(check|retrieve|get|fetch)(batch|job|operation)|check|retrieve|(is|check).*(ready|done|finished|completed?)"
    r"|((check|retrieve|get|fetch).*|batch|job)?status"
)
ANSWERS = ("status", "processing_status", "done", "ready", "finished", "complete", "completed")


def is_pending_poll(name: str, result: object, arguments: Sequence[object]) -> bool:
    """Return whether a step has polled in vain. A purchase is pending too, but has another name and a new ID."""
    fields = result if isinstance(result, dict) else getattr(result, "__dict__", {})
    answers = [each for each in (result, *map(fields.get, ANSWERS)) if isinstance(each, str | int)]
    is_pending = any(each is False or PENDING.fullmatch(str(each)) for each in answers)
    if POLL.fullmatch(re.sub(r".*\.|[-_ ]", "", name.lower())):
        return is_pending or result is None or 202 in answers
    if not is_pending:
        return False
    has_id = "name" in fields or any(str(each).lower().endswith("id") for each in fields)
    return not has_id or any(isinstance(each, str) and each == fields.get("id") for each in arguments)
