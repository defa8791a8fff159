"""Notes the situations of sealed rows that a node reaches, so that a test can require them."""

from __future__ import annotations

from chaos.sim.world.world import World
from sidecar.consensus.node import Node
from sidecar.consensus.sealed import keeper
from sidecar.core.kernel.levels import Feature
from sidecar.core.machine import Machine


class SealedProbes:
    def __init__(self, world: World, node: Node, machine: Machine) -> None:
        self._world = world
        self._node = node
        self._machine = machine
        self._situations: dict[str, bool] = {}
        self._copy: tuple[object, int, str] = (None, 0, "")  # with its snapshot's index and sender
        self._database = node.keeper.database
        self._state = machine.sealed
        self._was_damaged = False

    def after_step(self) -> None:
        node = self._node
        raft = node._raft
        sealed = self._machine.sealed
        is_full = sealed.backlog_bytes > keeper.UNWRITTEN_BYTES_MAX  # type: ignore[attr-defined]
        is_blocked = node.keeper.is_blocked and not raft.damage
        snapshot = raft.store.snapshot
        situations = {
            "apply waits for a read": is_blocked and not is_full,
            "apply waits for the writer": is_blocked and is_full,
            "purge waits for a loan": bool(node.keeper._purge_due and not node.keeper._find_purgeable()),
            "scrub passed": node.keeper.scrub.passes > 0,
            "damage found": bool(raft.damage),
            "damaged leader": bool(raft.damage) and raft.leads(),
            "migration": self._machine.level >= Feature.SEALED_ROWS and bool(self._machine._records._unsealed),
            "log kept for an absent member": bool(snapshot and snapshot.database)
            and raft.first_index() < raft.applied_index() - 2 * node.settings.compact_entries,
        }
        for name, holds in situations.items():
            if holds and not self._situations.get(name):
                self._world.reach(name)
        self._situations = situations
        self._follow_copy()

        if sealed is not self._state and node.keeper.database not in (None, self._database):
            self._world.reach("damage healed" if self._was_damaged else "copy installed")
        self._state = sealed
        self._database = node.keeper.database
        self._was_damaged = bool(raft.damage)

    def _follow_copy(self) -> None:
        copy = self._node._copies._copy
        incoming = self._node._raft.incoming
        if copy is None or incoming is None or not copy.serial:
            return
        before, index, sender = self._copy
        if copy is before and sender != incoming.sender:
            self._world.reach("copy continues from another leader")
        elif copy is before and index != incoming.meta.index:
            self._world.reach("copy continues for a newer snapshot")
        self._copy = (copy, incoming.meta.index, incoming.sender)
