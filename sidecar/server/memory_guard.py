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
from sidecar.core.kernel.defaults import as_of_level
from sidecar.core.kernel.levels import Feature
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
        """Return the limits that the cluster should have now. Sealed records need no memory."""
        if self._machine.level < Feature.SEALED_ROWS:
            return self._fit(configured, self._machine.limits)
        fitted = self._fit(_as_in_memory(configured), _as_in_memory(self._machine.limits))
        live = {"live_records_max": fitted.records_max, "live_record_bytes_max": fitted.record_bytes_max}
        return replace(fitted, records_max=configured.records_max, record_bytes_max=configured.record_bytes_max, **live)

    def _fit(self, configured: Limits, current: Limits) -> Limits:
        memory, _ = self._find_smallest()
        if not memory:
            return configured
        usage = dict(self._machine.usage)
        usage |= {"records": usage["live_records"], "record_bytes": usage["live_record_bytes"]}
        used = replace(configured, **{name: usage[name.removesuffix("_max")].total for name in COUNTED})
        needed = self._need(used)
        if needed < TIGHT * memory or self._need(configured) <= memory:
            return configured

        budget = max(memory, GROWTH_MIN * needed)
        ceilings = {name: getattr(current, name) for name in LOWERED}
        if self._need(replace(used, **ceilings)) > budget:
            free = {name: max(1, getattr(configured, name) - getattr(used, name)) for name in LOWERED}
            full = replace(used, **{name: getattr(used, name) + free[name] for name in LOWERED})
            share = (TARGET * budget - needed) / (self._need(full) - needed)
            ceilings = {name: getattr(used, name) + ceil(share * free[name]) for name in LOWERED}
        return replace(configured, **{name: min(most, getattr(configured, name)) for name, most in ceilings.items()})

    def warnings(self) -> list[str]:
        settings = self._runtime.settings
        configured = as_of_level(self._machine.level, settings.limits, settings.explicit_limits)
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


def _as_in_memory(limits: Limits) -> Limits:
    records_max = min(limits.records_max, limits.live_records_max)
    record_bytes_max = min(limits.record_bytes_max, limits.live_record_bytes_max)
    return replace(limits, records_max=records_max, record_bytes_max=record_bytes_max)
