"""Chooses the version that each host runs in a cluster that mixes an old release with the current code.

The cluster is bootstrapped on the old release. Whenever a host restarts, it may be upgraded or rolled back. Many runs
eventually finish the upgrade: the hosts get the current code one by one, and after a delay the leader raises the
feature level. From then on, a host that accidentally starts the old release must stop without harming the cluster.
A release that has the feature level of the current code must never stop.
"""

from __future__ import annotations

from functools import partial

from msgspec.structs import replace

from chaos.sim.nodes.sidecar import CoreProcess
from chaos.sim.nodes.versions import Version, load_current, load_release
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.world import Host, World
from sidecar.core.commands import SetLimits
from sidecar.core.kernel.commands import LIVE_RECORDS_MAX
from sidecar.core.kernel.levels import LEVEL

_POLL_US = (200 * MILLISECOND, 2 * SECOND)
_TIMEOUT_MS = 2_000


class Upgrades:
    def __init__(self, world: World) -> None:
        """Schedule the upgrade events. Raise ``ReleaseError`` if the code of the release is not available."""
        self._world = world
        self._release = world.shape.release
        self._raises_level = load_release(self._release).level < LEVEL
        self._old: dict[str, bool] = {}  # host name -> True if the host runs the old release
        self._finishing = False
        self._all_since_us: int | None = None  # time since which all hosts have run the current code
        world.after(2 * SECOND, self._restart_random_host)
        if self._raises_level:
            world.after(2 * SECOND, self._send_new_command)
        if world.shape.key_users:  # The run is about the migration, which needs keys first and time afterwards.
            world.after(world.between(3 * SECOND, 5 * SECOND), self._finish)
        elif world.chance(600):
            world.after(world.between(4 * SECOND, world.shape.duration_us), self._finish)

    def version_of(self, host: Host) -> Version:
        """Choose the version for a process that is starting on ``host``."""
        world = self._world
        late = self._level_may_have_risen()
        likely = 300 if late else 0 if self._finishing else 500
        old = host.name not in self._old or (not world.calm and world.chance(likely))
        if self._old.get(host.name, old) != old:
            world.reach("put back to the release" if old else "upgraded")
        self._old[host.name] = old
        if not any(self._old.values()):
            self._all_since_us = self._all_since_us or world.now_us
        elif not late:
            self._all_since_us = None
        world.checkers.outdated[host.name] = old and late
        world.note(host.name, f"runs {self._release if old else 'today’s version'}")
        return load_release(self._release) if old else load_current()

    def _level_may_have_risen(self) -> bool:
        """Return True if all hosts have run the current code for long enough that the feature level may have risen.

        The threshold is half of ``upgrade_after_ms``, which leaves ample margin for clock drift.
        """
        since_us = self._all_since_us
        enough_us = self._world.shape.upgrade_after_ms * MILLISECOND // 2
        return self._raises_level and since_us is not None and self._world.now_us - since_us > enough_us

    def _restart_random_host(self) -> None:
        """Restart a random host so that it can change its version. The other faults cause too few restarts."""
        if not self._world.calm and not self._level_may_have_risen():
            self._any_host().crash("stopped to get another version")
            self._world.after(self._world.between(1 * SECOND, 5 * SECOND), self._restart_random_host)

    def _finish(self) -> None:
        """Upgrade the remaining hosts to the current code, one at a time."""
        self._finishing = True
        behind = [host for host in self._world.hosts.values() if self._old[host.name] and host.running]
        if behind:
            behind[0].crash("stopped to be upgraded")
        if not self._world.calm:
            self._world.after(self._world.between(*_POLL_US), self._finish)

    def _send_new_command(self) -> None:
        """Send a command of the new feature level to an upgraded node, without waiting for the upgrade to finish."""
        host = self._any_host()
        process = host.process
        is_upgraded = host.running and not self._old[host.name]
        if is_upgraded and isinstance(process, CoreProcess) and process.machine.level < LEVEL:
            self._world.reach("a command of the new level comes too early")
            # An old node would ignore the new field, and so store other limits.
            command = SetLimits(limits=replace(process.machine.limits, live_records_max=LIVE_RECORDS_MAX))
            host.enter(partial(process.submit, command, None, _TIMEOUT_MS, lambda _: None))
        if not self._world.calm:
            self._world.after(self._world.between(*_POLL_US), self._send_new_command)

    def _any_host(self) -> Host:
        return list(self._world.hosts.values())[self._world.between(1, len(self._world.hosts)) - 1]


class MemberUpgrades:
    """Chooses the versions in a cluster whose members change while it is upgraded.

    The level can rise while a host that is no member still runs the old release. That host must stop if it is added.
    One host keeps the old release until the faults end, so that it is often the only member that is behind.
    """

    def __init__(self, world: World) -> None:
        """Schedule the upgrade events. Raise ``ReleaseError`` if the code of the release is not available."""
        self._world = world
        self._release = load_release(world.shape.release)
        self._old: dict[str, bool] = {}  # host name -> True if the host runs the old release
        self._last = f"n{world.between(1, world.shape.nodes)}"
        self._risen = False
        world.raft.on_level = self._on_level_proposed
        world.after(2 * SECOND, self._upgrade_one)

    def version_of(self, host: Host) -> Version:
        """Choose the version for a process that is starting on ``host``."""
        world = self._world
        old = not world.calm and (host.name not in self._old or host.name == self._last or world.chance(150))
        self._old[host.name] = old
        world.checkers.outdated[host.name] = old and self._risen
        world.note(host.name, f"runs {world.shape.release if old else 'the current code'}")
        return self._release if old else load_current()

    def _on_level_proposed(self, level: int) -> None:
        if level == LEVEL:
            self._risen = True
            self._world.checkers.outdated.update(self._old)
            if any(self._old.values()):
                self._world.reach("the level rises while a host runs the old release")

    def _upgrade_one(self) -> None:
        world = self._world
        behind = [name for name, old in self._old.items() if old]
        if not world.calm:
            behind = [name for name in behind if name != self._last]
        if behind:
            world.hosts[world.rng.choice(behind)].crash("stopped to be upgraded")
        if behind or not world.calm:
            world.after(world.between(100 * MILLISECOND, SECOND), self._upgrade_one)
