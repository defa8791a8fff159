"""A second cluster with the same ``cluster_id``, as a bootstrap node creates if it loses its disk and finds no member.

It is one real node. It shares the simulation's time, but has its own log and checkers, because its history has nothing
in common with that of the first cluster. A relay that moves its agents here gives their leases a second holder.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace

from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.profiles import SECOND
from chaos.sim.world.disk import Disk, LogVolume
from chaos.sim.world.network import Network
from chaos.sim.world.world import Host, HostClock, World


class SecondWorld(World):
    """A world whose events, event loops and random draws are those of another world."""

    def __init__(self, first: World) -> None:
        self._first = first
        super().__init__(first.seed, replace(first.shape, nodes=1))
        self.rng = first.rng
        self.loops = first.loops
        self.epoch_us = first.epoch_us
        self.network = Network(self, self.shape)
        self.checkers.code_crashed = first.checkers.code_crashed  # type: ignore[method-assign]

    @property
    def now_us(self) -> int:
        return self._first.now_us

    @now_us.setter
    def now_us(self, _: int) -> None:
        """Ignore the initial value, because only the first world advances the time."""

    def after(self, delay_us: int, action: Callable[[], None]) -> None:
        self._first.after(delay_us, action)


def start_second_cluster(first: World) -> Host:
    """Start the second cluster, and return its only host."""
    world = SecondWorld(first)
    name = "second"
    checker = HistoryChecker(world)
    disk = Disk(world, name, LogVolume(name, world.checkers, ideal=True))
    clock = HostClock(world, SECOND, world.epoch_us)
    host = world.hosts[name] = Host(world, name, disk, clock, lambda host: ApiProcess(host, checker))
    host.boot()
    return host
