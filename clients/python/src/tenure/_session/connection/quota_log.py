"""Logs the rejections for a quota or a capacity limit. The client retries many of them, which would hide the cause."""

from __future__ import annotations

import logging
import time

from tenure._base import errors

log = logging.getLogger("tenure")

# Each reason is logged at most once in this interval.
INTERVAL_S = 60.0

_logged_at: dict[str, float] = {}


def log_if_exhausted(error: errors.TenureError) -> None:
    """Log a rejection for lack of capacity."""
    if not isinstance(error, errors.Overloaded | errors.LimitReached):
        return
    if error.reason in ("LIMIT_REACHED", "SLOW_READER"):  # Waiting for a rate limit, or resuming, is ordinary.
        return
    now = time.monotonic()
    if error.reason not in _logged_at or now - _logged_at[error.reason] >= INTERVAL_S:
        _logged_at[error.reason] = now
        log.warning("the sidecar rejected a request at a quota or limit: %s", error)
