"""Finds what a plain "succeeded" would hide: a job's unsettled work, and effects that were merged."""

from __future__ import annotations

from collections.abc import Sequence

from tenure.v1.job_pb2 import CALL_NOTICE_MERGED

from sidecar.core.history_reads import Listed
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.machine import Machine
from sidecar.text import stopped_groups
from sidecar.text.reasons import EFFECTS_MERGED

_UNDONE = {
    OccurrenceState.FAILED: "failed",
    OccurrenceState.MISSED: "missed",
    OccurrenceState.UNKNOWN: "lost with their replicas",
    OccurrenceState.SUCCEEDED: "with effects not known to be done",
}


def has_merged_effects(machine: Machine, row: Listed) -> bool:
    return row.state is OccurrenceState.SUCCEEDED and machine.has_call_notice(row, CALL_NOTICE_MERGED)


def describe_caveat(machine: Machine, job: Job, recent: Sequence[Listed]) -> str:
    """Return a text such as "2 held for review, 9 failed". ``recent`` has the finished occurrences, newest first."""
    counts = {"held for review": machine.count_held(job)}
    for state, words in _UNDONE.items():
        counts[words] = machine.count_undone_triggers(job, state)
    parts = [f"{count} {words}" for words, count in counts.items() if count]
    if any(stopped := machine.count_stopped(job.tenant, job.name)):
        parts.append(stopped_groups.describe(*stopped))
    if recent and has_merged_effects(machine, recent[0]):
        parts.append(EFFECTS_MERGED)
    return ", ".join(parts)
