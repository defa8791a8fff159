"""Estimates the memory and disk that a node needs when the state reaches all its limits.

The factors are measured at a node's peak, during a snapshot or a restart. Every node holds the whole state, so if the
state outgrows memory, all nodes crash and none can restart.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

from sidecar.consensus.compaction import LOG_FRACTION, extra_log_bytes
from sidecar.consensus.files import disk_space
from sidecar.core.commands import Limits
from sidecar.duties.vitals import memory_bytes

SMALL_MACHINE = "docs/operate/one-machine.md#a-machine-with-1-gb"
MB = 1_000_000
EMPTY_BYTES = 80 * MB
# User data is held three times while a follower catches up: in its old state, the snapshot, and its new state.
MEMORY_FACTOR = 3
# Memory per row, including the row's copy in the snapshot being written.
JOB_BYTES = 4_000
OCCURRENCE_BYTES = 2_000
OTHER_ROW_BYTES = 1_000


def user_data_bytes(limits: Limits) -> int:
    """Return the maximum size of user data: job definitions, payloads, checkpoints, results and errors."""
    return limits.job_bytes_max + limits.record_bytes_max + limits.step_bytes_max


def rows(limits: Limits) -> int:
    """Return the bytes of memory that the maximum number of rows takes, without their user data."""
    others = limits.records_max + limits.leases_max + limits.sessions_max
    return limits.jobs_max * JOB_BYTES + limits.occurrences_max * OCCURRENCE_BYTES + others * OTHER_ROW_BYTES


def memory_needed(limits: Limits) -> int:
    return EMPTY_BYTES + MEMORY_FACTOR * user_data_bytes(limits) + rows(limits)


def snapshot_bytes(limits: Limits) -> int:
    return user_data_bytes(limits) + rows(limits) // 3


def disk_needed(limits: Limits) -> int:
    """Return the space for the log and two snapshots: the current one, and the one that is being written."""
    snapshot = snapshot_bytes(limits)
    usual_log = snapshot // LOG_FRACTION + extra_log_bytes(snapshot)
    # While a follower catches up, the log can grow to the size of a snapshot.
    return 2 * snapshot + max(usual_log, snapshot)


def shortages_here(limits: Limits, data_dir: Path) -> Iterator[str]:
    """Yield a warning for each resource that this machine or container has too little of."""
    directory = data_dir.absolute()
    existing = next(each for each in (directory, *directory.parents) if each.is_dir())
    _, memory_limit_bytes = memory_bytes()
    return shortages(limits, memory_limit_bytes, disk_space(existing).total_bytes)


def shortages(limits: Limits, memory_bytes: int, disk_bytes: int) -> Iterator[str]:
    """Yield a warning for each resource that is too small for the limits. A size of 0 means unknown."""
    for what, needed, available, more in (
        ("memory", memory_needed(limits), memory_bytes, f". Tested limits for a small machine: {SMALL_MACHINE}"),
        ("disk", disk_needed(limits), disk_bytes, ""),
    ):
        is_known = available > 0
        if is_known and available < needed:
            yield (
                f"a state that fills all limits needs {needed // MB:,} MB of {what}, and this node has "
                f"{available // MB:,} MB. Add more, or lower limits_* on all nodes: "
                f"docs/operate/runbook-sidecars.md#memory-and-disk{more}"
            )
