"""The identity of an agent loop: its enclosing call, its agent's name and its key.

Without a key, that is read from the texts of its conversation, and from the plain values among the data that
the application passes along, such as a customer's ID. numbering.py tells the loops of one identity apart.
"""

from __future__ import annotations

from collections.abc import Iterable

from tenure._inspection.identity.arguments import digest


def digest_texts(messages: Iterable[object]) -> list[str]:
    """Hash each message, and drop duplicates: a framework's memory may add a message of an earlier attempt again."""
    return list(dict.fromkeys(map(digest, messages)))
