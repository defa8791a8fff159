"""The largest number of model tokens, or of millionths of a dollar, that a report may state."""

from __future__ import annotations

__all__ = ["AMOUNT_MAX"]

AMOUNT_MAX = 10**15
