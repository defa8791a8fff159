"""The checker for restarts. It applies the cluster's log to a machine that never stops, and to its twin (twin.py).

Neither has a database. They keep all sealed rows in memory, and must still agree with the nodes.
"""

from __future__ import annotations

import random
from collections.abc import Sequence

from chaos.sim.checkers.twin import Divergence, Twins, restored
from chaos.sim.world.database_files import DatabaseFile
from chaos.sim.world.world import World
from sidecar.core.commands import Command, Request, Stamp
from sidecar.core.kernel.events import Event
from sidecar.core.kernel.results import Result
from sidecar.core.kernel.sealed import Change
from sidecar.core.machine import Machine
from sidecar.sealed_rows import Moment, Row, checksum_of

# The requests that a twin follows before the next one replaces it. A restart costs as much as a hundred applies.
_LIFETIME = (1, 160)
_DIGEST_EVERY = 100  # log entries


class RestartChecker:
    def __init__(self, world: World, start: Machine, file: DatabaseFile | None = None) -> None:
        """Start from the state that the cluster has before its first request."""
        self._world = world
        self._rng = random.Random(f"{world.seed}, twins")
        self.machine = restored(start)
        if file is not None:
            _take_back_rows(self.machine, file)
        self._twins = Twins(self.machine, twins_max=1)
        self._requests_left = self._rng.randint(*_LIFETIME)

    def compare(self, host: str, index: int, machine: Machine) -> None:
        """Compare the digest with that of a node that has moved rows to its database."""
        if machine.sealed.written and index % _DIGEST_EVERY == 0 and machine.digest() != self.machine.digest():
            self._world.checkers.violation("restart", host, f"its state after entry {index} depends on its database")

    def on_apply(
        self, host: str, stamp: Stamp, request: Request[Command], answer: Result, events: Sequence[Event]
    ) -> None:
        result, expected = self.machine.apply(stamp, request)
        if list(events) != list(expected):
            text = f"{request.command} causes {events}, and without any restart {expected}"
            self._world.checkers.violation("restart", host, text)
        if request.command.NAMES_RECORD and self.machine.sealed.serial and answer != result:
            text = f"{request.command} is answered {answer}, and with all rows in memory {result}"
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


def _take_back_rows(machine: Machine, file: DatabaseFile) -> None:
    """Make all rows unwritten again. A removal that has ended stands for each serial that no longer has a row."""
    sealed = machine.sealed
    changes = [Change(Row(serial, b"", 0, b"", removes=serial), b"", 0) for serial in range(1, sealed.written + 1)]
    for row in file.list_visible(Moment(sealed.written, machine.stamp.cluster_ms)):
        if not row.removes:
            changes[row.serial - 1] = Change(row, row.key, checksum_of(row))
    type(sealed).__init__(sealed, sealed.serial, [*changes, *sealed.unwritten])  # Other parts refer to this object.
