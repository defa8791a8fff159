"""Faults that erase a disk at the worst moment. A random ``wipe`` rarely hits these moments."""

from __future__ import annotations

from collections.abc import Callable

from chaos.sim.nodes.process import NodeProcess
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World

_POLL_US = 20 * MILLISECOND


def can_lose_a_disk(world: World) -> bool:
    """Return True if the cluster has at least three hosts, has done some work, and no disk is new or damaged."""
    disks = [volume.durable for volume in world.volumes.values()]
    healthy = all(disk.entries and disk.amnesiac_term != 0 for disk in disks)
    is_damaged = any(file.is_damaged for volume in world.volumes.values() for file in volume.databases.values())
    return len(disks) >= 3 and healthy and not is_damaged and world.checkers.acks > 0


def erase(host: Host) -> None:
    host.crash("its disk is lost", power=True)
    host.disk.volume.wipe()
    host.world.checkers.on_wipe(host.name)


class LostDisks:
    def __init__(self, world: World, note: Callable[[str], None]) -> None:
        self._world = world
        self._note = note
        self._isolating = False  # True while ``wipe_last_copy`` waits to erase a disk

    def _isolate(self, hosts: list[Host]) -> Callable[[], None]:
        pairs = [(host.name, other) for host in hosts for other in self._world.hosts if other != host.name]
        return self._world.network.partition([*pairs, *((two, one) for one, two in pairs)])

    def wipe_first(self) -> None:
        """Erase the disk of the first host, once all hosts know that they are voters."""
        hosts = list(self._world.hosts.values())
        grown = all(isinstance(host.process, NodeProcess) and host.process.votes() for host in hosts)
        if grown and can_lose_a_disk(self._world):
            self._note(f"{hosts[0].name} loses its disk")
            self._world.reach("the bootstrap node of a grown cluster loses its disk")
            erase(hosts[0])

    def wipe_twice(self) -> None:
        """Erase a disk, and erase it again when the node has fetched the log but is not yet a voter."""
        world = self._world
        host = world.rng.choice(list(world.hosts.values()))
        if not can_lose_a_disk(world):
            return
        self._note(f"{host.name} loses its disk, and will lose the next one too")
        erase(host)

        def erase_again() -> None:
            disk = host.disk.volume.durable
            if disk.amnesiac_term == 0 and not world.calm:
                world.reach("a disk is lost twice in a row")
                erase(host)

        def wait_for_log() -> None:
            if host.disk.volume.durable.commit_index > 1:
                world.after(world.between(0, world.shape.election_ms[1] * MILLISECOND), erase_again)
            elif not world.calm:
                world.after(_POLL_US, wait_for_log)

        wait_for_log()

    def wipe_last_copy(self) -> None:
        """Let a bare majority commit entries. Then erase one of its disks, and partition the rest of it.

        The remaining nodes lack those entries, and are a majority only if the erased node votes.
        """
        world = self._world
        leader = next((host for host in world.hosts.values() if host.process and host.process.is_leader()), None)
        if leader is None or self._isolating or not can_lose_a_disk(world):
            return
        followers = [host for host in world.hosts.values() if host is not leader]
        world.rng.shuffle(followers)
        half = len(followers) // 2
        behind = followers[:half]
        erased = followers[half]
        rest = [leader, *followers[half + 1 :]]
        self._note(f"{[host.name for host in behind]} fall behind; then {erased.name} will lose its disk")
        self._isolating = True
        rejoin = self._isolate(behind)

        def strike() -> None:
            self._isolating = False
            rejoin()
            if not world.calm and can_lose_a_disk(world):
                world.reach("the last reachable copy is lost")
                world.after(world.between(SECOND, 2 * SECOND), self._isolate(rest))
                erase(erased)

        world.after(world.between(200 * MILLISECOND, SECOND), strike)
