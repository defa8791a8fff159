"""Finds the parts of stored reasons and errors that an agent has written, which can contain secrets."""

from __future__ import annotations

import re

# The core stores three kinds of reasons that end with an agent's text.
_BEFORE_AGENT_TEXT = re.compile(
    r"it failed \d+ times in a row, the last time with: "  # an automatic pause
    r"|: held by .*?: "  # a wait for a limit that is on hold
    r"|^result_not_kept: ",
    re.DOTALL,
)
# A handler can start an error with any text, as in ``Permanent(text)``, so only the usual names of classes count.
_ERROR_CLASS = re.compile(r"(\w{0,50}(?:Error|Exception|Timeout))(?:: |\Z)")


def split_agent_text(reason: str) -> tuple[str, str]:
    """Return the core's own part of a reason, and the agent's text that follows it, if any."""
    found = _BEFORE_AGENT_TEXT.search(reason)
    return (reason[: found.end()], reason[found.end() :]) if found else (reason, "")


def class_of(error: str) -> str:
    """Return the class with which a client starts an error, or "" if the text starts otherwise."""
    found = _ERROR_CLASS.match(error)
    return found[1] if found else ""
