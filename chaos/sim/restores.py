"""The profile ``effects``: real handlers and an operator, on a cluster that is lost and restored twice."""

from __future__ import annotations

from msgspec.structs import replace

from chaos.sim.actors.repairs import Repairer
from chaos.sim.actors.senders import TTL_MS, Sender
from chaos.sim.checkers.effects import EffectsChecker
from chaos.sim.checkers.groups import GroupChecker, Members
from chaos.sim.checkers.leases import Applied, HistoryChecker
from chaos.sim.nodes.api import ApiProcess
from chaos.sim.nodes.backups import Backup, Restores, save_backup
from chaos.sim.profiles import MILLISECOND, SECOND
from chaos.sim.world.disk import LogVolume
from chaos.sim.world.invariants import Checkers
from chaos.sim.world.raft_invariants import RaftInvariants
from chaos.sim.world.routes import Routes
from chaos.sim.world.world import Host, World
from sidecar.core.commands import Limits, SetLimits
from sidecar.core.kernel.results import Rejected
from sidecar.core.machine import Machine

# A restore takes longer than a TTL, so no agent still relies on the old cluster when the new one starts.
_OUTAGE_US = TTL_MS * MILLISECOND
_POLL_US = 200 * MILLISECOND
_REPAIR_US = 30 * SECOND


class RestoredWork:
    def __init__(self, world: World) -> None:
        self._world = world
        self._effects = EffectsChecker(world)
        self._groups = GroupChecker(world)
        self._members_at: dict[int, Members] = {}  # by log index
        self._history = HistoryChecker(world, self._on_apply)
        self._backup: Backup | None = None
        self._restores: Restores | None = None

    def _on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        self._effects.on_apply(host, index, batch, machine)
        for _, request, result, events in batch:
            self._groups.on_apply(host, None if isinstance(result, Rejected) else request.command, events)
        self._groups.compare(host, machine)
        self._members_at[index] = dict(self._groups.members)

    def boot(self, host: Host) -> ApiProcess:
        if self._restores is not None:
            self._restores.before_start(host)
        return ApiProcess(host, self._history)

    def start(self) -> None:
        world = self._world
        routes = Routes(world)
        self._operator = Repairer(routes, self._effects)
        self._senders = [Sender(routes, self._history, self._effects, each) for each in range(world.shape.programs)]
        self._operator.start()
        for sender in self._senders:
            sender.start()
        world.after(world.between(3 * SECOND // 2, 3 * SECOND), lambda: self._back_up(2))

    def _back_up(self, restores_left: int) -> None:
        """Save a backup, and lose the cluster a little later. Sometimes the previous backup is used again."""
        world = self._world
        backup = save_backup(world) if self._operator.has_jobs else None
        if world.calm:
            return
        if backup is None:
            world.after(_POLL_US, lambda: self._back_up(restores_left))
            return
        if self._backup is None or world.chance(800):
            self._backup = backup
        world.note("operator", f"has a backup of entry {self._backup.last_index}")
        # The backup is most misleading if the work that it shows as failed succeeds right afterwards.
        self._operator.is_thorough = True
        world.after(world.between(300 * MILLISECOND, 1_300 * MILLISECOND), lambda: self._restore(restores_left - 1))

    def _restore(self, restores_left: int) -> None:
        world = self._world
        old = self._world.checkers
        history = self._history
        if world.calm or self._backup is None:
            return
        world.note("world", "the whole cluster is lost")
        world.reach("first restore" if restores_left else "second restore")
        for host in world.hosts.values():
            host.crash("lost with its disk")
            host.down_until_us = world.now_us + _OUTAGE_US
            world.after(_OUTAGE_US, host.boot)
        # The new cluster has another log, so it needs new checkers.
        new = world.checkers = Checkers(world)
        new.violations = old.violations
        new.until = old.until
        new.acks = old.acks
        new.elections = old.elections
        world.raft = RaftInvariants(new, world.volumes)
        for name, host in world.hosts.items():
            host.disk.volume = world.volumes[name] = LogVolume(name, new)
        self._history = HistoryChecker(world, self._on_apply)
        self._history.continue_after(history)
        self._history.session_safe = history.session_safe
        self._restores = Restores(world, self._backup.content)
        self._effects.on_restore(self._backup.last_index)
        self._members_at = {at: each for at, each in self._members_at.items() if at <= self._backup.last_index}
        self._groups.on_restore(self._members_at[max(self._members_at)])
        self._members_at[self._backup.last_index] = dict(self._groups.members)
        self._operator.paused = True
        self._operator.is_thorough = True
        if restores_left and world.chance(500):
            self._operator.before_resume = lambda: world.after(0, lambda: self._back_up(restores_left))
        elif restores_left:
            world.after(_OUTAGE_US + world.between(SECOND // 2, 3 * SECOND // 2), lambda: self._back_up(restores_left))

    def _wait_for_repairs(self) -> None:
        world = self._world
        operator = self._operator
        end_us = world.now_us + _REPAIR_US
        first_round = operator.rounds
        while world.now_us < end_us and (operator.rounds == first_round or operator.unfinished):
            world.run_until(world.now_us + _POLL_US)

    def _enlarge_step_store(self) -> None:
        """Raise the limit, as the rejection of a step advises."""
        self._world.reach("step store enlarged")
        process = next(host.process for host in self._world.hosts.values() if isinstance(host.process, ApiProcess))
        limits = replace(process.machine.limits, step_bytes_max=Limits().step_bytes_max)
        process.submit(SetLimits(limits=limits), None, _REPAIR_US // MILLISECOND, lambda _: None)

    def finish(self) -> None:
        """Let the operator repair what is left, check the result, and send everybody away."""
        world = self._world
        operator = self._operator
        self._wait_for_repairs()
        if operator.unfinished and operator.have_all_lost_steps:
            # An occurrence that has filled the step store cannot store its draft, so each attempt is held again.
            self._enlarge_step_store()
            self._wait_for_repairs()
        if operator.unfinished:
            text = f"work is unfinished or held after {_REPAIR_US // SECOND} s of repairs: {operator.unfinished}"
            world.checkers.violation("stuck", "world", text)
        self._effects.check_end(operator.unfinished)
        operator.leaving = True
        for sender in self._senders:
            sender.leaving = True
