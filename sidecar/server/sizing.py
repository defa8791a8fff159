"""Estimates the memory and disk that a node needs for a state.

The factors are measured at a node's peak (``python -m bench capacity``): during a snapshot or a restart, or while a
follower builds the leader's state beside its own.
"""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

from sidecar.consensus.compaction import LOG_FRACTION, extra_log_bytes
from sidecar.consensus.files import disk_space
from sidecar.core.commands import Limits
from sidecar.core.coordination import election_checkpoints, elections
from sidecar.core.jobs import trimmed
from sidecar.core.jobs.runs.call_log import STEP_BYTES_PART
from sidecar.core.kernel.sealed import FETCHED_BYTES_MAX
from sidecar.sealed_rows import UNWRITTEN_BYTES_MAX, UNWRITTEN_SHED_PART

MB = 1_000_000
EMPTY_BYTES = 80 * MB
# User data is held three times while a follower catches up: in its old state, the snapshot, and its new state.
MEMORY_FACTOR = 3
FETCHED_FACTOR = 4  # Reads in flight add to FETCHED_BYTES_MAX, and large rows leave gaps in the heap.
# Memory per row in one state, including the row's share of a snapshot.
ROW_BYTES = {
    "jobs": 4_000,
    "occurrences": 2_800,
    "live_records": 800,  # A record's overhead also counts as user data.
    "leases": 1_000,
    "waiters": 1_800,  # with the cached result of its request
    "elections": 8_000,  # with all its terms and a small checkpoint
    "sessions": 1_200,
    "requests": 700,
}
# Memory per row of the tables that have no share of it. Their limits are constants, or follow that of jobs.
OTHER_ROW_BYTES = {"audit_rows": 700, "budgets": 2_000, "notifications": 2_000, "sealed_histories": 700}
EFFECT_BYTES = 1_100  # for a record's link to its occurrence
EVENT_BYTES = 900  # for a recent event and an older one
# The proportions in which the stores share the memory. These are about their limits on three voters with 512 MB.
WEIGHTS = {
    "jobs": 13_000,
    "job_bytes": 12_500_000,
    "occurrences": 10_500,
    "step_bytes": 9 * MB,
    "live_records": 8_000,
    "live_record_bytes": 6 * MB,
    "leases": 2_000,
    "waiters": 3_000,
    "elections": 1_300,
    "checkpoint_bytes": 1_500_000,
    "sessions": 2_000,
    "requests": 10_000,
}
# The log and the snapshots get a third of a disk, up to what they need with full default limits.
LOG_AND_SNAPSHOTS_BYTES_MAX = 5_200 * MB


class Footprint:
    """A node's peak memory: a fixed part, and a cost for each unit of each store."""

    def __init__(self, events_max: int, *, has_peers: bool, effects_part: float = 1) -> None:
        states = 2 if has_peers else 1
        # Only a stalled disk fills the unwritten rows. They then take the place of the second state, if there is one.
        unwritten = UNWRITTEN_BYTES_MAX // (UNWRITTEN_SHED_PART if has_peers else 1)
        caches = FETCHED_FACTOR * FETCHED_BYTES_MAX + trimmed.BYTES_MAX
        self.fixed = EMPTY_BYTES + caches + unwritten + states * events_max * EVENT_BYTES
        self._costs = dict.fromkeys(WEIGHTS, float(MEMORY_FACTOR))
        self._costs |= {kind: states * size for kind, size in (ROW_BYTES | OTHER_ROW_BYTES).items()}
        self._costs["live_records"] += states * effects_part * EFFECT_BYTES
        self._costs["step_bytes"] += MEMORY_FACTOR / STEP_BYTES_PART  # for the call log

    def usable(self, memory: int) -> int:
        """Return the memory for the stores. A node too small for its caches still serves, as they are rarely full."""
        return max(memory - self.fixed, memory // 4)

    def size_of(self, amounts: Mapping[str, int]) -> float:
        return sum(cost * amounts.get(kind, 0) for kind, cost in self._costs.items())

    def divide(self, size: float, weights: Mapping[str, float], ceilings: Mapping[str, int]) -> dict[str, int]:
        """Return amounts that take ``size`` together. What a ceiling leaves of a store's part goes to the others."""
        amounts: dict[str, int] = {}
        for kind in sorted(weights, key=lambda each: ceilings[each] / weights[each]):
            rest = sum(self._costs[each] * weights[each] for each in weights if each not in amounts)
            amounts[kind] = max(1, min(ceilings[kind], int(weights[kind] * size / rest)))
            size -= self._costs[kind] * amounts[kind]
        return amounts


def list_limits(limits: Limits) -> dict[str, int]:
    """Return the most that each store may have in memory."""
    return {kind: getattr(limits, f"{kind}_max") for kind in WEIGHTS} | {
        "live_records": min(limits.records_max, limits.live_records_max),
        "live_record_bytes": min(limits.record_bytes_max, limits.live_record_bytes_max),
        "elections": min(limits.elections_max, elections.ELECTIONS_MAX),
        "checkpoint_bytes": min(limits.checkpoint_bytes_max, election_checkpoints.BYTES_MAX),
    }


def snapshot_bytes(limits: Limits) -> int:
    most = list_limits(limits)
    rows = sum(most[kind] * ROW_BYTES[kind] for kind in ("jobs", "occurrences", "leases", "sessions"))
    return most["job_bytes"] + most["live_record_bytes"] + most["step_bytes"] + rows // 4


def disk_needed(limits: Limits) -> int:
    """Return the space for the log and two snapshots: the current one, and the one that is being written."""
    snapshot = snapshot_bytes(limits)
    usual_log = snapshot // LOG_FRACTION + extra_log_bytes(snapshot)
    # While a follower catches up, the log can grow to the size of a snapshot.
    return 2 * snapshot + max(usual_log, snapshot)


def record_capacity(disk_bytes: int) -> int:
    """Return the bytes of records that fit a disk twice, as in a catch-up, with the reserve of small tenants."""
    return max(1, (disk_bytes - min(disk_bytes // 3, LOG_AND_SNAPSHOTS_BYTES_MAX)) * 4 // 9)


def describe_small_disk(limits: Limits, data_dir: Path) -> str:
    """Return a warning if the data directory's disk is too small for the limits, or else ""."""
    directory = data_dir.absolute()
    size = disk_space(next(each for each in (directory, *directory.parents) if each.is_dir())).total_bytes
    if not 0 < size < disk_needed(limits):  # 0 means unknown
        return ""
    return (
        f"a state that fills all limits needs {disk_needed(limits) // MB:,} MB of disk, and this node has "
        f"{size // MB:,} MB. Add more, or lower limits_* on all nodes: docs/operate/runbook-sidecars.md#memory-and-disk"
    )
