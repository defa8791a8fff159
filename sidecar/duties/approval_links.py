"""Approval links, which let their holder decide one approval.

A link consists of the approval id, a dot and 256 random bits. The cluster stores only its hash.
"""

from __future__ import annotations

import secrets
from hashlib import sha256

from sidecar.core.extensions.notifications.receivers import CHATS, PAGERS, receiver_of
from sidecar.core.extensions.notifications.webhooks import is_job

UNTRUSTED = "no operator has trusted this webhook"


def why_no_link(target: str, page_url: str) -> str:
    """Return the reason why a target gets no links even if it is trusted, or "" if it gets them."""
    if is_job(target):
        return "the target is a job, and agents must not approve"
    if receiver_of(target) in PAGERS:
        return "a pager shows its alerts widely"
    # A chat needs a complete URL, whereas the generic format carries only the link's path.
    if receiver_of(target) in CHATS and not page_url:
        return "the sidecar's setting page_url is not set"
    return ""


def new_link(approval: str) -> str:
    return f"{approval}.{secrets.token_urlsafe(32)}"


def digest_of(link: str) -> bytes:
    return sha256(link.encode()).digest()
