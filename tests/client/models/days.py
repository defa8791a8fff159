"""A date that passes midnight between attempts."""

import time
from datetime import UTC, datetime
from types import SimpleNamespace


def today(monkeypatch, attempt):
    """Return today's date. For the comparison of prompts, each attempt runs a day after the one before it."""
    now = time.time() + (attempt - 1) * 86_400
    monkeypatch.setattr("tenure._models.loops.times.time", SimpleNamespace(time=lambda: now))
    return datetime.fromtimestamp(now, UTC).date()
