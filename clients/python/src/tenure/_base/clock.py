"""The clock for leases, and the calculation of how long a holder may act.

* The clock is ``CLOCK_BOOTTIME`` if available, otherwise ``CLOCK_MONOTONIC``. On Linux and macOS it keeps running while
  the machine is suspended, unlike ``time.monotonic()``. The wall clock is never used.
* A renewal takes effect only once it is confirmed, but its TTL is counted from the moment it was sent (requirement 1 of
  docs/reference/protocol.md). The server counts the TTL from the later moment when it applies the renewal, so
  the holder always stops first.
* A margin of 1 % of the TTL, and at least 5 ms, covers the drift between this clock and the cluster's.
* When the stream breaks, the sidecar may shorten the session's remaining time to the disconnect grace period. This is
  called a cut. The holder assumes that the session was cut (requirement 10), with two exceptions. Either the sidecar
  guaranteed the TTL for this stream, or the holder was connected directly and knows that the sidecar's process has
  exited. A sidecar that has exited cannot have cut the session, and it may restart within the TTL.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial

# A function that returns seconds since an arbitrary point. Only differences are meaningful.
Clock = Callable[[], float]


def _pick() -> Clock:
    clock_id: int | None = getattr(time, "CLOCK_BOOTTIME", getattr(time, "CLOCK_MONOTONIC", None))
    if clock_id is None:
        return time.monotonic
    return partial(time.clock_gettime, clock_id)


_read = _pick()
_moved = 0.0


def now() -> float:
    """Return the time in seconds on the clock that ``Lease.safe_until`` and ``Run.deadline`` refer to."""
    return _read() + _moved


def move(seconds: float) -> None:
    """Advance the clock, so that tests need not wait (testing/cluster.py)."""
    global _moved
    _moved += seconds


def to_system_clock(moment: float) -> float:
    """Convert a time on `now` for another process, in which no test has moved the clock."""
    return moment - _moved


def margin(ttl_ms: int) -> float:
    """Return how many seconds before the server's expiry the holder must stop acting."""
    return max(ttl_ms / 100, 5.0) / 1000


class ClusterClock:
    """Converts cluster time to seconds on `now`, and errs on the early side.

    Cluster time never runs faster than real time. So if it was at most C when a request was sent, it cannot reach C + D
    until D after that moment, however late the response is read.
    """

    # An observation loses this many seconds of precision per second, to allow for drift between the clocks.
    DRIFT = 0.01

    def __init__(self) -> None:
        # The most precise observation: when the request was sent, and the cluster time in its response.
        self._best: tuple[float, int] | None = None

    def observe(self, sent_at: float, cluster_ms: int) -> None:
        """Record that cluster time was at most ``cluster_ms`` at ``sent_at``. Ignore 0, which means unknown."""
        if cluster_ms <= 0:
            return
        # Each observation gives a lower bound for the moment at which cluster time reaches `cluster_ms`. The new bound
        # is `sent_at`. Keep the later of the two bounds, which is more precise.
        known_bound = self.earliest(cluster_ms, now=sent_at)
        if sent_at >= known_bound:
            self._best = (sent_at, cluster_ms)

    def earliest(self, cluster_ms: int, now: float) -> float:
        """Return the earliest time at which cluster time can be ``cluster_ms``, given the drift until ``now``."""
        if self._best is None:
            return float("-inf")
        sent_at, observed_ms = self._best
        cluster_elapsed_s = (cluster_ms - observed_ms) / 1000
        possible_drift_s = abs(now - sent_at) * self.DRIFT
        return sent_at + cluster_elapsed_s - possible_drift_s


class Validity:
    """Tracks the time until which the holder of a session may act. Times are seconds on `now`."""

    def __init__(self, ttl_ms: int, grace_ms: int, cancel_margin_ms: int) -> None:
        self.ttl_ms = ttl_ms
        self.grace_ms = grace_ms
        self.cancel_margin_ms = cancel_margin_ms
        self._renewed_until = float("-inf")
        self._cut_at: float | None = None  # the first disconnect that may have shortened the session
        self._last_disconnect_at = float("-inf")

    def renewed(self, sent_at: float, ttl_ms: int) -> None:
        """Record that a renewal sent at ``sent_at`` was confirmed. A late confirmation never moves the expiry back.

        Only the session's current stream receives confirmations. A confirmed renewal that was sent after the last
        disconnect therefore proves that the session was not shortened.
        """
        if sent_at > self._last_disconnect_at:
            self._cut_at = None
        self._renewed_until = max(self._renewed_until, sent_at + ttl_ms / 1000 - margin(ttl_ms))

    def attached(self, sent_at: float, ttl_ms: int, grace_ms: int) -> None:
        """Record that a new stream took over the session. The session is renewed, and past disconnects are ignored."""
        self.ttl_ms = ttl_ms
        self.grace_ms = grace_ms
        self._cut_at = None
        self.renewed(sent_at, ttl_ms)

    def disconnected(self, at: float) -> None:
        """Record that a stream broke at ``at``. The sidecar may have shortened the session to its grace period."""
        if self._cut_at is None:
            self._cut_at = at
        self._last_disconnect_at = at

    def sidecar_gone(self, at: float) -> None:
        """Record that the sidecar's process exited at ``at``. That disconnect did not shorten the session."""
        was_only_disconnect = self._cut_at == at and self._last_disconnect_at == at
        if was_only_disconnect:  # Any other disconnect may still have shortened the session.
            self._cut_at = None

    @property
    def cut(self) -> bool:
        return self._cut_at is not None

    @property
    def _cut_until(self) -> float:
        """The end of the grace period after a disconnect, less the margin. Infinity if the session was not cut."""
        if self._cut_at is None:
            return float("inf")
        return self._cut_at + self.grace_ms / 1000 - margin(self.grace_ms)

    @property
    def safe_until(self) -> float:
        """The time at which the holder must have stopped acting."""
        return self._renewed_until if self._cut_at is None else min(self._renewed_until, self._cut_until)

    def describe_remaining(self, at: float) -> str:
        """Describe the time left. A sidecar's exit, which lifts the grace period, may be noticed only later."""
        renewed = f"{max(self._renewed_until - at, 0.0):.1f} s"
        grace_period_ends_first = self.safe_until < self._renewed_until
        if grace_period_ends_first:
            return f"{max(self.safe_until - at, 0.0):.1f} s, or for {renewed} if the sidecar has exited"
        return f"up to {renewed}"

    @property
    def cancel_at(self) -> float:
        """The time at which to cancel a ``with`` block, so that it can clean up while it still holds the lease."""
        cleanup_s = self.cancel_margin_ms / 1000
        half_grace_s = self.grace_ms / 2000
        before_ttl_ends = self._renewed_until - cleanup_s
        before_grace_ends = self._cut_until - min(cleanup_s, half_grace_s)
        return min(before_ttl_ends, before_grace_ends)
