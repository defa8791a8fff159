"""The system clock, which implements ``consensus.ports.Clock``."""

from __future__ import annotations

import time
from functools import partial

# CLOCK_BOOTTIME keeps counting while the machine is suspended, so a resumed leader knows that time has passed.
_MONOTONIC = getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC)


class SystemClock:
    # A partial is faster than a method, and each commit reads the clock dozens of times.
    monotonic_s = staticmethod(partial(time.clock_gettime, _MONOTONIC))

    def wall_ms(self) -> int:
        return time.time_ns() // 1_000_000
