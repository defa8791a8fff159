"""Shortens texts for messages and for fields of a limited size."""

from __future__ import annotations

VALUE_SHOWN_MAX = 80


def format_value(value: object) -> str:
    text = " ".join(repr(value).splitlines())
    return text if len(text) <= VALUE_SHOWN_MAX else f"{text[:VALUE_SHOWN_MAX]}..."


def shorten(text: str, size: int) -> str:
    """Truncate a text to at most ``size`` bytes of UTF-8."""
    return text[:size].encode("utf-8", "replace")[:size].decode("utf-8", "ignore")
