"""Fits the cluster's limits to the member with the least memory, which could not start with a larger state.

Rules
  * Each store gets a fixed *share* of that memory (sizing.py), or its setting if that is lower. All may be full.
  * The cluster follows less memory at once. It follows more only when every voter has reported, so an absent one
    keeps its limits, under a new leader too.
  * A state is *oversized* until its finished work is sealed, and while a store with a higher limit needs more than its
    share, as after an upgrade or a restore. It keeps the configured limits until it needs TIGHT of the memory. The
    stores then get a quarter more in all, and keep those limits until the state shrinks. None gets less than it uses.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from msgspec.structs import replace

from sidecar.core.commands import Limits
from sidecar.core.jobs.runs.call_log import STEP_BYTES_PART
from sidecar.core.kernel.levels import Feature
from sidecar.duties.vitals import memory_bytes
from sidecar.server.sizing import MB, WEIGHTS, Footprint, list_limits
from sidecar.services.runtime import Runtime
from sidecar.text.warnings import NEARLY_FULL

WARNED = 3 / 5
TIGHT = 3 / 4
# New limits leave a margin, so that a slight change of the state needs no others.
TARGET = 15 / 16
# A store that fills no more than this of its share can move to it without a warning.
ROOMY = 2 / 3


class MemoryGuard:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._machine = runtime.proposer.machine
        _, self._memory_at_start = memory_bytes()
        # The log index and the size of each state that was larger than all later ones.
        self._peaks: deque[tuple[int, float]] = deque()
        self._largest_bytes = 0.0  # since this guard last asked for a snapshot

    def fit(self, configured: Limits) -> Limits:
        """Return the limits that the cluster should have now."""
        memory, _ = self._find_smallest()
        if not memory:
            return configured
        used = self._machine.count_in_memory()
        ceilings = list_limits(configured)
        current = list_limits(self._machine.limits)
        footprint = self._get_footprint()
        is_sealing = self._machine.level >= Feature.SEALED_ROWS
        fitted = shares = footprint.divide(footprint.usable(memory), WEIGHTS, ceilings)
        if not is_sealing:  # Older releases cannot lower these two.
            unbounded = {kind: used[kind] for kind in ("elections", "checkpoint_bytes")}
            ceilings |= unbounded
            current |= unbounded
        if not is_sealing or _is_oversized(used, current, shares):
            fitted = self._fit_oversized(footprint.usable(memory), used, current, ceilings, shares)
        lowered = {f"{kind}_max": most for kind, most in fitted.items() if most < ceilings[kind]}
        if is_sealing:
            return replace(configured, memory_bytes_max=memory, **lowered)
        return replace(configured, **{name.removeprefix("live_"): most for name, most in lowered.items()})

    def _fit_oversized(
        self,
        usable: int,
        used: dict[str, int],
        current: dict[str, int],
        ceilings: dict[str, int],
        shares: dict[str, int],
    ) -> dict[str, int]:
        footprint = self._get_footprint(used)
        size = footprint.size_of(used)
        if size < TIGHT * usable:
            return ceilings
        budget = size / TIGHT  # Even a state that is too large must be able to work while it shrinks.
        if footprint.size_of(current) <= budget:
            return current
        # The largest stores get the most, because new keys must leave an eighth of their limit free.
        weights = {kind: used[kind] + share / 3 for kind, share in shares.items()}
        free = {kind: max(0, ceilings[kind] - used[kind]) for kind in shares}
        growths = footprint.divide(TARGET * budget - size, weights, free)
        return {kind: used[kind] + growth for kind, growth in growths.items()}

    def warnings(self) -> list[str]:
        memory, node = self._find_smallest()
        if not memory or not self._is_short(memory):
            return []
        return [
            f"the state nears the limits that fit the {memory // MB:,} MB of memory of {node}. Give the nodes more "
            "memory: docs/operate/runbook-sidecars.md#memory-and-disk"
        ]

    def _is_short(self, memory: int) -> bool:
        configured = list_limits(self._runtime.settings.limits)
        lowered = [kind for kind, most in list_limits(self._machine.limits).items() if most < configured[kind]]
        for each in self._machine.fullness(self._runtime.clock.wall_ms()) if lowered else ():
            if each.kind in lowered and not each.is_quota and each.used > NEARLY_FULL * each.limit:
                return True
        return self._measure() > WARNED * self._get_footprint().usable(memory)

    def track_need(self) -> int:
        """Return the memory with which this node can restart, or 0. A restart replays each state since the snapshot.

        So take a snapshot whenever the need has halved, as it does while the finished work of an upgrade is sealed.
        """
        status = self._runtime.node.status()
        size = self._measure()
        while self._peaks and self._peaks[-1][1] <= size:
            self._peaks.pop()
        while self._peaks and self._peaks[0][0] < status.snapshot_index:
            self._peaks.popleft()
        self._peaks.append((status.applied_index, size))
        fixed = self._get_footprint().fixed
        if 2 * (fixed + size) < fixed + self._largest_bytes:
            self._runtime.node.take_snapshot(lambda *_: None)
            self._largest_bytes = size
        self._largest_bytes = max(size, self._largest_bytes)
        need = fixed + int(self._peaks[0][1] / WARNED)
        memory, _ = self._find_smallest()
        return 0 if need < memory and self._is_short(memory) else need  # No less is safe while a store is nearly full.

    def _measure(self) -> float:
        used = self._machine.count_in_memory()
        return self._get_footprint(used).size_of(used)

    def _get_footprint(self, used: Mapping[str, int] | None = None) -> Footprint:
        has_peers = len(self._runtime.node.latest_roster().addresses) > 1
        effects_part = used["effects"] / max(1, used["live_records"]) if used else 1
        return Footprint(self._runtime.settings.limits_events_max, has_peers=has_peers, effects_part=effects_part)

    def _find_smallest(self) -> tuple[int, str]:
        """Return the least memory of a member, and that member. 0 means unknown."""
        vitals = self._runtime.vitals
        roster = self._runtime.node.latest_roster()
        sizes = {node: each.vitals.memory_max_bytes for node, each in vitals.reports.items()}
        sizes[self._runtime.settings.node_id] = vitals.sent.memory_max_bytes or self._memory_at_start
        known = [(sizes[node], False, node) for node in roster.addresses if sizes.get(node)]
        if absent := [node for node in roster.voters if not sizes.get(node)]:
            known.append((self._machine.limits.memory_bytes_max, True, " or ".join(absent)))
        memory, _, node = min(known, default=(0, False, ""))
        return memory, node


def _is_oversized(used: Mapping[str, int], current: Mapping[str, int], shares: Mapping[str, int]) -> bool:
    # Cached results give way. Calls would too, before they are sealed.
    kept = {**used, "requests": 0, "step_bytes": max(used["step_bytes"], STEP_BYTES_PART * used["call_bytes"])}
    return any(current[kind] > share and kept[kind] > ROOMY * share for kind, share in shares.items())
