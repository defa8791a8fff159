"""Lowers the cluster's limits before the state outgrows the member with the least memory, which could then not start.

Rules
  * The configured limits apply until the state needs TIGHT of that memory, so a small machine holds any mix that fits.
  * The stores then divide the rest. None gets less than it uses, and each does what it always does at its limit:
    history gives way, new work is rejected, and no key is forgotten.
  * Lowered limits stay while they fit, under a new leader too. More memory or a smaller state restores them.
"""

from __future__ import annotations

from math import ceil

from msgspec.structs import replace

from sidecar.core.commands import Limits
from sidecar.duties.vitals import memory_bytes
from sidecar.server.sizing import MB, memory_needed
from sidecar.services.runtime import Runtime

LOWERED = ("records_max", "record_bytes_max", "occurrences_max", "job_bytes_max", "step_bytes_max", "leases_max")
COUNTED = (*LOWERED, "jobs_max", "sessions_max")
TIGHT = 3 / 4
# New limits leave a margin, so that a slight change of the state needs no others.
TARGET = 15 / 16
# A state that is already too large gets this much, or work that was accepted could not finish.
GROWTH_MIN = 9 / 8


class MemoryGuard:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._machine = runtime.proposer.machine
        _, self._memory_at_start = memory_bytes()

    def fit(self, configured: Limits) -> Limits:
        """Return the limits that the cluster should have now."""
        memory, _ = self._find_smallest()
        if not memory:
            return configured
        usage = self._machine.usage
        used = replace(configured, **{name: usage[name.removesuffix("_max")].total for name in COUNTED})
        needed = self._need(used)
        if needed < TIGHT * memory or self._need(configured) <= memory:
            return configured

        budget = max(memory, GROWTH_MIN * needed)
        ceilings = {name: getattr(self._machine.limits, name) for name in LOWERED}
        if self._need(replace(used, **ceilings)) > budget:
            free = {name: max(1, getattr(configured, name) - getattr(used, name)) for name in LOWERED}
            full = replace(used, **{name: getattr(used, name) + free[name] for name in LOWERED})
            share = (TARGET * budget - needed) / (self._need(full) - needed)
            ceilings = {name: getattr(used, name) + ceil(share * free[name]) for name in LOWERED}
        return replace(configured, **{name: min(most, getattr(configured, name)) for name, most in ceilings.items()})

    def warnings(self) -> list[str]:
        configured = self._runtime.settings.limits
        if self.fit(configured) == configured:
            return []
        memory, node = self._find_smallest()
        return [
            f"the state nearly fills the {memory // MB:,} MB of memory of {node}, so the limits are lower than their "
            "settings. Give the nodes more memory: docs/operate/runbook-sidecars.md#memory-and-disk"
        ]

    def _find_smallest(self) -> tuple[int, str]:
        """Return the least memory that a member has reported, and that member. 0 means unknown."""
        vitals = self._runtime.vitals
        members = self._runtime.node.latest_roster().addresses
        sizes = [(each.vitals.memory_max_bytes, node) for node, each in vitals.reports.items() if node in members]
        sizes.append((vitals.sent.memory_max_bytes or self._memory_at_start, self._runtime.settings.node_id))
        return min((each for each in sizes if each[0]), default=(0, ""))

    def _need(self, limits: Limits) -> int:
        has_peers = len(self._runtime.node.latest_roster().addresses) > 1
        return memory_needed(limits, self._machine.count_effects(), has_peers=has_peers)
