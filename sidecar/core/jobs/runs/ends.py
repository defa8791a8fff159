"""Ending runs, and what follows for their occurrences: an outcome, another attempt or a hold.

Example: a job allows three attempts. The handler raises an error, which uses the first. A deploy stops the next run,
which is not the handler's fault, so that uses none. The third run times out in the middle of a payment. Nobody knows
whether the money was sent, so the occurrence is not retried, but held until an operator has checked.

Rules
  * Only the holder, identified by fencing token and session, can report on a run. A report on a run that has ended is
    rejected as not found. A retried report is harmless, because it gets the cached result.
  * An interrupt asks the holder to stop. If the holder acknowledges it, the occurrence is cancelled. If a timeout
    caused the interrupt, the occurrence is retried or fails instead. A run that completes despite an interrupt counts
    as completed, unless it has left an effect in doubt or skipped one.
  * If the grace period ends without an acknowledgement, the work may still be running. The outcome is then unknown,
    unless the interrupt was a timeout and a retry follows. For an at-most-once occurrence, the job's policy for a lost
    holder decides whether the occurrence is held.
  * Cancelling an occurrence ends it if it waits, and interrupts it if it runs. Only an operator can start it again.
  * If the holder's session ends, the holder is lost. The occurrence is retried if the job allows that and attempts
    remain. Otherwise the outcome is unknown, and the occurrence is held if the job's policy asks for that.
  * An attempt that timed out is not retried if the job's next occurrence is due and the overlap policy is SKIP. So a
    run that hangs does not also make the job skip its next occurrence.
  * An attempt whose worker was stopped or lost does not count against ``attempts_max``. Such attempts are called
    disturbed, and have their own limit (``DISTURBED_MAX``). An occurrence that is proven to crash its replicas is held
    before that (crashes.py).
  * A hand-over counts against no limit, and the occurrence keeps its place in the queue. If
    the worker still takes runs, it could get the same one back forever, so the attempt is merely disturbed. An
    at-most-once run is never handed over.
  * An attempt is also disturbed if it timed out and its holder reports that it never started the work.
  * A deferred attempt does not count against ``attempts_max`` either. deferrals.py and occurrences.py describe
    how the occurrence waits.
  * If the holder reports a success, a failure or a timeout while an effect is in doubt, the occurrence is held
    (holds.py). That attempt does not count against ``attempts_max``. After a deferral, a shutdown, an unacknowledged
    timeout or a lost holder, the next attempt starts as usual and can do the work that is not in doubt.
  * An at-most-once occurrence starts again after a deferral or a shutdown only if the holder states that it has done
    nothing yet. Otherwise its outcome is unknown, and an operator can continue it.
  * An attempt that asks for the approval of actions does not count either. It asks for nothing if it was interrupted
    or has left an effect in doubt. If all its actions are already decided, it is an ordinary failure.
  * An attempt that has only replayed does not count, and the next one starts at once,
    whatever the retry policy. After ``RESTARTS_MAX`` in a row, the report is an ordinary failure or deferral.
    An attempt is also restarted if other occurrences were first with all of its requests (job_scope.py).
  * A success counts the effects that are not done in its reason: those that are retryable or failed, and those that
    were approved and never tried. An operator can retry such a success (retries.py).
  * An attempt that ends after a full store has rejected its write does not count, and the occurrence waits
    (space_waits.py). That also overrides a success and a final failure, because the handler may have caught the
    rejection. Only a rejected step or page is never raised to a handler. An at-most-once occurrence is held instead.
  * Retryable failures and timeouts count against the replica (replica_health.py), unless the occurrence is held.

Terms
  * In a holder's report, ``not_now`` requests a deferral. ``needed`` is set if a budget has stopped the run, and
    ``nothing_done`` states that the attempt had no effect.
  * ``run.share`` is the run's budget allowance. A cost's ``in_doubt`` is its unconfirmed part, which is unrelated to
    effects in doubt.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.coordination.switches import Switch
from sidecar.core.jobs import deferrals, reasons
from sidecar.core.jobs.holds import Holds, occurrence_not_found
from sidecar.core.jobs.interfaces import JobListener, start_checks
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrence_rows import (
    TIMELINE_TEXT_MAX,
    WAITING,
    Occurrence,
    OccurrenceRef,
    OccurrenceState,
    Origin,
    backoff_ms,
    progress_key,
)
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import EndCause, Store, Why
from sidecar.core.jobs.runs.backoff import Backoff
from sidecar.core.jobs.runs.commands import (
    AcknowledgeInterrupt,
    ActionRequest,
    CancelOccurrence,
    CompleteRun,
    DelaySource,
    FailRun,
    InterruptRun,
)
from sidecar.core.jobs.runs.crashes import Crashes
from sidecar.core.jobs.runs.job_scope import JobScope
from sidecar.core.jobs.runs.replica_health import ReplicaHealth
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.space_waits import SpaceWaits
from sidecar.core.jobs.runs.table import Runs, run_not_found
from sidecar.core.jobs.runs.workers import Workers
from sidecar.core.jobs.specification import Delivery, HolderLoss
from sidecar.core.jobs.waits import Shortage
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.costs import NOTHING, Causes, Cost
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.field_bounds import OUTCOME
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.part import EndedSession, Handlers
from sidecar.core.kernel.results import Done, Reason, Rejected, RunFailed, reject

# How many characters of an attempt's error go into the timeline. The row keeps the last error in full.
TIMELINE_ERROR_MAX = 200
# How many consecutive attempts may lose their worker. This stops an occurrence that crashes every worker it runs on.
DISTURBED_MAX = 10
# The most attempts of one occurrence that may lose their worker, consecutive or not. ``DISTURBED_MAX`` alone is not
# enough, because each new step or effect resets its count. A handler that saves a new step and then crashes would be
# retried forever.
DISTURBED_TOTAL_MAX = 100
# The minimum retry delay after an occurrence has repeatedly lost its worker, whatever the job's backoff. A worker that
# is shutting down rejects each new run. Without a delay, these rejections could reach ``DISTURBED_MAX`` almost
# instantly.
DISTURBED_WAIT_MS = 1_000
# Restarts have no delay, so this limit keeps a faulty client from running an occurrence in a tight loop.
RESTARTS_MAX = 25
CAUGHT_REJECTION = "the handler returned after a full store had rejected its effect or checkpoint"
_IN_EVERY_REPORT = ("tenant", "session", "run", "token", "spent", "in_doubt", "causes")


class RunEnds(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._records = context.part(JobRecords)
        self._jobs = context.part(Jobs)
        self._occurrences = context.part(Occurrences)
        self._holds = context.part(Holds)
        self._runs = context.part(Runs)
        self._shared_limits = context.part(SharedLimits)
        self._scope = context.part(JobScope)
        self._workers = context.part(Workers)
        self._health = context.part(ReplicaHealth)
        self._backoff = context.part(Backoff)
        self._crashes = context.part(Crashes)
        self._space = context.part(SpaceWaits)
        # The deadlines of runs, keyed by each run's fencing token.
        self._deadlines = context.agenda.kind(Rank.RUN, self._due_ms, self._on_deadline)
        for run in self._runs.table.values():
            self.on_run_started(run)

    def handlers(self) -> Handlers:
        return {
            CompleteRun: self.complete,
            FailRun: self.fail,
            AcknowledgeInterrupt: self.acknowledge,
            InterruptRun: self.interrupt_by_operator,
            CancelOccurrence: self.cancel,
        }

    def on_run_started(self, run: Run) -> None:
        self._deadlines.arm(run.token, run.deadline_ms)

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        self._deadlines.disarm(run.token)

    # ---- reports from the holder ---------------------------------------------------------------------------------

    def complete(self, command: CompleteRun) -> Done | Rejected:
        """Record a run's success. This is accepted even after an interrupt, because the work was done."""
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        if run.shortage and run.shortage.store is not Store.STEPS:
            shared = {name: getattr(command, name) for name in _IN_EVERY_REPORT}
            self.fail(FailRun(**shared, error=CAUGHT_REJECTION, retryable=True))
            return Done(revision=self._context.revision)
        end = RunEnd(
            EndCause.SUCCEEDED,
            acknowledged=True,
            spent=command.spent,
            in_doubt=command.in_doubt,
            causes=command.causes,
            calls=command.calls,
        )
        self._runs.end(run, end)
        if self._stop_for_doubts(run):
            return Done(revision=self._context.revision)
        self._health.count_success(run)

        reason = reasons.write(Why.AFTER_INTERRUPT, run.interrupt_cause) if run.interrupt_cause else ""
        result = command.result
        not_kept = command.not_kept
        approved = start_checks(self._context).approved_effects(self._runs.occurrence_of(run))
        not_done = len(self.find_not_done(run, self._records.effects(progress_key(run)), approved))
        resumable = not_done > 0 and self._context.has(Feature.RETRIED_SUCCESSES)

        # A small result is always stored. With SPACE_WAITS every result is, because it soon leaves memory (sealing.py).
        if len(result) > OUTCOME.high and not self._context.has(Feature.SPACE_WAITS):
            # A final success drops its checkpoint, so the result can use those bytes.
            freed = 0 if resumable else len(self._runs.occurrence_of(run).checkpoint)
            refusal = self._occurrences.free_bytes_for(run.tenant, len(result) - freed)
            if refusal is not None:
                not_kept = f"it has {len(result)} {reasons.STORE_FULL}"
                result = b""
        if not_kept:
            reason = reasons.write(Why.RESULT_NOT_KEPT, not_kept)

        reason = reasons.add_not_done(reason, not_done)
        row = replace(self._runs.occurrence_of(run), result_type=command.result_type)
        if resumable:
            row = replace(row, resumable=True, succeeded_token=run.token)
        return Done(revision=self._end_occurrence(run, row, OccurrenceState.SUCCEEDED, reason, result=result))

    def find_not_done(self, row: OccurrenceRef, effects: Iterable[Record], approved: Iterable[str]) -> dict[str, None]:
        """Return the record keys of the effects that a success would leave undone."""
        # An approved effect counts as undone unless its record shows otherwise.
        left = dict.fromkeys(approved)
        for record in effects if self._context.has(Feature.RECORDED_PATHS) else ():
            assert record.effect is not None
            has_failed = record.state in (RecordState.RETRYABLE, RecordState.FAILED)
            # An effect that was held as a possible repeat of an earlier one was never tried. It is not added, because
            # the handler may have made that call with other arguments.
            was_tried = not record.effect.placement.stands_for
            if not has_failed:
                left.pop(record.key, None)
            elif was_tried:
                left[record.key] = None
        # An effect with job scope does not count if another occurrence has taken it over.
        return {key: None for key in left if not self._scope.is_taken_over(progress_key(row), key)}

    def fail(self, command: FailRun) -> RunFailed | Rejected:
        """Handle a holder's report that its run has ended without success, and return whether a retry follows."""
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        if command.is_undo and run.grant_shared:
            return reject(Reason.RUN_STALE, f"another try of the claim has received run {run.run}")
        # An interrupt decides the outcome, unless the run timed out before any work started. Such an attempt is
        # repeated like that of a stopped worker, if the job has not been deleted since.
        may_repeat = _timed_out_before_start(run, command) and (run.tenant, run.job) in self._jobs.table
        if run.interrupt_cause and not may_repeat:
            self._end_interrupted(
                run,
                acknowledged=True,
                error=command.error,
                spent=command.spent,
                in_doubt=command.in_doubt,
                causes=command.causes,
            )
        else:
            self._end_without_success(run, command)
        return self._failure_result(run)

    def _end_without_success(self, run: Run, command: FailRun) -> None:
        """Decide whether the report is a request to continue, a deferral or a failure, and end the run as such."""
        row = self._runs.occurrence_of(run)
        job = self._jobs.table[(run.tenant, run.job)]
        if not run.interrupt_cause:
            has_ended = self._ask_or_restart(run, job, command)
            if has_ended:
                return
        if shortage := self._find_blocking_shortage(run, command):
            self._wait_for_space(run, job, command, shortage)
            return

        # A deferral for a model provider becomes a failure if a repeat is unsafe, or if no time is left.
        if command.provider_failed and not self._may_wait_for_provider(run, job, command):
            command = replace(command, not_now=False)
        over_cap = command.not_now and self._has_reached_cap(run, command)
        if over_cap:  # Waiting cannot help an occurrence that has reached its own cap.
            command = replace(command, not_now=False, worker_stopped=False)

        must_not_repeat = job.spec.delivery is Delivery.AT_MOST_ONCE and not command.nothing_done
        wants_repeat = command.not_now or command.worker_stopped
        if must_not_repeat and wants_repeat and self._context.has(Feature.STOPPED_RUNS):
            self._end_at_most_once(run, job, command)
            return

        may_defer = not row.despite_pause  # A trigger that overrides a pause gets only one attempt.
        if must_not_repeat and command.needed:
            may_defer = False  # Without STOPPED_RUNS, only a budget's stop keeps at-most-once work from a repeat.

        if command.not_now and may_defer:
            self._postpone(run, job, command)
        else:
            self._retry_or_fail(run, job, command, over_cap=over_cap)

    def _find_blocking_shortage(self, run: Run, command: FailRun) -> Shortage | None:
        """Return the shortage that turns a report into a wait for space. A deferral or a stop keeps its own rules."""
        shortage = None if command.not_now or command.worker_stopped else self._space.find_shortage(run, command.error)
        if shortage is None or shortage.store is not Store.STEPS:
            return shortage
        # A handler can succeed without its steps. If they can never fit, it first gets its ordinary attempts.
        row = self._runs.occurrence_of(run)
        may_do_without = not self._space.can_ever_fit(row, shortage) and not self._why_no_retry(row, command)
        return shortage if command.retryable and not may_do_without else None

    def _wait_for_space(self, run: Run, job: Job, command: FailRun, shortage: Shortage) -> None:
        """End a run without counting its attempt. Its occurrence waits for space, or is held if that cannot help."""
        self._runs.end(run, _reported_end(EndCause.DEFERRED, command, spent=command.spent or NOTHING))
        if self._stop_for_doubts(run, command.error):
            return
        row = _count_deferral(self._without_time_running(run))
        if job.spec.delivery is Delivery.AT_MOST_ONCE or not self._space.can_ever_fit(row, shortage):
            reason = reasons.write(Why.NO_SPACE, shortage.store)
            self._end_occurrence(run, row, OccurrenceState.UNKNOWN, reason, error=command.error, held=True)
            return
        row = deferrals.count_in_a_row(row, command, self._context.now_ms, self._context.level)
        self._space.wait(self._with_run_end(row, run, EndCause.DEFERRED, command.error), shortage, command)

    def _has_reached_cap(self, run: Run, command: FailRun) -> bool:
        """Return whether the job's own cap has denied the run an amount that its next attempt could not get either."""
        share = run.share
        if not share.cap_reached or not self._context.has(Feature.CAP_QUEUES):
            return share.cap_reached
        # The cap also denies a call that only has to wait for the run's other reservations.
        left = share.cap - share.spent.at_least(command.spent or NOTHING)
        return not command.needed.at_least(Cost(usd_micros=1, tokens=1)).fits(left)

    def _retry_or_fail(self, run: Run, job: Job, command: FailRun, *, over_cap: bool) -> None:
        """End a failed or stopped run. Then retry its occurrence, fail it, or hold it for an effect in doubt."""
        self._runs.end(run, _reported_end(EndCause.FAILED, command, spent=command.spent))
        row = self._runs.occurrence_of(run)
        if command.worker_stopped:
            row = _count_disturbed(row)
        elif self._stop_for_doubts(run, command.error):
            return
        elif command.retryable and not (command.not_now or command.provider_failed or over_cap):
            self._health.count_failure(run, command.error[:TIMELINE_ERROR_MAX], self._backoff.next_delay_ms)

        why_not = Why.OVER_CAP if over_cap else self._why_no_retry(row, command)
        if why_not == Why.OVER_CAP:
            # Record whether settling an unconfirmed cost would free enough of the cap for a retry.
            row = replace(row, capped_by_unconfirmed=run.share.capped_by_unconfirmed)
        may_be_rejected = why_not == Why.NOT_RETRYABLE and self._context.has(Feature.REJECTED_CALLS)
        if may_be_rejected and start_checks(self._context).is_only_rejected(row):
            row = replace(row, rejected_attempt=row.attempt)
        if why_not:
            held = command.stops_group and bool(row.group) and row.rejected_attempt != row.attempt
            self._end_occurrence(run, row, OccurrenceState.FAILED, why_not, error=command.error, held=held)
            return

        own_wait_ms = _wait_after_disturbance(row, job) if command.worker_stopped else backoff_ms(job.spec.retry, row)
        stopped = command.worker_stopped and self._context.has(Feature.STOPPED_RUNS)
        cause = EndCause.STOPPED if stopped else EndCause.FAILED
        self._retry(row, run, cause, max(own_wait_ms, command.retry_after_ms), error=command.error)

    def _ask_or_restart(self, run: Run, job: Job, command: FailRun) -> bool:
        """End a run that needs approvals or another attempt at once. Return False for any other report."""
        undecided = start_checks(self._context).undecided(self._runs.occurrence_of(run), command.actions)
        # Leave out the effects with job scope that another occurrence has reached first.
        requests = [each for each in undecided if not self._scope.is_too_late(run, each)]
        if requests:
            self._ask(run, job, command, requests)
            return True
        if self._may_hand_over(run, job, command):
            self._hand_over(run, command)
            return True
        # Any undecided request was left out above. The next attempt will find the other occurrence's claim or outcome.
        is_claimed = bool(undecided)
        wants_restart = is_claimed or command.replayed_errors
        if wants_restart and self._may_restart(run, job):
            self._restart(run, EndCause.CLAIMED if is_claimed else EndCause.REPLAYED, command)
            return True
        return False

    def _may_hand_over(self, run: Run, job: Job, command: FailRun) -> bool:
        is_repeatable = job.spec.delivery is not Delivery.AT_MOST_ONCE
        # A worker that still takes runs could get this one back forever.
        return command.handed_over and is_repeatable and not self._workers.takes_runs(run.session)

    def _hand_over(self, run: Run, command: FailRun) -> None:
        """End the run of a stopping worker. The attempt does not count, and the occurrence keeps its queue position."""
        cause = EndCause.HANDED_OVER
        self._runs.end(run, _reported_end(cause, command, spent=command.spent or NOTHING))
        row = self._without_time_running(run)
        row = self._with_run_end(replace(row, handed_over=row.handed_over + 1), run, cause, command.error)
        self._occurrences.retry(row, 0, keep_place=True)

    def _without_time_running(self, run: Run) -> Occurrence:
        """Return the run's occurrence with its starting deadline extended, because only waiting counts against it."""
        row = self._runs.occurrence_of(run)
        running_ms = self._context.now_ms - run.started_ms
        return replace(row, start_by_ms=row.start_by_ms + running_ms)

    def _may_wait_for_provider(self, run: Run, job: Job, command: FailRun) -> bool:
        """Return whether a model provider's failure counts as a deferral: a repeat is safe, and time is left."""
        if job.spec.delivery is Delivery.AT_MOST_ONCE or self._records.doubts(progress_key(run)):
            return False
        row = self._runs.occurrence_of(run)
        left_ms = deferrals.outage_left_ms(row, job.spec.starting_deadline_ms, run.started_ms, self._context.now_ms)
        return left_ms > max(command.retry_after_ms, deferrals.DELAY_MIN_MS)

    def _may_restart(self, run: Run, job: Job) -> bool:
        """Return whether the next attempt may start at once, without this one counting against ``attempts_max``."""
        # At-most-once work restarts only if this run already continues it, as a later attempt or a backfill. Its very
        # first attempt has nothing to replay, and nobody has allowed a second one.
        is_first = run.attempt == 1 and run.origin is not Origin.BACKFILL
        if is_first and job.spec.delivery is Delivery.AT_MOST_ONCE:
            return False
        return self._runs.occurrence_of(run).restarts_in_a_row < RESTARTS_MAX

    def _restart(self, run: Run, cause: EndCause, command: FailRun) -> None:
        """End a run and queue the next attempt at once, without counting this one against ``attempts_max``."""
        self._runs.end(run, _reported_end(cause, command, spent=command.spent or NOTHING))
        if self._stop_for_doubts(run, command.error):
            return
        row = self._without_time_running(run)
        first_of_series = row.attempt - row.restarts_in_a_row
        row = replace(row, restarts=row.restarts + 1, restart_series=(first_of_series, row.attempt))
        self._retry(row, run, cause, 0, error=command.error)

    def _stop_for_doubts(self, run: Run, error: str = "") -> bool:
        """Hold, cancel or retry the occurrence of an ended run, if one of its effects is unresolved or was left out.

        This applies if an effect is in doubt, or if the run skipped an effect that was in doubt at the time. Otherwise
        return False and change nothing.
        """
        in_doubt = bool(self._records.doubts(progress_key(run)))
        if not in_doubt and not run.skipped_effect:
            return False

        row = self._runs.occurrence_of(run)
        row = replace(row, doubted=row.doubted + 1)  # This exempts the attempt from ``attempts_max``.
        cancelled = run.interrupt_cause not in ("", Why.TIMEOUT)  # such as by a kill or an operator
        job = self._jobs.table.get((run.tenant, run.job))
        if cancelled or job is None:
            state = OccurrenceState.CANCELLED
            reason = run.interrupt_cause
        elif in_doubt:
            state = OccurrenceState.UNKNOWN
            reason = Why.IN_DOUBT
        elif job.spec.delivery is Delivery.AT_MOST_ONCE:
            # The skipped effect needs another attempt, which only an operator may give to at-most-once work.
            state = OccurrenceState.UNKNOWN
            reason = reasons.SETTLED_AT_MOST_ONCE
        else:
            # The doubt was settled after the run had skipped the effect, so another attempt must reach it.
            self._retry(row, run, Why.SETTLED, 0, error=error)
            return True
        held = state is OccurrenceState.UNKNOWN
        self._end_occurrence(run, row, state, reason, error=error, held=held)
        return True

    def _ask(self, run: Run, job: Job, command: FailRun, requests: list[ActionRequest]) -> None:
        """End a run and make its occurrence wait for the approval of ``requests``. Fail it if they cannot be made."""
        row = self._runs.occurrence_of(run)
        kept_payload = row.kept_payload
        if row.fixed_payload is None and self._context.has(Feature.KEPT_PAYLOADS):
            # The job may have been edited during the run. After ``job_revisions_max`` edits, the old payload is gone.
            specs = {each.revision: each.spec for each in self._jobs.revisions[run.tenant, run.job]}
            kept_payload = specs.get(run.job_revision, job.spec).payload
        size = sum(each.size for each in requests) + len(kept_payload or b"") - len(row.kept_payload or b"")
        if self._context.has(Feature.SPACE_WAITS) and self._space.reserve_data(run, size):
            self._wait_for_space(run, job, command, Shortage(Store.JOB_DATA, size))
            return

        self._runs.end(run, _reported_end(EndCause.ASKED, command, spent=command.spent))
        if self._stop_for_doubts(run, command.error):
            return
        row = self._runs.occurrence_of(run)
        ended = self._occurrences.with_timeline_entry(
            row, "run_ended", run=run.run, session=run.session, cause=EndCause.ASKED.value
        )
        if why_not := start_checks(self._context).ask(replace(ended, kept_payload=kept_payload), job, requests):
            reason = reasons.write(Why.NOT_ASKED, why_not)
            self._end_occurrence(run, row, OccurrenceState.FAILED, reason, error=command.error)

    def _end_at_most_once(self, run: Run, job: Job, command: FailRun) -> None:
        """End an at-most-once run that was deferred or stopped after it may have done part of its work."""
        self._runs.end(run, _reported_end(EndCause.FAILED, command, spent=command.spent))
        row = self._runs.occurrence_of(run)
        held = _holds_unknown_outcome(job)
        reason = reasons.DEFERRED_AT_MOST_ONCE if command.not_now else reasons.STOPPED_AT_MOST_ONCE
        self._end_occurrence(run, row, OccurrenceState.UNKNOWN, reason, error=command.error, held=held)
        if command.not_now:
            self._hold_limit(run, command)

    def _postpone(self, run: Run, job: Job, command: FailRun) -> None:
        """End a deferred run, and schedule the next attempt without counting this one against ``attempts_max``."""
        # A deferred run that reports no cost is free. With None, its whole allowance could be charged.
        self._runs.end(run, _reported_end(EndCause.DEFERRED, command, spent=command.spent or NOTHING))
        session = self._sessions.table[run.session]
        row = self._occurrences.with_timeline_entry(
            _count_deferral(self._runs.occurrence_of(run)),
            "run_ended",
            run=run.run,
            session=run.session,
            agent=session.agent,
            host=session.host,
            cause=EndCause.DEFERRED.value,
            reason=command.error[:TIMELINE_ERROR_MAX],
        )

        row = replace(row, needed=command.needed)
        if deferrals.backs_off(command, self._context.level):
            row = deferrals.count_in_a_row(row, command, self._context.now_ms, self._context.level)
        self._occurrences.postpone(row, job, run.started_ms, command, _agent_name(session))
        self._hold_limit(run, command)

    def _hold_limit(self, run: Run, command: FailRun) -> None:
        """Block the run's only shared limit for the delay of a deferral, so that all replicas wait."""
        if command.delay_source is not DelaySource.UNKNOWN:
            return  # A client that reports the delay's source blocks the right limit itself.
        is_budget_stop = bool(command.needed)
        if is_budget_stop:
            return
        # With several limits, it is not known which one caused the deferral.
        if command.retry_after_ms and len(run.limits) == 1:
            by = _agent_name(self._sessions.table[run.session])
            error = command.error[:TIMELINE_ERROR_MAX]
            self._shared_limits.hold_for((run.tenant, run.limits[0]), command.retry_after_ms, by, error)

    def _failure_result(self, run: Run) -> RunFailed:
        row = self._occurrences.table.get((run.tenant, run.job, run.due_ms, run.sequence))
        if row is None or row.state is not OccurrenceState.RETRYING:
            return RunFailed(retrying=False, retry_in_ms=0, revision=self._context.revision)
        retry_in_ms = max(0, row.ready_ms - self._context.now_ms)
        return RunFailed(retrying=True, retry_in_ms=retry_in_ms, revision=self._context.revision)

    def _why_no_retry(self, row: Occurrence, command: FailRun) -> str:
        """Return the reason why a failed attempt is not retried, or "" if it is retried."""
        job = self._jobs.table.get((row.tenant, row.job))
        if not command.retryable:
            return Why.NOT_RETRYABLE
        if job is None:
            return Why.NO_RETRIES
        # A stopped worker is no failure of the job, so ``on_failure`` does not apply to it.
        if not job.spec.retry.on_failure and not command.worker_stopped:
            return Why.NO_RETRIES
        stopped_before_start = command.worker_stopped and command.nothing_done
        return self._why_no_attempt(row, job, begun=not stopped_before_start)

    def _why_no_attempt(self, row: Occurrence, job: Job, *, begun: bool = True) -> str:
        """Return why the occurrence gets no further attempt, or "". ``begun`` is false if the last one did nothing."""
        if job.spec.delivery is Delivery.AT_MOST_ONCE and begun:
            return Why.AT_MOST_ONCE
        if row.despite_pause:  # A trigger that overrides a pause gets only one attempt.
            return Why.DESPITE_PAUSE
        if row.disturbed_in_a_row >= DISTURBED_MAX or row.disturbed >= DISTURBED_TOTAL_MAX:
            return Why.WORKERS_LOST
        if start_checks(self._context).is_over_cap(row, job):
            return Why.OVER_CAP
        return Why.ATTEMPTS_USED if row.attempts_counted >= job.spec.retry.attempts_max else ""

    def acknowledge(self, command: AcknowledgeInterrupt) -> Done | Rejected:
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        if not run.interrupt_cause:
            message = f"run {run.run} was not asked to stop: say how it ended"
            return reject(Reason.RUN_STALE, message, run=run.run)

        detail = command.detail[:TIMELINE_TEXT_MAX]
        row = self._occurrences.with_timeline_entry(
            self._runs.occurrence_of(run), "acknowledged", run=run.run, session=run.session, reason=detail
        )
        self._occurrences.put(row)
        self._runs.emit(Kind.RUN_INTERRUPT_ACKNOWLEDGED, run, cause=run.interrupt_cause, reason=detail)
        self._end_interrupted(
            run, acknowledged=True, spent=command.spent, in_doubt=command.in_doubt, causes=command.causes
        )
        return Done(revision=self._context.revision)

    # ---- interrupts ----------------------------------------------------------------------------------------------

    def interrupt_by_operator(self, command: InterruptRun) -> Done | Rejected:
        """Interrupt a run at an operator's request. A run that is already interrupted is left unchanged."""
        run = self._runs.table.get(command.run)
        if run is None or run.tenant != command.tenant:
            return run_not_found(command.run)
        self.interrupt(run.run, Why.OPERATOR, actor=command.actor, reason=command.reason)
        return Done(revision=self._context.revision)

    def cancel(self, command: CancelOccurrence) -> Done | Rejected:
        """Cancel one occurrence. A finished one is left unchanged."""
        key = (command.tenant, command.job, command.due_ms, command.sequence)
        self._occurrences.sweep_early(key)
        row = self._occurrences.table.get(key)
        if row is None:
            return occurrence_not_found(command.job)
        noted = self._occurrences.with_timeline_entry(row, "cancelled", actor=command.actor, reason=command.reason)
        run = self._runs.table.get(row.run)
        if row.state in WAITING:
            self._occurrences.end(noted, OccurrenceState.CANCELLED, Why.CANCELLED)
        elif row.held:
            self._holds.cancel(noted, command.actor, command.reason)
        elif run is not None and run.interrupt_cause == Why.TIMEOUT:
            # The run is already stopping, but a retry would follow its timeout.
            self._runs.put(replace(run, interrupt_cause=Why.CANCELLED.value, interrupt_reason=command.reason))
            self._occurrences.put(noted)
        elif run is not None:
            self.interrupt(run.run, Why.CANCELLED, actor=command.actor, reason=command.reason)
        return Done(revision=self._context.revision)

    def interrupt(self, name: str, why: Why, *, actor: str = "", reason: str = "", switch: str = "") -> None:
        """Ask a run to stop, and replace its timeout with the grace period. Only the first interrupt counts."""
        run = self._runs.table[name]
        if run.interrupt_cause:
            return

        context = self._context
        cause = why.value
        job = self._jobs.table[(run.tenant, run.job)]
        interrupted = replace(
            run,
            interrupt_cause=cause,
            interrupt_reason=reason,
            interrupt_switch=switch,
            interrupted_ms=context.now_ms,
            deadline_ms=context.now_ms + job.spec.interrupt_grace_ms,
        )
        self._runs.put(interrupted)
        self._deadlines.disarm(run.token)
        self._deadlines.arm(run.token, interrupted.deadline_ms)

        row = self._runs.occurrence_of(run)
        self._occurrences.put(
            self._occurrences.with_timeline_entry(
                row, "interrupted", run=name, session=run.session, cause=cause, actor=actor, reason=reason
            )
        )
        self._runs.emit(Kind.RUN_INTERRUPTED, interrupted, cause=cause, actor=actor, reason=reason)

    def kill(self, key: Key, switch: Switch) -> None:
        for run in self._runs.of_job(key):
            if run.interrupt_cause and not run.interrupt_switch and self._context.has(Feature.CANCELLATIONS):
                # The run is already stopping, but the kill has counted it and waits for its end.
                self._runs.put(replace(run, interrupt_switch=switch.switch))
            self.interrupt(run.run, Why.KILLED, actor=switch.actor, reason=switch.reason, switch=switch.switch)

    # ---- timeouts and lost holders -------------------------------------------------------------------------------

    def _due_ms(self, token: int) -> int | None:
        run = self._runs.table.get(f"r{token}")
        return None if run is None else run.deadline_ms

    def _on_deadline(self, token: int) -> None:
        """Interrupt a run that has timed out, or end an interrupted run whose grace period is over."""
        run = self._runs.table[f"r{token}"]
        if run.interrupt_cause:
            self._end_interrupted(run, acknowledged=False)
        else:
            self.interrupt(run.run, Why.TIMEOUT, reason=f"after {run.timeout_ms} ms")

    def ends_by(self, name: str, by_ms: int) -> int:
        """Return when the run's grace period ends if it is interrupted or times out by ``by_ms``, or else 0."""
        run = self._runs.table[name]
        if run.interrupt_cause:
            return run.deadline_ms  # The interrupt has replaced the timeout with the end of the grace period.
        grace_ms: int = self._jobs.table[(run.tenant, run.job)].spec.interrupt_grace_ms
        times_out = run.deadline_ms <= by_ms
        return run.deadline_ms + grace_ms if times_out else 0

    def end_session(self, ended: EndedSession) -> None:
        culprit = self._crashes.find_culprit(ended.session) if ended.expired else None
        for run in self._runs.of_session(ended.session):
            if run.interrupt_cause:
                self._end_interrupted(run, acknowledged=False)
            else:
                self._lose(run, is_culprit=run is culprit)

    def _lose(self, run: Run, *, is_culprit: bool) -> None:
        """End a run whose session has ended. The job's policy decides between a retry and an unknown outcome."""
        self._runs.end(run, RunEnd(EndCause.LOST, acknowledged=False))
        row = self._runs.occurrence_of(run)
        job = self._jobs.table[(run.tenant, run.job)]
        if self._context.has(Feature.LOST_WORKERS):
            row = _count_disturbed(row)

        policy = job.spec.on_holder_loss
        if run.undelivered and row.disturbed_in_a_row < DISTURBED_MAX:
            # The worker never received the run, so even an at-most-once occurrence can safely start again.
            self._retry(row, run, EndCause.NOT_DELIVERED, 0)
            return
        if is_culprit:
            self._end_occurrence(run, row, OccurrenceState.UNKNOWN, reasons.CRASHED, held=True)
            return
        why_not = ""
        if policy is HolderLoss.RETRY:
            why_not = self._why_no_attempt(row, job)
            if not why_not:
                self._retry(row, run, EndCause.LOST, _wait_after_disturbance(row, job))
                return

        reason = reasons.write(Why.HOLDER_LOST, why_not)
        held = policy is HolderLoss.HOLD_FOR_PERSON
        self._end_occurrence(run, row, OccurrenceState.UNKNOWN, reason, held=held)

    def forget_outcomes(self) -> None:
        """End all runs after a restore from a backup, and hold the affected occurrences for review.

        This holds every started occurrence and all accepted work (such as triggers). The work may have continued after
        the backup was taken, so only an operator can determine its outcome.
        """
        reason = reasons.write(Why.RESTORED)
        self._holds.hold_for_operator(reason)
        for run in list(self._runs.table.values()):
            # The old cluster may have delivered the run after the backup, so its allowance must be charged.
            self._runs.end(replace(run, undelivered=False), RunEnd(EndCause.LOST, acknowledged=False), reason)
        for key in self._occurrences.jobs_with_unfinished("", ""):
            self._occurrences.hold_restored(key)

    def _end_interrupted(
        self,
        run: Run,
        *,
        acknowledged: bool,
        error: str = "",
        spent: Cost | None = None,
        in_doubt: Cost = NOTHING,
        causes: Causes = (),
    ) -> None:
        """End an interrupted run, and retry or end its occurrence according to the cause of the interrupt.

        Without an acknowledgement, the work may still be running.
        """
        cause = run.interrupt_cause
        end_cause = EndCause.TIMEOUT if cause == Why.TIMEOUT else EndCause.INTERRUPTED
        reason = cause if acknowledged else reasons.write(cause, reasons.NO_ACKNOWLEDGEMENT)
        end = RunEnd(end_cause, acknowledged, spent, in_doubt, causes)
        self._runs.end(run, end, reason)
        if acknowledged and self._stop_for_doubts(run, error):
            return
        self._retry_or_end_interrupted(run, reason, error, acknowledged=acknowledged)
        row = self._occurrences.table.get((run.tenant, run.job, run.due_ms, run.sequence))
        if cause == Why.TIMEOUT and (row is None or not row.held):
            self._health.count_failure(run, reason, self._backoff.next_delay_ms)

    def _retry_or_end_interrupted(self, run: Run, reason: str, error: str, *, acknowledged: bool) -> None:
        """Retry the occurrence of a run that has timed out, if its job allows that. Otherwise end the occurrence."""
        is_timeout = run.interrupt_cause == Why.TIMEOUT
        row = self._runs.occurrence_of(run)
        job = self._jobs.table.get((run.tenant, run.job))
        if is_timeout and job is not None and self._may_retry_timeout(row, job):
            # A run that hangs must not also make the job skip its next occurrence.
            blocks_next_occurrence = self._occurrences.is_overtaken(row)
            if not blocks_next_occurrence:
                self._retry(row, run, reason, backoff_ms(job.spec.retry, row), error=error)
                return
            if acknowledged:  # Otherwise the reason must still state that the acknowledgement is missing.
                reason = reasons.write(Why.TIMEOUT, "the next due time has come")

        if acknowledged:
            state = OccurrenceState.FAILED if is_timeout else OccurrenceState.CANCELLED
            held = False
        else:
            state = OccurrenceState.UNKNOWN  # The work may still be running.
            held = job is not None and _holds_unknown_outcome(job) and self._context.has(Feature.LOST_WORKERS)
        self._end_occurrence(run, row, state, reason, error=error, held=held)

    def _may_retry_timeout(self, row: Occurrence, job: Job) -> bool:
        return job.spec.retry.on_timeout and not self._why_no_attempt(row, job)

    def _retry(self, row: Occurrence, run: Run, cause: str, wait_ms: int, *, error: str = "") -> None:
        self._occurrences.retry(self._with_run_end(row, run, cause, error), wait_ms, error=error)

    def _with_run_end(self, row: Occurrence, run: Run, cause: str, error: str) -> Occurrence:
        return self._occurrences.with_timeline_entry(
            row, "run_ended", run=run.run, session=run.session, cause=str(cause), reason=error[:TIMELINE_ERROR_MAX]
        )

    def _end_occurrence(self, run: Run, row: Occurrence, state: OccurrenceState, reason: str, **outcome: Any) -> int:
        return self._occurrences.end(row, state, reason, run=run.run, session=run.session, **outcome)


def _agent_name(session: Session) -> str:
    name = session.agent or session.session
    return f"{name} on {session.host}" if session.host else name


def _timed_out_before_start(run: Run, command: FailRun) -> bool:
    """Return whether the run timed out before its holder could start it."""
    return run.interrupt_cause == Why.TIMEOUT and command.worker_stopped and command.nothing_done


def _count_disturbed(row: Occurrence) -> Occurrence:
    """Count an attempt whose worker was stopped or lost. Such an attempt does not count against ``attempts_max``."""
    return replace(row, disturbed=row.disturbed + 1)


def _count_deferral(row: Occurrence) -> Occurrence:
    """Count a deferred attempt. Such an attempt does not count against ``attempts_max``."""
    return replace(row, postponed=row.postponed + 1)


def _holds_unknown_outcome(job: Job) -> bool:
    """Return whether the job is at-most-once and its policy is to hold unknown outcomes for review."""
    once = job.spec.delivery is Delivery.AT_MOST_ONCE
    return once and job.spec.on_holder_loss is HolderLoss.HOLD_FOR_PERSON


def _wait_after_disturbance(row: Occurrence, job: Job) -> int:
    """Return the delay before retrying an attempt whose worker was stopped or lost.

    The first retry is immediate. Later retries back off, so that a run that crashes its workers cannot quickly take
    down the whole fleet.
    """
    if row.disturbed_in_a_row <= 1:
        return 0
    return max(backoff_ms(job.spec.retry, row, step=row.disturbed_in_a_row - 1), DISTURBED_WAIT_MS)


def _reported_end(cause: EndCause, command: FailRun, *, spent: Cost | None) -> RunEnd:
    """Return an end that the holder itself has reported. ``spent`` is None if the run's cost is unknown."""
    return RunEnd(cause, acknowledged=True, spent=spent, in_doubt=command.in_doubt, causes=command.causes)
