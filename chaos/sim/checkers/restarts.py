"""The checker for restarts. It applies the cluster's log to a machine that never stops, and to its twin (twin.py)."""

from __future__ import annotations

import random
from collections.abc import Sequence

from chaos.sim.checkers.twin import Divergence, Twins, restored
from chaos.sim.world.world import World
from sidecar.core.commands import Command, Request, Stamp
from sidecar.core.kernel.events import Event
from sidecar.core.machine import Machine

# The requests that a twin follows before the next one replaces it. A restart costs as much as a hundred applies.
_LIFETIME = (1, 160)


class RestartChecker:
    def __init__(self, world: World, start: Machine) -> None:
        """Start from the state that the cluster has before its first request."""
        self._world = world
        self._rng = random.Random(f"{world.seed}, twins")
        self.machine = restored(start)
        self._twins = Twins(self.machine, twins_max=1)
        self._requests_left = self._rng.randint(*_LIFETIME)

    def on_apply(self, host: str, stamp: Stamp, request: Request[Command], events: Sequence[Event]) -> None:
        result, expected = self.machine.apply(stamp, request)
        if list(events) != list(expected):
            text = f"{request.command} causes {events}, and without any restart {expected}"
            self._world.checkers.violation("restart", host, text)
        self._requests_left -= 1
        try:
            self._twins.follow(stamp, request, result, expected)
            if not self._requests_left:
                self._world.reach("twin restored")
                self._twins.restart()
        except Divergence as error:
            self._world.checkers.violation("restart", host, str(error))
        self._requests_left = self._requests_left or self._rng.randint(*_LIFETIME)
