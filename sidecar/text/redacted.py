"""The placeholders that stand for secrets, in responses to viewers and in diffs."""

from __future__ import annotations

import re

HIDDEN = "(a value)"
HIDDEN_CHANGED = "(another value)"  # in a diff, for a secret that differs from the one before

_ORIGIN = re.compile(r"(\w+://)(?:[^/?#]*@)?([^/?#]*)")


def hide_url(target: str, placeholder: str = HIDDEN) -> str:
    """Return a webhook URL with only its scheme, host and port. A target that names a job stays as it is."""
    if "://" not in target:
        return target
    origin = _ORIGIN.match(target)
    if origin is None:
        return placeholder
    scheme, host_and_port = origin.groups()
    return f"{scheme}{host_and_port}/{placeholder}"


def is_placeholder(value: str | bytes) -> bool:
    """Return whether a payload (bytes) or a webhook URL (text) has been replaced by a placeholder."""
    if isinstance(value, bytes):
        return value in (HIDDEN.encode(), HIDDEN_CHANGED.encode())
    return "://" in value and value.endswith((f"/{HIDDEN}", f"/{HIDDEN_CHANGED}"))
