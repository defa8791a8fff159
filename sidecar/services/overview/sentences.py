"""States the problem of a group of jobs in one sentence, for ``tenure status`` and the dashboard."""

from __future__ import annotations

from collections.abc import Sequence

from tenure.v1 import job_pb2
from tenure.v1.overview_pb2 import JobCause

from sidecar.core.extensions.budgets.budgets import Shortage
from sidecar.core.jobs import reasons
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.services.calls.access.secret_text import secret
from sidecar.services.diagnoses.health import JobHealth
from sidecar.text import stopped_groups
from sidecar.text.brief_errors import brief_error
from sidecar.text.display import pluralize
from sidecar.text.frozen.stored import without_advice
from sidecar.text.money import format_amount

DOUBTS = {
    job_pb2.DOUBT_CAUSE_AGENT_LOST: "{} is in doubt, because its agent was lost or disconnected",
    job_pb2.DOUBT_CAUSE_ERROR: "{} is in doubt",
    job_pb2.DOUBT_CAUSE_RESTORED: "{} may have happened after the restored backup",
    job_pb2.DOUBT_CAUSE_CHANGED_CALL: "{} may repeat an earlier call",
    job_pb2.DOUBT_CAUSE_HELD_TURN: "the model's recorded answer for {} is lost",
    job_pb2.DOUBT_CAUSE_LEFT_PATH: "the handler has left its recorded path",
    job_pb2.DOUBT_CAUSE_IDENTICAL_CALL: "{} was called twice with identical arguments",
    job_pb2.DOUBT_CAUSE_UNRESTORED_STATE: "the replay of {} lacks a change",
    job_pb2.DOUBT_CAUSE_OTHER_INPUTS: "{} has a stored outcome for other inputs",
}


def state_problem(members: Sequence[JobHealth], place: str = "", *, lone_tenant: bool = False) -> str:
    """Return the sentence for jobs that share a cause. An agent's error in it is marked as secret."""
    first = members[0]
    omits_tenant = lone_tenant or first.job.tenant == "default"
    if len(members) == 1:
        jobs = first.job.name if omits_tenant else first.name
    else:
        jobs = f"{len(members)} jobs" if omits_tenant else f"{len(members)} jobs of {first.job.tenant}"
    if count := sum(each.occurrences for each in members):
        outcome = _describe_outcome(first, count)
        return f"{pluralize(count, 'occurrence')} of {jobs} {outcome}{place}{_count_stopped(members)}."
    if first.losses:
        subject = f"An occurrence of {jobs} has" if len(members) == 1 else f"Occurrences of {jobs} have each"
        return f"{subject} lost {first.detail}, and may be crashing them."
    return f"{_describe_obstacle(first, jobs, 'is' if len(members) == 1 else 'are')}."


def state_headline(members: Sequence[JobHealth], place: str) -> str:
    """Return what has happened to a group's occurrences without the jobs and the error, or "" if it counts none."""
    count = sum(each.occurrences for each in members)
    if not count:
        return ""
    return f"{count:,} {_describe_outcome(members[0]._replace(error=''), count)}{place}{_count_stopped(members)}"


def _count_stopped(members: Sequence[JobHealth]) -> str:
    groups, waiting = map(sum, zip(*(each.stopped for each in members), strict=True))
    return f"; in all, {stopped_groups.describe(groups, waiting)}" if groups else ""


def _describe_outcome(health: JobHealth, count: int) -> str:
    error = brief_error(without_advice(health.error))
    evidence = secret(f" ({error})", instead="") if error else ""
    why = f": {health.detail}" if health.detail else ""
    if health.cause == JobCause.JOB_CAUSE_HELD:
        if health.doubt is not None:
            why = f": {DOUBTS[health.doubt.cause].format(health.doubt.function or 'an effect')}"
        failed = "failed and " if health.about and health.about.state is OccurrenceState.FAILED else ""
        return f"{failed}{'is' if count == 1 else 'are'} held for review{why}{evidence}"
    if health.cause == JobCause.JOB_CAUSE_MISSED:
        return f"{'was' if count == 1 else 'were'} missed{why}"
    assert health.about is not None, "a failure has an occurrence"
    if health.about.state is OccurrenceState.UNKNOWN:
        return f"may or may not have finished{why}{evidence}"
    if reasons.parse(health.about.reason).why is reasons.Why.OVER_CAP:
        return "failed at the job's cap on cost"  # Its error is a list of amounts.
    return f"failed{why}{evidence}"


def _describe_obstacle(health: JobHealth, jobs: str, are: str) -> str:
    detail = health.detail
    if health.is_ahead:
        return f"A clock was ahead, so {jobs} {are} not due until that time comes"
    if health.shortage is not None:
        subject = f"Job {jobs}" if are == "is" else jobs
        return f'{subject} {are} blocked: the budget "{detail}" {_describe_shortage(health.shortage)}'
    if health.cause == JobCause.JOB_CAUSE_NO_FREE_SLOT and detail:
        return f"Work of {jobs} is waiting: {detail}"
    return {
        JobCause.JOB_CAUSE_AUTOMATIC_PAUSE: f"Repeated failures have paused {jobs}, and work is queued",
        JobCause.JOB_CAUSE_BUDGET_MISSING: f"Budget {detail} does not exist, so {jobs} cannot run",
        JobCause.JOB_CAUSE_NO_WORKER: f"No agent{f' with {detail}' if detail else ''} serves {jobs}",
        JobCause.JOB_CAUSE_NO_FREE_SLOT: f"No agent has a free slot for {jobs}",
        JobCause.JOB_CAUSE_WAITING: f"Work of {jobs} has waited for over a minute{f' ({detail})' if detail else ''}",
        JobCause.JOB_CAUSE_OVERDUE: f"{jobs} {are} overdue, with no success by the expected time",
    }[health.cause]


def _describe_shortage(shortage: Shortage) -> str:
    unit = shortage.cap.unit
    left = format_amount(unit, shortage.budget.remaining_under(shortage.cap, shortage.reserved))
    unconfirmed = " after unconfirmed costs" if shortage.is_unconfirmed else ""
    return f"has {left} left{unconfirmed}, and a run needs {format_amount(unit, shortage.need)}"
