"""The upgrade of a stopped cluster: an old release crashes under load, and the current code opens its directories.

1. All hosts run the old release under the usual faults. Then one falls behind, another takes a snapshot, and all crash.
2. A majority starts the current code. Its first leaders are killed or partitioned while they raise the feature level.
   Each other host stays down, or starts the old release again by mistake.
3. The faults pause, and every host of that majority must serve a write.
4. The faults resume, and the other hosts are upgraded.

The agents, workers and checkers continue throughout, so every guarantee must hold across the upgrade.
"""

from __future__ import annotations

from functools import partial
from itertools import permutations

from chaos.sim.checkers.leases import HistoryChecker
from chaos.sim.faults import Faults
from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.nodes.versions import load_current, load_release
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World
from sidecar.core.kernel.levels import OLDEST_SERVED

_NEVER_US = 1 << 60


class StoppedUpgrade:
    def __init__(self, world: World) -> None:
        """Load the old release. Raise ``ReleaseError`` if its code is not available."""
        self._world = world
        self._release = load_release(world.shape.release)
        self._upgraded: list[Host] = []
        self._disruptions_left = world.between(0, 3)

    def boot(self, host: Host, checker: HistoryChecker) -> CoreProcess:
        if host not in self._upgraded:
            return CoreProcess(host, checker, self._release)
        process = CoreProcess(host, checker, load_current())
        process.proposer.on_role_change.append(partial(self._on_role_changed, host, process))
        return process

    def run(self, faults: Faults) -> None:
        world = self._world
        hosts = world.rng.sample(list(world.hosts.values()), len(world.hosts))
        majority = len(hosts) // 2 + 1
        world.reach(f"data of {world.shape.release}")
        self._wait(5 * SECOND, 12 * SECOND)
        self._crash_all()

        for host in hosts[:majority]:
            self._upgrade(host)
        for host in hosts[majority:]:
            if world.chance(500):
                self._start_soon(host)
        self._wait(3 * SECOND, 6 * SECOND)

        faults.suspended = True
        self._check_service()
        faults.suspended = False

        for host in hosts[majority:]:
            self._wait(0, 2 * SECOND)
            self._upgrade(host)

    def _wait(self, low_us: int, high_us: int) -> None:
        self._world.run_until(self._world.now_us + self._world.between(low_us, high_us))

    def _isolate(self, host: Host, duration_us: int) -> None:
        directions = [pair for pair in permutations(self._world.hosts, 2) if host.name in pair]
        self._world.note("upgrade", f"partition {host.name} from all for {duration_us // MILLISECOND} ms")
        self._world.after(duration_us, self._world.network.partition(directions))

    def _crash_all(self) -> None:
        world = self._world
        hosts = list(world.hosts.values())
        duration_us = world.between(10 * MILLISECOND, SECOND)
        self._isolate(world.rng.choice(hosts), duration_us)
        saving = world.rng.choice(hosts)
        if saving.running and saving.process is not None:
            saving.enter(saving.process.snapshot)
        world.run_until(world.now_us + duration_us)
        for host in hosts:
            host.down_until_us = _NEVER_US
            host.crash("the whole cluster stops", power=world.chance(500))
        images = [host.disk.volume.durable for host in hosts]
        if len({tuple(image.entries[-1:]) for image in images}) > 1:
            world.reach("the old logs differ")
        if len({image.snapshot and image.snapshot.index for image in images}) > 1:
            world.reach("the old snapshots differ")

    def _upgrade(self, host: Host) -> None:
        self._world.note(host.name, f"is upgraded from {self._world.shape.release}")
        self._upgraded.append(host)
        host.crash("stopped to be upgraded")
        self._start_soon(host)

    def _start_soon(self, host: Host) -> None:
        host.down_until_us = 0
        self._world.after(self._world.between(0, SECOND), host.boot)

    def _on_role_changed(self, host: Host, process: CoreProcess) -> None:
        """Disrupt a new leader before, during or just after the replication of its first entries."""
        world = self._world

        def disrupt() -> None:
            if process.machine.level < OLDEST_SERVED:
                world.reach("a leader fails during the raise")
            if world.chance(500):
                host.crash("during the raise", power=world.chance(500))
            else:
                self._isolate(host, world.between(*world.shape.fault_us))

        if process.is_leader() and self._disruptions_left:
            self._disruptions_left -= 1
            host.after(world.between(0, 4 * world.shape.latency_us[1]), disrupt)

    def _check_service(self) -> None:
        world = self._world
        end_us = world.now_us + world.shape.convergence_us
        waiting = {host.name for host in self._upgraded}

        def on_response(name: str, response: str) -> None:
            if response == "acked":
                waiting.discard(name)

        while waiting and world.now_us < end_us:
            for host in self._upgraded:
                if host.name in waiting and host.running and host.process is not None:
                    world.commands += 1
                    host.enter(partial(host.process.propose, world.commands, partial(on_response, host.name)))
            world.run_until(world.now_us + SECOND)
        if waiting:
            text = f"{world.shape.convergence_us // SECOND} s without a new fault, {sorted(waiting)} serve no write"
            world.checkers.violation("not-served", "world", text)
