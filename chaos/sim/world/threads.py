"""A simulated thread of a process that is not a voter: an agent, a relay or a forwarder."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from functools import partial

from chaos.sim.world.loops import Clock, Loop, running
from chaos.sim.world.world import World


class Thread:
    """An event loop that can be stalled. Work that becomes due during a stall runs afterwards, in its order."""

    def __init__(self, world: World, name: str, clock: Clock) -> None:
        self._world = world
        self._name = name
        self._stalled_until_us = 0
        self._deferred: deque[Callable[[], None]] = deque()
        self.loop = Loop(clock, self._after, self._report_crash)
        world.loops.append(self.loop)

    def stall(self, lasts_us: int) -> None:
        self._stalled_until_us = max(self._stalled_until_us, self._world.now_us + lasts_us)
        self._world.after(lasts_us, self._run_deferred)

    def run(self, action: Callable[[], None]) -> None:
        """Run ``action`` on this thread, now or after a stall. Do nothing if the process has ended."""
        self._deferred.append(action)
        self._run_deferred()

    def _after(self, delay_us: int, action: Callable[[], None]) -> None:
        self._world.after(delay_us, partial(self.run, action))

    def _run_deferred(self) -> None:
        while self._deferred and self._world.now_us >= self._stalled_until_us:
            action = self._deferred.popleft()
            if not self.loop.is_closed():
                with running(self.loop):
                    try:
                        action()
                    except Exception as error:  # noqa: BLE001  whatever the product raises is a finding
                        self._report_crash(error)

    def _report_crash(self, error: BaseException) -> None:
        self._world.checkers.code_crashed(self._name, error)
