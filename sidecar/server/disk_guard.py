"""Fits the capacity for records to the smallest voter's disk, and holds back an upgrade whose state would not fit.

Rules
  * A node counts on its files and on the free space of their file system. sizing.py divides that.
  * The capacity follows a smaller disk at once. It grows only when every voter has reported, so an absent one keeps
    the space for its catch-up, under a new leader too.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.commands import Limits
from sidecar.core.coordination.record_space import limit_for_keys
from sidecar.core.kernel.levels import Feature
from sidecar.server.sizing import MB, record_capacity
from sidecar.services.runtime import Runtime

# The capacity stays below what the disk allows by up to two parts in this many, because free space keeps changing.
MARGIN_PART = 32
_OCCURRENCE_BYTES = 3_000  # for a bundle without its data, and for the rows that index it
_EFFECT_BYTES = 100  # for its key in the bundle
_GAP_BYTES_MAX = 4_096  # A row leaves a gap in its page, of up to one and a half times its size (``disk_size_of``).
_GUIDE = "docs/operate/runbook-sidecars.md#enlarge-a-volume"


class DiskGuard:
    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._machine = runtime.proposer.machine

    def fit(self, limits: Limits) -> Limits:
        """Return the limits with the capacity that the cluster should have now."""
        if self._machine.level < Feature.SEALED_ROWS:
            return limits
        capacities, unknown = self._list_capacities()
        current = self._machine.limits.record_disk_bytes_max
        allowed = min(capacities.values(), default=current)
        margin = allowed // MARGIN_PART
        is_kept = current <= allowed and (unknown or current >= allowed - 2 * margin)
        return replace(limits, record_disk_bytes_max=current if is_kept else allowed - margin)

    def describe_obstacle(self, level: int) -> str:
        """Return why the records and the history might not fit the disks at ``level``, or ""."""
        if not self._machine.level < Feature.SEALED_ROWS <= level:
            return ""
        needed = self._machine.usage["record_disk_bytes"].total + self._estimate_history()
        capacities, unknown = self._list_capacities()
        if unknown and needed > self._runtime.settings.disk_reserve_bytes:
            return f"{', '.join(unknown)} must first report the size of its disk"
        for node, allowed in capacities.items():
            if needed > (capacity := limit_for_keys(allowed - allowed // MARGIN_PART)):
                return (
                    f"the keys and the history need {-(-needed // MB):,} MB, and the disk of {node} has capacity for "
                    f"{capacity // MB:,} MB of them. Enlarge it: {_GUIDE}"
                )
        return ""

    def _estimate_history(self) -> int:
        """Return the bytes that the finished occurrences in memory will count once they are sealed."""
        usage = self._machine.usage
        used = self._machine.count_in_memory()
        rows = sum(usage["occurrences"].in_history.values())
        data = sum(usage["job_bytes"].in_history.values()) + used["step_bytes"] + used["effects"] * _EFFECT_BYTES
        return rows * _OCCURRENCE_BYTES + data + min(rows * _GAP_BYTES_MAX, 3 * data // 2)

    def warnings(self) -> list[str]:
        upgrade = self._runtime.levels.upgrade()
        obstacle = self.describe_obstacle(upgrade.level) if upgrade and not upgrade.behind else ""
        return [f"the upgrade cannot finish: {obstacle}"] if obstacle else []

    def _list_capacities(self) -> tuple[dict[str, int], list[str]]:
        """Return the capacity of each voter that has reported its disk, and the other voters."""
        runtime = self._runtime
        reports = {node: report.vitals for node, report in runtime.vitals.reports.items()}
        reports[runtime.settings.node_id] = runtime.vitals.sent
        voters = runtime.node.latest_roster().voters
        capacities = {
            node: record_capacity(each.disk_free_bytes + each.data_bytes - runtime.settings.disk_reserve_bytes)
            for node, each in sorted(reports.items())
            if node in voters and each.data_bytes
        }
        return capacities, [node for node in voters if node not in capacities]
