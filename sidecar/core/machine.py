"""The state machine of a sidecar: the coordinator, with jobs and extensions attached to it.

coordinator/coordinator.py has the rules and the steps of an apply. Jobs add two rules:
  * In the last step, occurrences that may start are assigned to workers. Afterwards, each such occurrence that still
    waits either has no matching worker with a free slot, or is held back by the start rate or a shared limit.
  * A session that ends also loses its registration as a worker, and its runs.
"""

from __future__ import annotations

from sidecar.core.coordinator.coordinator import Coordinator
from sidecar.core.kernel.context import Context
from sidecar.core.reads import Reads
from sidecar.core.wiring import PARTS, Wiring


class Machine(Coordinator, Reads):
    def wire(self, context: Context) -> Wiring:
        return Wiring(context, PARTS)
