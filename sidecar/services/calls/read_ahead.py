"""The limits on the further results that a read of a step or a record returns, for a replay."""

from __future__ import annotations

from collections.abc import Iterable
from typing import TypeVar

from google.protobuf.message import Message

M = TypeVar("M", bound=Message)

ITEMS_MAX = 256
# Small, because all runs of an agent share one stream and its outbox.
FULL_BYTES = 256 * 1024


def fill(items: Iterable[M], used_bytes: int) -> list[M]:
    """Return the first items, up to the one that fills a response which already has ``used_bytes``."""
    taken = []
    for item in items:
        if used_bytes >= FULL_BYTES:
            break
        taken.append(item)
        used_bytes += item.ByteSize()
    return taken
