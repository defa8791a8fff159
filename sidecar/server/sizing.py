"""Estimates the memory and disk that a node needs for a state.

The factors are measured at a node's peak (``python -m bench capacity``): during a snapshot or a restart, or while a
follower builds the leader's state beside its own.
"""

from __future__ import annotations

from pathlib import Path

from sidecar.consensus.compaction import LOG_FRACTION, extra_log_bytes
from sidecar.consensus.files import disk_space
from sidecar.core.commands import Limits

MB = 1_000_000
EMPTY_BYTES = 80 * MB
# User data is held three times while a follower catches up: in its old state, the snapshot, and its new state.
MEMORY_FACTOR = 3
# Memory per row in one state, including the row's share of a snapshot.
JOB_BYTES = 4_000
OCCURRENCE_BYTES = 2_800
RECORD_BYTES = 800  # A record's overhead also counts as user data.
EFFECT_BYTES = 1_100  # for a record's link to its occurrence
OTHER_ROW_BYTES = 1_000
# The log and the snapshots get a third of a disk, up to what they need with full default limits.
LOG_AND_SNAPSHOTS_BYTES_MAX = 5_200 * MB


def user_data_bytes(limits: Limits) -> int:
    """Return the maximum size of user data in memory: job definitions, payloads, checkpoints, results and errors."""
    record_bytes = min(limits.record_bytes_max, limits.live_record_bytes_max)
    return limits.job_bytes_max + record_bytes + limits.step_bytes_max


def rows(limits: Limits) -> int:
    """Return the bytes of memory that all rows but records take, without their user data."""
    others = limits.leases_max + limits.sessions_max
    return limits.jobs_max * JOB_BYTES + limits.occurrences_max * OCCURRENCE_BYTES + others * OTHER_ROW_BYTES


def memory_needed(limits: Limits, effects: int, *, has_peers: bool) -> int:
    """Return the peak for a state that fills ``limits``, and of whose records ``effects`` are effects."""
    states = 2 if has_peers else 1
    records = min(limits.records_max, limits.live_records_max) * RECORD_BYTES + effects * EFFECT_BYTES
    return EMPTY_BYTES + MEMORY_FACTOR * user_data_bytes(limits) + states * (rows(limits) + records)


def snapshot_bytes(limits: Limits) -> int:
    return user_data_bytes(limits) + rows(limits) // 4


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
