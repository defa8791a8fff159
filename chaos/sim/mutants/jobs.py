"""Mutants of jobs: due times, runs, steps, effects and accepted work."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from unittest import mock

from msgspec.structs import replace

from chaos.sim.mutants.registry import Patches, register_mutant
from sidecar.core.coordination.records import Records
from sidecar.core.extensions.gates import Gates
from sidecar.core.jobs.holds import Holds
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.limits.start_rate import STARTED, StartRate
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.retries import Retries
from sidecar.core.jobs.runs.ends import RunEnds
from sidecar.core.jobs.runs.progress import Progress
from sidecar.core.jobs.runs.starts import RunStarts
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Stored
from sidecar.core.legacy.level_1 import Level1Keys
from sidecar.duties.scheduler import Scheduler

# ---- jobs: due times -------------------------------------------------------------------------------------------------


@register_mutant("jobs", "jobs-clock", breaks="due-invented due-doubled due-lost")
def settle_without_comparing() -> Patches:
    """Process due times again although another leader has already processed them."""
    settle = Jobs.settle

    def settle_anyway(self: Jobs, settlement: Any) -> Any:
        job = self.table.get((settlement.tenant, settlement.name))
        if job is None:
            return None
        return settle(self, replace(settlement, revision=job.revision, settled_ms=job.settled_ms))

    yield Jobs, "settle", settle_anyway


@register_mutant("jobs", "jobs-clock", breaks="due-lost")
def edit_without_settling() -> Patches:
    """Replace a job's schedule before the past due times of the old schedule have been processed."""
    yield Jobs, "_reject_if_behind", lambda self, job, spec: None


@register_mutant("jobs", "jobs-clock", breaks="due-lost")
def leave_out_a_due_time() -> Patches:
    """Drop the first due time whenever several due times are processed together."""
    settle = Occurrences.settle

    def drop_and_continue(self: Occurrences, command: Any) -> Any:
        fewer = tuple(replace(each, due=each.due[len(each.due) > 1 :]) for each in command.settlements)
        return settle(self, replace(command, settlements=fewer))

    yield Occurrences, "settle", drop_and_continue


@register_mutant("jobs-wrong-clock", breaks="fired-early")
def trust_the_own_clock() -> Patches:
    """Let the leader start jobs by its own wall clock, even if the other nodes' clocks disagree."""
    yield Scheduler, "_check_clock", lambda self, now_s: ""


@register_mutant("jobs-wrong-leader", breaks="silenced")
def stamp_a_wrong_time() -> Patches:
    """Let a leader stay leader and timestamp entries with its wall clock, although it knows that the clock is wrong."""
    yield Scheduler, "_transfer_to_median", lambda self, offsets: None
    yield Scheduler, "wall_ms", lambda self: self._clock.wall_ms()


@register_mutant("jobs", breaks="effect-never effect-partial")
def key_an_occurrence_without_its_due_time() -> Patches:
    """Give all occurrences of a job the same idempotency key, so that later occurrences skip their work."""
    yield Occurrences, "key_of", lambda self, row: f"job/{row.job}"


# ---- jobs: runs ------------------------------------------------------------------------------------------------------


@register_mutant("jobs", "jobs-kill", breaks="overlap two-runs started-while-off")
def assign_an_occurrence_twice() -> Patches:
    """Keep an occurrence eligible to start after its run has started."""
    yield Occurrences, "may_start", lambda self, index, row: self._jobs.table.get(index.key) is not None


@register_mutant("jobs", "jobs-clock", "jobs-kill", breaks="two-runs effect-twice")
def lose_a_run_before_its_session() -> Patches:
    """Mark a session's other runs as lost whenever one of its runs saves a checkpoint."""
    checkpoint = Progress.checkpoint

    def lose_others(self: Progress, command: Any) -> Any:
        result = checkpoint(self, command)
        for run in self._runs.of_session(command.session):
            if run.run != command.run and not run.interrupt_cause:
                self._context.part(RunEnds)._lose(run, is_culprit=False)
        return result

    yield Progress, "checkpoint", lose_others


@register_mutant("jobs", "jobs-kill", breaks="run-of-the-dead")
def keep_the_runs_of_the_dead() -> Patches:
    """Keep a session's runs active after the session has ended."""
    yield RunEnds, "end_session", lambda self, ended: None


@register_mutant("jobs", "jobs-clock", breaks="attempts effect-twice")
def try_again_what_is_delivered_once() -> Patches:
    """Start another attempt after an agent is lost, even if the job allows at most one."""
    yield RunEnds, "_why_no_attempt", lambda self, row, job, begun=True: ""


@register_mutant("jobs", "jobs-clock", breaks="checkpoint")
def lose_the_checkpoint() -> Patches:
    """Discard the checkpoint on a retry, so that the next attempt starts from the beginning."""
    retry = Occurrences.retry
    yield (
        Occurrences,
        "retry",
        lambda self, row, wait_ms, **named: retry(self, replace(row, checkpoint=b""), wait_ms, **named),
    )


@register_mutant("jobs", "jobs-clock", breaks="start-rate")
def start_without_counting() -> Patches:
    """Check the start rate limit, but never count a start against it."""
    yield StartRate, "count_start", lambda self: None


@register_mutant("jobs", "jobs-clock", breaks="start-rate digest")
def forget_starts_in_a_snapshot() -> Patches:
    """Forget recent starts when a node restores a snapshot, so that it exceeds the start rate limit."""
    value = Stored.value
    yield Stored, "value", lambda self, which: [] if which is STARTED else value(self, which)


@register_mutant("jobs", breaks="history")
def never_trim_history() -> Patches:
    """Keep a job's history forever."""
    yield Occurrences, "trim_history", lambda self, key: None


@register_mutant("jobs-kill", "jobs", breaks="digest")
def iterate_over_a_set() -> Patches:
    """End a job's occurrences in an order that differs between nodes, as iterating over a set would."""
    unfinished = Occurrences.unfinished
    asked = 0

    def in_some_order(self: Occurrences, key: tuple[str, str]) -> Any:
        nonlocal asked
        asked += 1
        return unfinished(self, key)[:: 1 if asked % 2 else -1]

    yield Occurrences, "unfinished", in_some_order


# ---- jobs: steps and effects -----------------------------------------------------------------------------------------


@register_mutant("jobs-effects", breaks="doubt-ignored")
def finish_despite_a_doubt() -> Patches:
    """Let an occurrence succeed or fail although the outcome of one of its effects is unknown."""
    yield JobRecords, "doubts", lambda self, occurrence: 0


@register_mutant("jobs-effects", breaks="doubt-stuck")
def stay_held_after_the_last_doubt() -> Patches:
    """Keep an occurrence held for review after the outcomes of all its effects have been resolved."""
    yield Holds, "on_doubts_settled", lambda self, occurrence, actor, reason: None


@register_mutant("jobs-effects", breaks="progress-lost")
def expire_the_effects_of_a_held_occurrence() -> Patches:
    """Expire the record of an effect although its occurrence can still continue."""
    yield Records, "_is_retained", lambda self, record: False


@register_mutant("jobs-effects", breaks="progress-lost")
def drop_steps_at_a_retry() -> Patches:
    """Discard the stored step results before the next attempt."""
    retry = Occurrences.retry

    def drop_and_continue(self: Occurrences, row: Any, wait_ms: int, **named: Any) -> Any:
        self._steps.release(progress_key(row))
        return retry(self, row, wait_ms, **named)

    yield Occurrences, "retry", drop_and_continue


@register_mutant("jobs-effects", breaks="key-changed")
def give_any_client_a_later_attempt() -> Patches:
    """Give a retry to a 0.1.0 client, although an earlier attempt used the newer format of idempotency keys."""
    yield Level1Keys, "_began_with_plain_keys", lambda self, row: False


@register_mutant("jobs-effects", breaks="path-ignored")
def give_any_client_a_recorded_path() -> Patches:
    """Give an occurrence with a decorated effect to a client that does not follow its recorded path."""
    yield RunStarts, "_would_ignore_path", lambda self, row, session: False


@register_mutant("jobs-effects", "jobs-agents", breaks="attempts")
def restart_a_deferred_run_that_is_at_most_once() -> Patches:
    """Assume that a deferred run never had an effect, so that an at-most-once run starts again."""
    fail = RunEnds.fail
    yield RunEnds, "fail", lambda self, command: fail(self, replace(command, nothing_done=command.not_now))


# ---- jobs: accepted work ---------------------------------------------------------------------------------------------


def _ignoring_accepted_work(method: Callable[..., Any]) -> Callable[..., Any]:
    """Wrap a method so that it treats every occurrence as recurring. The method may then drop triggers."""

    def wrapper(*args: Any) -> Any:
        with mock.patch.object(Occurrences, "is_accepted", lambda self, row: False):
            return method(*args)

    return wrapper


def _retrying_with(**changes: Any) -> Callable[..., Any]:
    """Return a replacement for ``Retries.check`` that changes the occurrence before it is retried."""
    check = Retries.check

    def check_and_change(*args: Any) -> Any:
        row = check(*args)
        return row if isinstance(row, Rejected) else replace(row, **changes)

    return check_and_change


@register_mutant("jobs-kill", breaks="accepted-dropped")
def skip_queued_triggers_at_a_pause() -> Patches:
    """Skip the queued triggers of a job when it is paused or drained."""
    yield Occurrences, "on_switch_set", _ignoring_accepted_work(Occurrences.on_switch_set)


@register_mutant("jobs-budgets", breaks="accepted-dropped")
def skip_triggers_over_budget() -> Patches:
    """Skip a trigger if its budget is exhausted."""
    yield Gates, "_stop", _ignoring_accepted_work(Gates._stop)


@register_mutant("jobs-agents", breaks="checkpoint")
def retry_without_the_checkpoint() -> Patches:
    """Discard the checkpoint when an operator retries an occurrence."""
    yield Retries, "check", _retrying_with(checkpoint=b"")


@register_mutant("jobs-kill", breaks="payload-changed")
def retry_without_the_payload() -> Patches:
    """Discard the trigger's payload when an operator retries an occurrence."""
    yield Retries, "check", _retrying_with(payload=None)
