"""Shortens an agent's error, so that it fits into a sentence."""

from __future__ import annotations

import re

from sidecar.text.durations import shorten
from sidecar.text.sentences import without_command

LENGTH_MAX = 100
_SCAN_MAX = 600
# Libraries end their errors with a link to their documentation.
_REFERRAL = re.compile(
    r"\(?\b(?:for (?:more|further) |background on |(?:please )?(?:see|visit|read)\b)[^.]{0,80}?https?://.*",
    re.IGNORECASE,
)
_URL = re.compile(r"""\b\w+://(?:[^\s/]*@)?([^\s/?#'"]*)[^\s'"]*""")


def brief_error(error: str) -> str:
    """Return the start of an error as one line, without advice, and with only the host of each URL."""
    line = " ".join(without_command(error[:_SCAN_MAX]).split())
    line = re.sub(r"^interrupted \((.*?)\)?$", r"\1", line)  # A client wraps the error of an effect in doubt.
    return shorten(_URL.sub(r"\1", _REFERRAL.sub("", line) or line).rstrip(" .,;:"), LENGTH_MAX)
