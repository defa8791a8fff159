"""The state machine of a sidecar: the coordinator, with jobs and extensions attached to it.

coordinator/coordinator.py has the rules and the steps of an apply. Jobs add two rules:
  * In the last step, occurrences that may start are assigned to workers. Afterwards, each such occurrence that still
    waits either has no matching worker with a free slot, or is held back by the start rate or a shared limit.
  * A session that ends also loses its registration as a worker, and its runs.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from sidecar.core import recalls
from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.context import Context
from sidecar.core.reads import Reads
from sidecar.core.wiring import PARTS, Wiring
from sidecar.sealed_rows import Row


class Machine(Coordinator, Reads):
    def wire(self, context: Context) -> Wiring:
        return Wiring(context, PARTS)

    def want_rows(self, commands: Iterable[Any]) -> bool:
        commands = list(commands)
        missing = []

        def get(key: bytes) -> Row | None:
            if self.sealed.is_known(key):
                return self.sealed.get(key, self._context.now_ms)
            missing.append(key)
            return None

        for command in commands:
            if type(command) in recalls.READING:
                recalls.read_groups(self._context, command, get)
        return super().want_rows(commands) & self.sealed.want(missing, self._context.now_ms)
