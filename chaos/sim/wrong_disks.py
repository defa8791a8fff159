"""Faults that start a node on the wrong disk: an older copy, an empty mount point, or a disk that was replaced."""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.disk import LogVolume
from chaos.sim.world.world import Host, World

_ANY_HOST_PER_THOUSAND = 150


def mount(host: Host, volume: LogVolume) -> LogVolume:
    """Kill the host's process, and give its next start another volume. Return the previous one."""
    host.crash("its disk is exchanged")
    previous = host.disk.volume
    previous.lost.append(previous.durable.copy())
    host.disk.volume = host.world.volumes[host.name] = volume
    host.world.checkers.on_wipe(host.name)
    return previous


class WrongDisks:
    """No fault waits for the cluster to heal, so at times most disks are wrong."""

    def __init__(self, world: World, note: Callable[[str], None]) -> None:
        self._world = world
        self._note = note
        self._copies: dict[str, list[LogVolume]] = {}
        self._replaced: dict[str, list[LogVolume]] = {}

    def _pick_host(self) -> Host:
        """Prefer one minority, so that faults build on each other and most runs can heal."""
        world = self._world
        hosts = list(world.hosts.values())
        if world.chance(_ANY_HOST_PER_THOUSAND):
            return world.rng.choice(hosts)
        return hosts[(world.seed + world.between(1, (len(hosts) - 1) // 2)) % len(hosts)]

    def _exchange(self, host: Host, volume: LogVolume, what: str) -> None:
        self._note(f"{host.name}: {what}")
        self._world.reach(what)
        self._replaced.setdefault(host.name, []).append(mount(host, volume))
        if self._world.chance(200):
            host.disk.arm(self._world.between(1, 12))
        elif self._world.chance(300):
            self._start_alone(host)

    def _start_alone(self, host: Host) -> None:
        """Kill the host before it can have met a peer. Kill the leader too, whose acknowledgements would expose it."""
        for other in self._world.hosts.values():
            if other.process and other.process.is_leader():
                other.crash("kill -9")
        host.boot()
        host.after(MILLISECOND, lambda: host.crash("killed during its start"))

    def _copy(self, host: Host) -> None:
        if self._world.chance(400):
            host.crash("stopped for a copy of its disk")
        what = f"the disk of a {'running' if host.process else 'stopped'} node is copied"
        self._note(f"{host.name}: {what}")
        self._world.reach(what)
        self._copies.setdefault(host.name, []).append(host.disk.volume.copy())

    def copy_disk(self) -> None:
        self._copy(self._pick_host())

    def roll_back(self) -> None:
        """Put back any earlier copy of a host's disk, or make the first one."""
        host = self._pick_host()
        if copies := self._copies.get(host.name):
            self._exchange(host, self._world.rng.choice(copies).copy(), "a disk is rolled back")
        else:
            self._copy(host)

    def mount_late(self) -> None:
        """Start any host on an empty directory, and then on its disk. It may have been admitted in between."""
        world = self._world
        host = world.rng.choice(list(world.hosts.values()))
        self._note(f"{host.name} starts before its disk is mounted")
        real = mount(host, host.disk.volume.blank())

        def mount_real() -> None:
            self._note(f"{host.name} gets its disk")
            world.reach("a disk is mounted late")
            mount(host, real)

        left_us = max(0, world.shape.duration_us - world.now_us)
        world.after(min(world.between(100 * MILLISECOND, SECOND), left_us), mount_real)

    def return_disk(self) -> None:
        """Bring back a disk that was replaced, or replace one with an empty disk."""
        host = self._pick_host()
        replaced = self._replaced.get(host.name)
        if replaced and self._world.chance(700):
            self._exchange(host, replaced.pop(), "a replaced disk returns")
        else:
            self._exchange(host, host.disk.volume.blank(), "a disk is replaced")
