"""Load shedding: decides when to reject new work so that heartbeats stay on time.

Shedding reacts to early signs of overload. The hard limits are enforced by the proposer.
"""

from __future__ import annotations

from collections import Counter

RETRY_DELAY_MIN_MS = 50
RETRY_DELAY_MAX_MS = 2_000
# High latency causes requests to be rejected only if more than this many proposals are in flight. Below that load, the
# cause is a slow disk or a busy machine, so rejecting requests would not help. The accepted requests also provide the
# measurements that show when latency has recovered.
IN_FLIGHT_FREE = 64


class Pressure:
    """Moving averages of proposal latency and event loop lag, in integer milliseconds.

    The averages react quickly, but a single late cycle does not cause shedding.
    """

    def __init__(self, latency_max_ms: int, lag_max_ms: int) -> None:
        self._latency_max_ms = latency_max_ms
        self._lag_max_ms = lag_max_ms
        self._latency_ms = 0
        self._lag_ms = 0

    def note_latency(self, latency_ms: int) -> None:
        """Record the time that a proposal took from submission to result."""
        self._latency_ms += (latency_ms - self._latency_ms) // 8

    def note_lag(self, lag_ms: int) -> None:
        """Record how late the event loop ran a due callback. A heartbeat would be late by the same amount."""
        self._lag_ms += (lag_ms - self._lag_ms) // 4

    def retry_delay_ms(self, in_flight: int) -> int:
        """Return how long a caller should wait before it retries, or 0 if new work is accepted."""
        if in_flight <= IN_FLIGHT_FREE:
            # So few requests cannot be the cause of a delay, so rejecting them would not help.
            return 0
        if self._lag_ms > self._lag_max_ms:
            return self._clamp(4 * self._lag_ms)
        if self._latency_ms > self._latency_max_ms:
            return self._clamp(self._latency_ms)
        return 0

    def full_delay_ms(self) -> int:
        """Return the retry delay for a request that hit a hard limit."""
        return self._clamp(2 * self._latency_ms)

    @staticmethod
    def _clamp(delay_ms: int) -> int:
        return min(max(delay_ms, RETRY_DELAY_MIN_MS), RETRY_DELAY_MAX_MS)


class Rates:
    """Counts the changes that each tenant has requested in the current second of this node's clock."""

    def __init__(self) -> None:
        self._second = 0
        self._counts = Counter[str]()

    def count_for(self, tenant: str, now_s: float) -> int:
        return self._counts[tenant] if int(now_s) == self._second else 0

    def note(self, tenant: str, now_s: float) -> None:
        if int(now_s) != self._second:
            self._second = int(now_s)
            self._counts.clear()
        self._counts[tenant] += 1
