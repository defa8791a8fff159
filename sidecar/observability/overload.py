"""Detects that a voter is overloaded, and finds its busiest caller.

A period counts as overloaded if a call waited long for its turn, or if the event loop had hardly any idle time. The
latter reveals the calls that wait inside gRPC, which reports no queue.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

WAIT_LONG_S = 0.25
BUSY_PART = 0.8
# A node is reported as overloaded while more than half of this many periods were.
PERIODS = 10
SOURCES_MAX = 10_000


class Source(NamedTuple):
    """The origin of calls: a stream with its ``session``, or else one ``method`` of one ``client``."""

    tenant: str
    session: str = ""
    method: str = ""
    client: str = ""


class _Period(NamedTuple):
    is_overloaded: bool
    waited_s: float
    busiest: Source | None


def read_busy_s() -> float:
    """Return how long this thread has run or, on Linux, waited for a CPU, as it does under a CPU limit."""
    waited_ns = 0
    with suppress(OSError, ValueError, IndexError):
        waited_ns = int(Path("/proc/thread-self/schedstat").read_text().split()[1])
    return time.thread_time() + waited_ns / 1e9


class Overload:
    def __init__(self) -> None:
        self._periods: deque[_Period] = deque(maxlen=PERIODS)
        self._began: tuple[float, float] | None = None  # the current period's start, and the busy time until then
        self._waited_s = 0.0
        self._spent_s: dict[Source, float] = {}

    def note_call(self, source: Source, spent_s: float, waited_s: float) -> None:
        if waited_s > self._waited_s:
            self._waited_s = waited_s
        if len(self._spent_s) < SOURCES_MAX:
            self._spent_s[source] = self._spent_s.get(source, 0.0) + spent_s

    def end_period(self, now_s: float, busy_s: float) -> float:
        """Return the time since the last call if it was overloaded, or else 0. Pass the loop's ``read_busy_s``."""
        began_s, was_busy_s = self._began or (now_s, busy_s)
        length_s = now_s - began_s
        is_overloaded = self._waited_s > WAIT_LONG_S or busy_s - was_busy_s > BUSY_PART * length_s
        busiest = max(self._spent_s, key=self._spent_s.__getitem__, default=None)
        self._periods.append(_Period(is_overloaded, self._waited_s, busiest))
        self._began = (now_s, busy_s)
        self._waited_s = 0.0
        self._spent_s = {}
        return length_s * is_overloaded

    @property
    def is_overloaded(self) -> bool:
        return 2 * sum(each.is_overloaded for each in self._periods) > PERIODS

    @property
    def longest_wait_s(self) -> float:
        return max((each.waited_s for each in self._periods), default=0.0)

    def find_busiest(self) -> Source | None:
        """Return the caller whose calls took the most time in the most overloaded periods. The latest wins a tie."""
        counts = Counter(each.busiest for each in reversed(self._periods) if each.is_overloaded and each.busiest)
        return max(counts, key=counts.__getitem__, default=None)
