"""Timers that run a duty (a periodic background task) on the asyncio event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from sidecar.consensus.ports import Clock

log = logging.getLogger("tenure.duties")

RETRY_S = 0.5
LEADER_BEAT_S = 0.25
FOLLOWER_BEAT_S = 1.0


def round_to_beat(when_s: float, beat_s: float) -> float:
    """Round a time to the nearest multiple of ``beat_s``.

    Waking the process costs more than a poll does, so the background tasks align their polls to share one wakeup.
    """
    return round(when_s / beat_s) * beat_s


class Duty(Protocol):
    def attach(self, schedule: Callable[[float], None]) -> None:
        """Start the duty. ``schedule(when_s)`` sets the monotonic time of the next ``poll``, replacing any other."""

    def poll(self) -> None:
        """Do the work that is due. This must be safe to call at any time, even on a follower."""


class DutyTimer:
    def __init__(self, duty: Duty, clock: Clock) -> None:
        self._duty = duty
        self._clock = clock
        self._timer: asyncio.TimerHandle | None = None
        self._stopped = False

    def start(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._duty.attach(self._schedule)

    def stop(self) -> None:
        self._stopped = True
        if self._timer is not None:
            self._timer.cancel()

    def _schedule(self, when_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        if not self._stopped:
            self._timer = self._loop.call_later(max(0.0, when_s - self._clock.monotonic_s()), self._poll)

    def _poll(self) -> None:
        """Poll the duty. If it raises, log the exception and try again later."""
        try:
            self._duty.poll()
        except Exception:  # catch every error, because the duty would otherwise never be polled again
            log.exception("a background task failed (%s)", type(self._duty).__name__)
            self._schedule(self._clock.monotonic_s() + RETRY_S)


class AlignedTimer(DutyTimer):
    """A timer that aligns regular polls to a shared interval, for background tasks that need no precise timing.

    If a task requests an immediate poll, that poll is not delayed.
    """

    def __init__(self, duty: Duty, clock: Clock, leads: Callable[[], bool]) -> None:
        super().__init__(duty, clock)
        self._leads = leads

    def role_changed(self) -> None:
        """Poll now, because this node may have become the leader.

        A follower polls less often, so its next regular poll would come too late for a leader.
        """
        self._schedule(self._clock.monotonic_s())

    def _schedule(self, when_s: float) -> None:
        """Schedule a poll on the beat, unless it is wanted so soon that it counts as immediate."""
        now_s = self._clock.monotonic_s()
        is_immediate = when_s - now_s <= LEADER_BEAT_S / 2
        if not is_immediate:
            beat_s = LEADER_BEAT_S if self._leads() else FOLLOWER_BEAT_S
            when_s = round_to_beat(max(when_s, now_s + beat_s), beat_s)
        super()._schedule(when_s)
