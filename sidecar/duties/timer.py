"""A duty of the leader on the running event loop."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Protocol

from sidecar.consensus.ports import Clock

log = logging.getLogger("tenure.duties")

RETRY_S = 0.5
LEADER_BEAT_S, FOLLOWER_BEAT_S = 0.25, 1.0


def on_beat(when_s: float, beat_s: float) -> float:
    """The nearest multiple of ``beat_s``. Waking the process costs more than a look, so looks share their moments."""
    return round(when_s / beat_s) * beat_s


class Duty(Protocol):
    def attach(self, schedule: Callable[[float], None]) -> None:
        """``schedule(when_s)`` promises ``poll`` at that monotonic time; a later call takes the place of an earlier."""

    def poll(self) -> None:
        """Do what is to be done now. Harmless at any time, and on a follower."""


class DutyTimer:
    def __init__(self, duty: Duty, clock: Clock) -> None:
        self._duty, self._clock = duty, clock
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
        """A look that fails once does not end the duty: it is said, and tried again."""
        try:
            self._duty.poll()
        except Exception:  # nothing else would arm the timer again
            log.exception("a duty of the leader failed (%s)", type(self._duty).__name__)
            self._schedule(self._clock.monotonic_s() + RETRY_S)


class BeatTimer(DutyTimer):
    """For a duty whose regular looks need not be punctual. A look that it wants at once is not moved."""

    def __init__(self, duty: Duty, clock: Clock, leads: Callable[[], bool]) -> None:
        super().__init__(duty, clock)
        self._leads = leads

    def role_changed(self) -> None:
        """A new leader does not wait for a follower's slow beat."""
        self._schedule(self._clock.monotonic_s())

    def _schedule(self, when_s: float) -> None:
        now_s = self._clock.monotonic_s()
        if when_s - now_s > LEADER_BEAT_S / 2:
            beat_s = LEADER_BEAT_S if self._leads() else FOLLOWER_BEAT_S
            when_s = on_beat(max(when_s, now_s + beat_s), beat_s)
        super()._schedule(when_s)
