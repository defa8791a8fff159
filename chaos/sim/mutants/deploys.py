"""Mutants of hand-overs, late outcomes and rotation."""

from __future__ import annotations

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination import records
from sidecar.core.coordination.late_outcomes import Report
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.runs.ends import RunEnds
from sidecar.core.jobs.runs.progress import Progress


@register_mutant("jobs-deploys", breaks="attempts")
def count_a_hand_over() -> Patches:
    """Count an attempt that was handed over against the job's attempts."""
    counted = vars(Occurrence)["attempts_counted"].fget
    yield Occurrence, "attempts_counted", property(lambda row: counted(row) + row.handed_over)


@register_mutant("jobs-deploys", breaks="hand-over")
def hand_over_an_at_most_once_run() -> Patches:
    """Accept every hand-over, even of a run that must not start again."""
    yield RunEnds, "_may_hand_over", lambda self, run, job, command: command.handed_over


@register_mutant("jobs-deploys", breaks="late-outcome")
def let_a_late_outcome_override_an_operator() -> Patches:
    """Accept a late outcome for a record that an operator has resolved."""

    def takes_report(record: Record, command: Report) -> bool:
        return record.state is RecordState.IN_PROGRESS or bool(command.lost_session)

    yield records, "_takes_report", takes_report


@register_mutant("jobs-deploys", breaks="doubt-stuck")
def stay_held_after_a_late_outcome() -> Patches:
    """Store a late outcome, but leave its occurrence held."""
    yield Progress, "_continue_occurrence", lambda self, before: None


@register_mutant("jobs-deploys", breaks="job-rotation")
def serve_a_backlog_first() -> Patches:
    """Start occurrences in the order of their arrival, so that one job's backlog starves the others."""
    yield Jobs, "record_start", lambda self, key, ready_ms, token: None
