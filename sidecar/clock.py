"""The real clock behind ``consensus.ports.Clock``."""

from __future__ import annotations

import time
from functools import partial

# Counts the time that a machine sleeps, too. A leader that was suspended must not believe that no time has passed.
_MONOTONIC = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    # Not a method, because each commit reads it dozens of times.
    monotonic_s = staticmethod(partial(time.clock_gettime, _MONOTONIC))

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000
