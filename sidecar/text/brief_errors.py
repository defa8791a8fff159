"""Shortens an agent's error, so that it fits into a sentence."""

from __future__ import annotations

import re

from sidecar.text.frozen.stored import unwrap_doubt, without_advice, without_command, without_storage_advice

LENGTH_MAX = 200
DOUBT_LENGTH_MAX = 900
_SCAN_MAX = 900
# A cut moves by at most this many characters to reach a space. Chinese and compact JSON have none.
_WORD_MAX = 24
# Libraries end their errors with a link to their documentation.
_REFERRAL = re.compile(
    r"\(?\b(?:for (?:more|further) |background on |(?:please )?(?:see|visit|read)\b)[^.]{0,80}?https?://.*",
    re.IGNORECASE,
)
_URL = re.compile(r"""\b\w+://(?:[^\s/]*@)?([^\s/?#'"]*)[^\s'"]*""")

# urllib3, and so requests, states the cause last, inside several wrappers.
_POOL = re.compile(r"\b\w+ConnectionPool\(host='([^']*)', port=(\d+)\)")
_RETRIES = re.compile(r"Max retries exceeded with url: \S+ \(Caused by (.*)")
_WRAPPER = re.compile(
    r"(?:<[^<>]*>|\w+Connection\([^()]*\))[:,] |\w+Error\((?:\d+, )?|Failed to establish a new connection: "
    r"""|\[(?:Errno|SSL:) [^\]]*\] |[\\'"()]"""
)


def mask_credentials(text: str) -> str:
    from tenure._base.credentials import mask_text  # --help does not load the client.

    return mask_text(text)


def shorten(error: str, length: int = 300, end_share: float = 1 / 3) -> str:
    """Cut out the middle of a long error. An exception starts with its cause, and a command's output ends with it."""
    if len(error) > length:
        # After the cut, the rest of a command or of a credential could not be recognized.
        error = without_command(without_advice(mask_credentials(error)))
    if len(error) <= length:
        return error
    end = error[-int(length * end_share) :]
    start = error[: length - len(end) - len(" ... ")]
    if " " in start[-_WORD_MAX:]:
        start = start.rpartition(" ")[0]
    if " " in end[:_WORD_MAX]:
        end = end.partition(" ")[2]
    return f"{start} ... {end}"


def brief_error(error: str) -> str:
    """Return an error as one short line, without advice or credentials, and with only the host of each URL."""
    text = shorten(without_storage_advice(without_command(mask_credentials(error))), _SCAN_MAX)
    line = unwrap_doubt(" ".join((_REFERRAL.sub("", text) or text).split()))
    line = _RETRIES.sub(lambda found: _WRAPPER.sub("", found[1]), _POOL.sub(r"\1:\2", line))
    return shorten(_URL.sub(r"\1", line).rstrip(" .,;:"), LENGTH_MAX)


def error_with_remedy(error: str) -> str:
    """Return the error of an effect in doubt. It can quote a long response before its remedy, so the middle is cut."""
    return shorten(without_command(error), DOUBT_LENGTH_MAX, end_share=2 / 3)
