"""Abbreviates a record's key, so that a command with it fits a line, or hides it from a viewer.

A short key is the start of the key, two dots, and a digest of the tenant and the whole key. It names no other record,
even when it is pasted much later, or in another tenant. A hidden key has the same form, but keeps nothing of the key.
Its digest has a secret salt, because a key can contain a digest of a password, which a viewer could otherwise guess.
"""

from __future__ import annotations

import re

START_MAX = 12
DIGEST_LENGTH = 16
HIDDEN_START = "hidden"
_SHORT_KEY = re.compile(rf"(\w[\w-]*)\.\.[0-9a-f]{{{DIGEST_LENGTH}}}")


def abbreviate(tenant: str, key: str) -> str:
    import hashlib

    start = re.match(r"\w+(-[a-z]\w*)*", key[:START_MAX])
    if start is None:
        return key
    digest = hashlib.sha256(f"{tenant}/{key}".encode()).hexdigest()
    return min(key, f"{start[0]}..{digest[:DIGEST_LENGTH]}", key=len)


def hide_key(key: str, salt: str) -> str:
    """Return a name for the key that spells nothing out. Operators can use it in place of the key."""
    import hashlib

    if start_of(key) == HIDDEN_START:
        return key
    return f"{HIDDEN_START}..{hashlib.sha256((salt + key).encode()).hexdigest()[:DIGEST_LENGTH]}"


def matches(text: str, tenant: str, key: str) -> bool:
    """Return whether a text names a key. Only a sidecar can match a hidden key that has a salt."""
    return text in (key, abbreviate(tenant, key), hide_key(key, salt=""))


def start_of(text: str) -> str:
    """Return the start of the whole key, or "" if the text is no short key."""
    found = _SHORT_KEY.fullmatch(text)
    return found[1] if found else ""
