"""An operator that constantly requests membership changes through random nodes, without waiting for responses.

Some hosts bootstrap the cluster. The others start with an empty disk and know only the first host. A removed host keeps
running, with or without its data. After the faults end, every host must become a voter.
"""

from __future__ import annotations

from chaos.sim.lost_disks import erase
from chaos.sim.nodes.process import NodeProcess
from chaos.sim.profiles import MILLISECOND
from chaos.sim.world.world import Host, World
from sidecar.consensus.messages import Action, Change, ChangeOutcome, Roster

_GAP_US = (5 * MILLISECOND, 250 * MILLISECOND)
_WIPE_PER_THOUSAND = 20
# The operator erases a member's disk only if the cluster has at least this many voters. With three voters, a removal in
# progress could leave two, and a cluster of two cannot survive the loss of a disk.
_VOTERS_TO_LOSE_A_DISK = 4


class MemberOperator:
    def __init__(self, world: World) -> None:
        self._world = world

    def start(self) -> None:
        self._world.after(self._world.between(*_GAP_US), self._act)

    def is_done(self) -> bool:
        processes = [host.process for host in self._world.hosts.values()]
        return all(isinstance(process, NodeProcess) and process.votes() for process in processes)

    def _only_grows(self) -> bool:
        return self._world.calm or self._world.shape.recovery == "bootstrap"

    def _pick_host(self) -> Host:
        hosts = list(self._world.hosts.values())
        return hosts[self._world.between(0, len(hosts) - 1)]

    def _act(self) -> None:
        world = self._world
        via_host = self._pick_host()
        subject = self._pick_host()
        self.start()
        process = via_host.process
        if not via_host.running or not isinstance(process, NodeProcess):
            return
        roster = process.rosters.last
        if not self._only_grows() and world.chance(_WIPE_PER_THOUSAND):
            self._wipe(subject, process.committed_roster())
        elif (change := self._choose_change(roster, subject.name)) is not None:

            def on_decided(verdict: ChangeOutcome, reason: str) -> None:
                what = f"{change.action.name.lower()}: {verdict.name.lower()}"
                world.note(via_host.name, f"{change.node}, {what} {reason}")
                world.reach(f"member, {what}")

            via_host.enter(lambda: process.change_members(change, on_decided))

    def _choose_change(self, roster: Roster, node: str) -> Change | None:
        world = self._world
        if self._only_grows():
            node = next((name for name in world.hosts if name not in roster.voters), node)
        if node not in roster.addresses:
            return Change(roster.index, Action.ADD, node, node)
        if node not in roster.voters and (self._only_grows() or world.chance(900)):
            return Change(roster.index, Action.PROMOTE, node)
        if self._only_grows():
            return None
        if world.chance(500):
            return Change(roster.index, Action.MOVE, node, f"{node}:{roster.index}")
        return Change(roster.index, Action.REMOVE, node)

    def _wipe(self, host: Host, committed: Roster) -> None:
        """Erase the host's disk, but only if the cluster can survive the loss."""
        world = self._world
        if not committed.index or any(roster.index > committed.index for roster in world.checkers.rosters):
            return
        disks = (world.hosts[voter].disk.volume.durable for voter in committed.voters)
        healthy = all(disk.entries and disk.amnesiac_term != 0 for disk in disks)
        if host.name not in committed.addresses or (healthy and len(committed.voters) >= _VOTERS_TO_LOSE_A_DISK):
            world.reach("a disk is lost while members change")
            erase(host)
