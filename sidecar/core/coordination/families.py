"""The index of families. A family is a tenant's elections whose names have the same text before their first colon.

A *failed hand-over* is a term that followed a good one on another replica, and soon failed (elections.py).
"""

from __future__ import annotations

from bisect import bisect_left, insort
from collections import Counter
from typing import TypeVar

from sidecar.core.kernel.ordering import Key

T = TypeVar("T")

# Fewer elections are likely to be unrelated leaders in a namespace, such as shop:poller and shop:mailer.
FAMILY_MIN = 10
FAILURES_COUNT_MS = 900_000


def family_of(key: Key) -> Key | None:
    """Return the tenant and the name up to its first colon, or None if the name has no colon."""
    tenant, name = key
    prefix, colon, _ = name.partition(":")
    return (tenant, prefix) if colon else None


class Family:
    def __init__(self) -> None:
        self.size = 0
        self.tokens: dict[str, int] = {}  # the fencing token of each current term, by name
        # For each session: its current terms, its queued campaigns, and the sorted starts of its failed hand-overs.
        self.leads: Counter[str] = Counter()
        self.standbys: Counter[str] = Counter()
        self._failures: dict[str, list[int]] = {}

    def count_term(self, name: str, session: str, token: int, change: int) -> None:
        add_count(self.leads, session, change)
        if change > 0:
            self.tokens[name] = token
        else:
            del self.tokens[name]

    def count_failure(self, session: str, started_ms: int, change: int) -> None:
        starts = self._failures.setdefault(session, [])
        if change > 0:
            insort(starts, started_ms)
        else:
            del starts[bisect_left(starts, started_ms)]
        if not starts:
            del self._failures[session]

    def is_failing(self, session: str, now_ms: int) -> bool:
        """Return whether a session's recent failed hand-overs exceed a tenth of the elections that it leads."""
        starts = self._failures.get(session, ())
        return 10 * (len(starts) - bisect_left(starts, now_ms - FAILURES_COUNT_MS)) > self.leads[session]


def add_count(counts: Counter[T], key: T, change: int) -> None:
    if count := counts.get(key, 0) + change:
        counts[key] = count
    else:
        counts.pop(key, None)
