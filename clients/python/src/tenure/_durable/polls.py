"""Recognizes a step's result that says "not ready", which a handler that defers for it would get forever."""

from __future__ import annotations

import re
from collections.abc import Sequence

__all__ = ["is_pending_poll"]

PENDING = re.compile(
    r"pending|queued|waiting|running|processing|validating|finalizing|in.progress|not.ready", re.IGNORECASE
)


def is_pending_poll(result: object, arguments: Sequence[object]) -> bool:
    """Return whether a result is False or a pending status. A purchase has such a status too, but with a new ID."""
    fields = result if isinstance(result, dict) else getattr(result, "__dict__", {})
    status = fields.get("status", fields.get("processing_status", result))
    if status is not False and not (isinstance(status, str) and PENDING.fullmatch(status)):
        return False
    has_id = any(str(name).lower().endswith("id") for name in fields)
    return not has_id or any(isinstance(each, str) and each == fields.get("id") for each in arguments)
