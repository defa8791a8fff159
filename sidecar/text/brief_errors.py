"""Shortens an agent's error, so that it fits into a sentence."""

from __future__ import annotations

import re

from sidecar.text.durations import shorten, shorten_middle
from sidecar.text.frozen.stored import unwrap_doubt, without_command

LENGTH_MAX = 100
DOUBT_LENGTH_MAX = 900
_SCAN_MAX = 600
# Libraries end their errors with a link to their documentation.
_REFERRAL = re.compile(
    r"\(?\b(?:for (?:more|further) |background on |(?:please )?(?:see|visit|read)\b)[^.]{0,80}?https?://.*",
    re.IGNORECASE,
)
_URL = re.compile(r"""\b\w+://(?:[^\s/]*@)?([^\s/?#'"]*)[^\s'"]*""")

# urllib3, and so requests, states the cause last, inside several wrappers.
_POOL = re.compile(r"\w+ConnectionPool\(host='([^']*)', port=(\d+)\)")
_RETRIES = re.compile(r"Max retries exceeded with url: \S+ \(Caused by (.*)")
_WRAPPER = re.compile(
    r"(?:<[^<>]*>|\w+Connection\([^()]*\))[:,] |\w+Error\((?:\d+, )?|Failed to establish a new connection: "
    r"""|\[(?:Errno|SSL:) [^\]]*\] |[\\'"()]"""
)


def mask_credentials(text: str) -> str:
    from tenure._durable.codec.credentials import mask_text  # --help does not load the client.

    return mask_text(text)


def brief_error(error: str) -> str:
    """Return the start of an error as one line, without advice or credentials, and with only the host of each URL."""
    line = " ".join(without_command(mask_credentials(error)[:_SCAN_MAX]).split())
    line = unwrap_doubt(line)
    line = _RETRIES.sub(lambda found: _WRAPPER.sub("", found[1]), _POOL.sub(r"\1:\2", line))
    return shorten(_URL.sub(r"\1", _REFERRAL.sub("", line) or line).rstrip(" .,;:"), LENGTH_MAX)


def error_with_remedy(error: str) -> str:
    """Return the error of an effect in doubt. It can quote a long response before its remedy, so the middle is cut."""
    return shorten_middle(without_command(error), DOUBT_LENGTH_MAX)
