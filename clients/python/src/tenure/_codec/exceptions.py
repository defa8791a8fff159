"""Serializes the errors that a handler has caught, so that a replay can raise them again."""

from __future__ import annotations

import json
import sys


def encode_error(error: Exception) -> str:
    """Return the error as text, or "" if it cannot be stored. Never raises."""
    try:
        return json.dumps([type(error).__module__, type(error).__qualname__, error.args])
    except TypeError:
        return ""


def decode_error(stored: str) -> Exception | None:
    """Return an error of the stored type with the stored data, or None if it cannot be rebuilt. Never raises."""
    try:
        module, name, arguments = json.loads(stored)
        error: Exception = getattr(sys.modules[module], name)(*arguments)
    except (ValueError, KeyError, AttributeError, TypeError):
        return None
    return error
