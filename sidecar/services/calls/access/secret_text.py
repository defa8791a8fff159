"""Marks the secret parts of a sentence, so that one sentence serves both viewers and other callers.

Code that puts a secret into a sentence wraps it in ``secret``. redaction.py resolves the marks when the response is
sent. Marks are random and never leave this process, so users' text cannot imitate or close one.
"""

from __future__ import annotations

import os
import re

from sidecar.text.frozen.agent_text import split_agent_text
from sidecar.text.redacted import HIDDEN

_OPEN, _MIDDLE, _CLOSE = (f"<{os.urandom(12).hex()}>" for _ in range(3))
# If a sentence was truncated inside a secret, the secret extends to its end.
_MARKED = re.compile(f"{_OPEN}(.*?){_MIDDLE}(.*?)(?:{_CLOSE}|\\Z)", re.DOTALL)


def secret(text: str, instead: str = HIDDEN) -> str:
    """Mark ``text`` as secret. Viewers read ``instead``."""
    return f"{_OPEN}{instead}{_MIDDLE}{text}{_CLOSE}" if text else ""


def mark_stored(reason: str) -> str:
    """Mark the agent's text in a reason that comes from the state machine."""
    own, agent_text = split_agent_text(reason)
    return own + secret(agent_text)


def conceal(sentence: str) -> str:
    """Return a sentence without its secrets."""
    return _MARKED.sub(r"\1", sentence)


def reveal(sentence: str) -> str:
    """Return a sentence with its secrets, and without the marks."""
    return _MARKED.sub(r"\2", sentence)
