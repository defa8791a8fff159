"""Holds: how a held or UNKNOWN occurrence gets an outcome or another attempt, and how failed work is given up.

Rules
  * An operator can resolve an unknown outcome, or retry the occurrence unless a kill switch covers the job. The command
    must name the occurrence's last attempt, so a stale decision is rejected. Such a retry passes the checks of
    repeats.py, and itself confirms that an at-most-once handler may start again.
  * Resolving a failed or missed occurrence as failed gives it up. It keeps its state, error, payload and end time, but
    no longer needs attention, or counts among the job's failed triggers.
  * An occurrence that stops its group (trigger_groups.py) is resolved like an unknown one, whatever its outcome.
  * An effect is in doubt if nobody knows whether it happened. An occurrence that is held for such effects continues
    automatically once all of them are resolved. If the occurrence was cancelled or its job was deleted, or if
    repeats.py finds an obstacle, it ends as cancelled instead.
  * An operator who gives the occurrence an outcome thereby declines the holds of its whole path (records.py).
  * An at-most-once occurrence, or an occurrence under a kill switch, stays held until an operator continues it.
  * A cancellation ends a hold only if that hides nothing. It waits for every effect that is in doubt or in progress,
    and leaves the hold to an operator if the handler may have done work without a record.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import Resolution, ResolveRecord, SwitchMode
from sidecar.core.coordination.record_rows import ProgressKey
from sidecar.core.coordination.switches import Switches
from sidecar.core.jobs import reasons
from sidecar.core.jobs.commands import OccurrenceResolution, ResolveOccurrence
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, append_to_timeline, is_canary, progress_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.repeats import CONFIRMED, Repeats, facts_of
from sidecar.core.jobs.specification import Delivery
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, job_not_found, reject

# The reasons of holds whose work may have happened without a record.
_UNRECORDED = (Why.HOLDER_LOST, Why.AT_MOST_ONCE, Why.RECORD_UNKNOWN, Why.REPEAT, Why.RESTORED)


class Holds(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._switches = context.part(Switches)
        self._occurrences = context.part(Occurrences)
        self._repeats = context.part(Repeats)
        self._records = context.part(JobRecords)

    def handlers(self) -> Handlers:
        return {ResolveOccurrence: self.resolve}

    def resolve(self, command: ResolveOccurrence) -> Done | Rejected:
        """Apply an operator's decision about an unknown outcome: succeeded, failed, or another attempt."""
        self._occurrences.sweep_early((command.tenant, command.job, command.due_ms, command.sequence))
        row = self._occurrences.table.get((command.tenant, command.job, command.due_ms, command.sequence))
        if row is None:
            return occurrence_not_found(command.job)
        refusal = self._check_resolution(row, command)
        if refusal is not None:
            return refusal
        ended_for = reasons.write(Why.RESOLVED, subject=command.actor)
        if self._gives_up(row, command):
            return Done(revision=self._give_up(replace(row, reason=ended_for), command))
        retry = command.resolution is OccurrenceResolution.RETRY
        state = OccurrenceState.RETRYING if retry else OccurrenceState[command.resolution.name]
        keeps_error = state is row.state and not command.error  # A failure that stopped its group is given up.
        row = replace(row, result=command.result, error=row.error if keeps_error else command.error)
        if retry:
            row = row.without_kept_payload(self._jobs.table[row.tenant, row.job].spec)
        self._decline_path_holds(row, command)
        return Done(revision=self._leave_unknown(row, state, ended_for, command.actor, command.reason))

    def _gives_up(self, row: Occurrence, command: ResolveOccurrence) -> bool:
        is_open_failure = row.state in (OccurrenceState.FAILED, OccurrenceState.MISSED) and not row.is_resolved
        as_failed = command.resolution is OccurrenceResolution.FAILED
        return is_open_failure and not row.held and as_failed and self._context.has(Feature.SPARED_WORK)

    def _give_up(self, row: Occurrence, command: ResolveOccurrence) -> int:
        facts = {"cause": row.state.name.lower(), "actor": command.actor, "reason": command.reason}
        row = self._occurrences.with_timeline_entry(row, "resolved", **facts)
        self._occurrences.put(row)
        for listener in self._context.parts(JobListener):
            listener.on_occurrence_resolved(row)
        return self._occurrences.emit(Kind.OCCURRENCE_RESOLVED, row, **facts)

    def cancel(self, row: Occurrence, actor: str, reason: str) -> None:
        """Cancel a held occurrence now, or once all its effects have an outcome."""
        held_for = reasons.parse(row.reason)
        if row.attempt and self._occurrences.may_have_doubts(row):
            if not row.cancelled_for and held_for.why is not Why.RESTORED:
                stored = reasons.IN_DOUBT_CANCELLED if self._records.doubts(progress_key(row)) else row.reason
                self._occurrences.put(replace(row, cancelled_for=Why.CANCELLED.value, reason=stored))
        elif row.cancelled_for or not (held_for.why in _UNRECORDED or held_for.unacknowledged):
            self._leave_unknown(row, OccurrenceState.CANCELLED, Why.CANCELLED, actor, reason)

    def finish_cancellations(self, occurrence: ProgressKey, actor: str, reason: str) -> None:
        """End the cancelled occurrences that were held for effects, if all of those now have an outcome."""
        for row in self._occurrences.sharing_progress(occurrence):
            if row.cancelled_for == Why.CANCELLED:
                self.cancel(row, actor, reason)

    def _decline_path_holds(self, row: Occurrence, command: ResolveOccurrence) -> None:
        """Decline the open questions about leaving the recorded path, because the whole occurrence is decided."""
        for hold in self._records.open_path_holds(progress_key(row)):
            decision = ResolveRecord(
                tenant=hold.tenant,
                key=hold.key,
                attempt=hold.attempt,
                resolution=Resolution.FAILED,
                error=hold.error,
                actor=command.actor,
                reason=command.reason,
            )
            self._records.resolve(decision)

    def _leave_unknown(self, row: Occurrence, state: OccurrenceState, ended_for: str, actor: str, reason: str) -> int:
        """Give a held or unknown occurrence another attempt (RETRYING), or an outcome.

        ``ended_for`` becomes the reason of that outcome. ``actor`` and ``reason`` go into the timeline and the event,
        whose revision is returned.
        """
        cause = "retry" if state is OccurrenceState.RETRYING else state.name.lower()
        step = self._occurrences.new_timeline_entry("resolved", row.attempt, cause=cause, actor=actor, reason=reason)
        row = replace(row, held=False, surplus=False, resumable=False, cancelled_for="")
        row = replace(row, steps=append_to_timeline(row.steps, step))
        key = (row.tenant, row.job)
        self._jobs.count(key, row.state.name.lower(), -1)  # The occurrence no longer has that outcome.

        if state is OccurrenceState.RETRYING:
            self._queue_next_attempt(row)
        else:
            ended = self._occurrences.put_ended(row, state, ended_for)
            for listener in self._context.parts(JobListener):
                listener.on_occurrence_resolved(ended)

        revision = self._occurrences.emit(Kind.OCCURRENCE_RESOLVED, row, cause=cause, actor=actor, reason=reason)
        self._occurrences.trim_history(key)
        return revision

    def _queue_next_attempt(self, row: Occurrence) -> None:
        key = (row.tenant, row.job)
        # The job's canary rollout may have changed while the occurrence was held.
        canary = is_canary(self._jobs.table[key].spec, *key, row.due_ms)
        ready_ms = self._context.now_ms
        if row.reason == Why.IN_DOUBT:
            ready_ms = max(ready_ms, row.ready_ms)  # The delay of a deferral before the hold still applies.
        elif row.reason == reasons.CRASHED:
            row = replace(row, disturbed_before_progress=row.disturbed)  # Its crashes no longer count.
        again = replace(row, state=OccurrenceState.RETRYING, canary=canary, reason="", ready_ms=ready_ms)
        self._occurrences.queue(replace(again, ended_ms=0, ended_wall_ms=0, expires_ms=0))

    def on_doubts_settled(self, occurrence: ProgressKey, actor: str, reason: str) -> None:
        """Continue an occurrence once none of its effects is in doubt any more, unless an operator must decide."""
        self._occurrences.sweep_early(occurrence)
        self.finish_cancellations(occurrence, actor, reason)
        for row in self._occurrences.sharing_progress(occurrence):
            if not row.held or reasons.parse(row.reason).why is not Why.IN_DOUBT or row.cancelled_for == Why.CANCELLED:
                continue
            job = self._jobs.table.get((row.tenant, row.job))
            switch = self._switches.effective(row.tenant, row.job)
            # ``cancelled_for`` is the reason of a cancellation that had to wait for the doubts.
            if row.cancelled_for or job is None:
                self._leave_unknown(row, OccurrenceState.CANCELLED, row.cancelled_for or Why.JOB_DELETED, actor, reason)
            elif self._check_repeat(row) is not None:
                # Another occurrence of the same due time, such as a backfill, may have done the work.
                self._leave_unknown(row, OccurrenceState.CANCELLED, reasons.write(Why.REPEAT), actor, reason)
            elif job.spec.delivery is Delivery.AT_MOST_ONCE:
                # Here and under a kill, the occurrence stays held, and its new reason tells the operator why.
                self._occurrences.put(replace(row, reason=reasons.SETTLED_AT_MOST_ONCE))
            elif switch is not None and switch.mode is SwitchMode.KILL:
                self._occurrences.put(replace(row, reason=reasons.SETTLED_KILLED))
            else:
                why = f"the last doubt was settled ({reason})"
                self._leave_unknown(replace(row, result=b"", error=""), OccurrenceState.RETRYING, "", actor, why)

    def hold_for_operator(self, reason: str) -> None:
        """Require an operator's decision for every occurrence that is held for effects in doubt.

        These occurrences no longer continue automatically when their effects are resolved.
        """
        for row in self._occurrences.list_undone_by_restore():
            if row.held and row.reason == Why.IN_DOUBT:
                self._occurrences.put(replace(row, reason=reason))

    def _check_resolution(self, row: Occurrence, command: ResolveOccurrence) -> Rejected | None:
        facts = facts_of(row)
        if row.state is not OccurrenceState.UNKNOWN and not row.held and not self._gives_up(row, command):
            message = f"only an unknown outcome can be resolved, and this one is {row.state.name.lower()}"
            return Rejected(reason=Reason.OCCURRENCE_NOT_HELD, message=message, facts=facts)
        if row.attempt != command.attempt:
            message = f"attempt {command.attempt} is not its last one, which is {row.attempt}"
            return Rejected(reason=Reason.ATTEMPT_STALE, message=message, facts=facts)
        if command.resolution is not OccurrenceResolution.RETRY:
            return None
        if (row.tenant, row.job) not in self._jobs.table:
            return job_not_found(row.job)
        return self._check_repeat(row) or self._switches.check_kill(row.tenant, row.job)

    def _check_repeat(self, row: Occurrence) -> Rejected | None:
        """Return a rejection if continuing the occurrence could repeat work of its due time (repeats.py)."""
        if not self._context.has(Feature.SAFE_REPEATS):
            return None
        return self._repeats.refusal(row, self._occurrences.sharing_progress(progress_key(row)), CONFIRMED)


def occurrence_not_found(job: str) -> Rejected:
    message = f"job {job} has no such occurrence: it never was, or its history is over"
    return reject(Reason.OCCURRENCE_NOT_FOUND, message, job=job)
