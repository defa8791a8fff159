"""Retries by command: an occurrence that ended with work left continues with new attempts.

Rules
  * The occurrence keeps its idempotency key, payload, checkpoint, steps and effects, so finished work is not repeated.
    Without a payload of its own, it gets the job's newest, so that a corrected job can be retried.
  * It is queued again as accepted work (occurrences.py), with all attempts of the job's current retry policy. During a
    pause or a drain, the occurrence waits. During a kill, the retry is rejected.
  * A retry is rejected if the payload and checkpoint are gone, or if repeats.py finds an obstacle: an effect is in
    doubt, or another occurrence of the same due time has succeeded, is unfinished or is forgotten.
  * The disk can hold far more failures than the memory. So a sealed one (sealing.py) is not retried while the
    occurrences or their data are at their limit, or while steps or records fill two thirds of theirs.
  * An at-most-once occurrence that may have started runs again only if the command explicitly asks for that.
  * An operator can drop a stored step and the later ones (steps.py). That is rejected if a checkpoint followed the
    step, because the handler would continue with what it made of the old result.
  * A success can be retried if it left effects not done. Its result is dropped, and its runs get ``succeeded_token``.
  * An agent may retry only failed and missed occurrences. Any other outcome either resulted from an operator's decision
    or requires one. An approval does not cover an agent's retry: if the job needs approvals, it asks again.
  * A *wake* only ends the delay of a deferral, or of the handler's own deferral at the end of the active run. Every
    check before a start still applies, so agents may wake. A wake that changes nothing leaves no timeline entry.

Terms
  * ``nothing_since_backup`` is an operator's statement that no unrecorded effect happened before the last restore.
  * ``REVIEWED`` and ``CONFIRMED`` are sets of obstacles to waive. Only the second includes at-most-once delivery.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.switches import Switches
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs import reasons
from sidecar.core.jobs.commands import RetryOccurrence
from sidecar.core.jobs.holds import occurrence_not_found
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import (
    UNFINISHED,
    Occurrence,
    OccurrenceKey,
    OccurrenceState,
    Origin,
    ResultType,
    is_canary,
    progress_key,
)
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.reasons import Why
from sidecar.core.jobs.repeats import (
    CONFIRMED,
    REVIEWED,
    Repeats,
    are_marked,
    facts_of,
    may_have_started,
    not_retryable,
)
from sidecar.core.jobs.specification import STARTING_DEADLINE_MAX_MS
from sidecar.core.jobs.steps import Steps
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Done, Reason, Rejected, StepsDropped, job_not_found

# Recent history takes up to half of a limit on memory, and the retried runs need space to continue.
FREE_PART = 3


class Retries(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._switches = context.part(Switches)
        self._occurrences = context.part(Occurrences)
        self._repeats = context.part(Repeats)
        self._restoration = context.part(Restoration)
        self._steps = context.part(Steps)

    def handlers(self) -> Handlers:
        return {RetryOccurrence: self.retry}

    def check_memory(self, tenant: str) -> Rejected | None:
        """Return a rejection if a sealed occurrence must stay so for now. Call this before it is recalled."""
        usage = self._context.part(Tenants).usage
        for each in (usage["step_bytes"], usage["live_records"], usage["live_record_bytes"]):
            most = each.limit - each.limit // FREE_PART
            if each.total > most:
                return each.reject_at(most, "the retry does not fit until more work has finished")
        return usage["occurrences"].refusal(tenant) or self._occurrences.free_bytes_for(tenant, 1)

    def retry(self, command: RetryOccurrence) -> Done | Rejected:
        """Queue an ended occurrence again with all its attempts, after dropping any steps that the command names."""
        self._occurrences.sweep_early(key_of(command))
        by = self._context.by
        # Only an audited request has an author. Any other request is not restricted.
        role = Role.OPERATOR if by is None else by.role
        row = self.check(command, role, self._occurrences.table.get(key_of(command)))
        if isinstance(row, Rejected):
            return row
        if command.wake:
            self._wake(row, command)
            return Done(revision=self._context.revision)

        key = (row.tenant, row.job)
        # The retry withdraws the outcome from the job's totals, so that each occurrence counts once.
        is_withdrawn = row.state in (OccurrenceState.UNKNOWN, OccurrenceState.SUCCEEDED)
        if self._context.has(Feature.RETRIED_TOTALS):
            is_withdrawn |= self._jobs.table[key].has_counted(row.ended_ms, row.ended_wall_ms)
        if is_withdrawn:
            self._jobs.count(key, row.state.name.lower(), -1)

        step = self._steps.of(progress_key(row)).get(command.drop_from_step)
        dropped = 0
        name = ""
        if step is not None:
            dropped = self._steps.drop_since(step)
            # A key can name a customer, and the audit log outlasts an erasure.
            name = step.name or ("an unnamed step" if self._context.has(Feature.ERASED_KEYS) else step.key)

        row = self._occurrences.with_timeline_entry(
            row, "retried", cause=name, actor=command.actor, reason=command.reason
        )
        row = self._reopened(row, command, role)
        self._occurrences.queue(replace(row, parked=self._occurrences.is_switched_off(row)))
        revision = self._occurrences.emit(
            Kind.OCCURRENCE_RESOLVED, row, cause="retry", actor=command.actor, reason=command.reason
        )
        if dropped:
            return StepsDropped(revision=revision, summary=f"steps dropped: {dropped}, starting with {name}")
        return Done(revision=revision)

    def _wake(self, row: Occurrence, command: RetryOccurrence) -> None:
        now_ms = self._context.now_ms
        has_effect = row.ready_ms > now_ms if row.is_deferred else bool(row.run) and not row.woken
        if has_effect:
            row = self._occurrences.with_timeline_entry(row, "woken", actor=command.actor, reason=command.reason)
            self._occurrences.put(replace(row, woken=True, ready_ms=min(row.ready_ms, now_ms)))

    def _reopened(self, row: Occurrence, command: RetryOccurrence, role: Role) -> Occurrence:
        """Return the row without its outcome, with a new deadline and restarted counts of attempts."""
        key = (row.tenant, row.job)
        now_ms = self._context.now_ms
        row = row.without_kept_payload(self._jobs.table[key].spec)
        return replace(
            row,
            state=OccurrenceState.PENDING,
            reason="",
            result=b"",
            result_type=ResultType.INFERRED if row.state is OccurrenceState.SUCCEEDED else row.result_type,
            error="",
            held=False,
            surplus=False,
            resumable=False,
            cancelled_for="",
            capped_by_unconfirmed=False,
            despite_pause=False,
            # An earlier approval does not cover an agent's retry.
            approved_revision=row.approved_revision if role >= Role.OPERATOR else 0,
            awaits_report=False,
            shadow=False,
            canary=is_canary(self._jobs.table[key].spec, *key, row.due_ms),
            ready_ms=now_ms,
            start_by_ms=now_ms + STARTING_DEADLINE_MAX_MS,
            ended_ms=0,
            ended_wall_ms=0,
            expires_ms=0,
            retries=row.retries + 1,
            attempts_before_retry=row.attempts_before_retry + row.attempts_counted,
            disturbed_before_progress=row.disturbed,
            deferrals_in_a_row=0,
            nothing_since_backup=row.nothing_since_backup or command.nothing_since_backup,
        )

    def check(self, command: RetryOccurrence, role: Role, row: Occurrence | None) -> Occurrence | Rejected:
        """Return the occurrence that the command would retry, or the rejection for a caller with ``role``."""
        if row is None:
            return occurrence_not_found(command.job)
        row = self._occurrences.as_swept(row)  # A dry run cannot sweep early.
        if command.wake:
            return row
        if command.attempt not in (None, row.attempt):
            message = f"attempt {command.attempt} is not the occurrence's last attempt, which is {row.attempt}"
            return Rejected(reason=Reason.ATTEMPT_STALE, message=message, facts=facts_of(row))
        refusal = self.check_occurrence(row)
        if refusal is not None:
            return refusal

        if role < Role.OPERATOR and _needs_operator(row, command):
            message = f"this retry needs the role operator, and the caller has {role.name.lower()}"
            return Rejected(reason=Reason.OCCURRENCE_PROTECTED, message=message, facts=facts_of(row))
        predates_earlier_restore = 0 < row.due_ms <= self._restoration.earlier_wall_ms
        if command.nothing_since_backup and predates_earlier_restore:
            message = "the occurrence was due before an earlier restore, which may have lost some of its effects too"
            return not_retryable(row, "earlier_restore", message)
        if command.drop_from_step:
            refusal = self.check_drop(row, command.drop_from_step)
            if refusal is not None:
                return refusal
        if refusal := self._check_at_most_once(row, command):
            return refusal
        return row

    def _check_at_most_once(self, row: Occurrence, command: RetryOccurrence) -> Rejected | None:
        """Return a rejection if at-most-once work may have started, and the command does not confirm a repeat."""
        if command.repeat_at_most_once:
            return None
        if not self._context.has(Feature.SAFE_REPEATS):
            return self._repeats.refusal(row, [row], REVIEWED)
        # After a restore, the work may have started in the old cluster, unless the operator states that it has not.
        restored = self._restoration.may_have_run(row) and not command.nothing_since_backup
        return self._repeats.refusal(row, self._sharing_progress(row), REVIEWED, restored=restored)

    def may_have_started(self, row: Occurrence) -> bool:
        """Return the answer that users get. It is true whenever an at-most-once retry must be confirmed."""
        # These holds are themselves evidence, even where a retry needs no confirmation.
        if row.held and reasons.parse(row.reason).why in (Why.RECORD_UNKNOWN, Why.RESTORED, Why.REPEAT):
            return True
        # An attempt of its own saves the search. A trigger that has just left the history is not found.
        rows = [row] if row.attempt else self._sharing_progress(row) or [row]
        restored = self._restoration.may_have_run(row)
        return may_have_started(rows, forgotten=are_marked(rows, row.due_ms), restored=restored)

    def _sharing_progress(self, row: Occurrence) -> list[Occurrence]:
        return [self._occurrences.as_swept(each) for each in self._occurrences.find_group(progress_key(row))]

    def check_drop(self, row: Occurrence, key: str) -> Rejected | None:
        """Return a rejection if a retry cannot drop the step ``key`` and the steps after it."""
        step = self._occurrences.find_steps(progress_key(row)).get(key)
        if step is None or step.result is None:
            return not_retryable(
                row, "no_step", "the occurrence has no stored result of that step, so a plain retry runs it again"
            )
        rows = self._occurrences.find_group(step.occurrence)
        if any(each.checkpoint and each.checkpoint_revision >= step.revision for each in rows):
            message = (
                "a checkpoint was saved after that step, and the retry would continue from it: choose a later step"
            )
            return not_retryable(row, "checkpoint", message)
        return None

    def check_occurrence(self, row: Occurrence) -> Rejected | None:
        """Return the rejection that any caller would get for a retry of this occurrence, or None."""
        if row.state in UNFINISHED:
            return not_retryable(row, "state", "the occurrence has not ended")
        # Only a success that has left effects not done has a ``succeeded_token``.
        if row.state is OccurrenceState.SUCCEEDED and not row.succeeded_token:
            return not_retryable(row, "state", "the occurrence has succeeded")
        if not self._context.has(Feature.ACCEPTED_WORK):
            return not_retryable(
                row,
                "feature_level",
                f"a retry needs feature level {Feature.ACCEPTED_WORK}: finish the cluster's upgrade",
            )
        if (row.tenant, row.job) not in self._jobs.table:
            return job_not_found(row.job)
        if row.count > 1:
            return not_retryable(row, "range", f"this entry stands for {row.count} missed due times: backfill them")
        if not _has_inputs(row):
            prefix = "limits_" if self._context.has(Feature.FIXED_LIMIT_NOTES) else ""
            message = (
                "the occurrence's payload and checkpoint are gone: it ended before feature level "
                f"{Feature.ACCEPTED_WORK}, or they were evicted at the limit {prefix}job_bytes_max"
            )
            return not_retryable(row, "records_gone", message)

        # At-most-once delivery is waived here, because that check depends on the command.
        if refusal := self._repeats.refusal(row, self._sharing_progress(row), CONFIRMED):
            return refusal
        return self._switches.check_kill(row.tenant, row.job)


def key_of(command: RetryOccurrence) -> OccurrenceKey:
    return command.tenant, command.job, command.due_ms, command.sequence


def _has_inputs(row: Occurrence) -> bool:
    """Return whether the row still has its payload and checkpoint, or never had either."""
    has_kept_them = row.resumable or row.state is OccurrenceState.UNKNOWN
    never_had_any = not row.attempt and row.origin is not Origin.TRIGGER
    return has_kept_them or never_had_any


def _needs_operator(row: Occurrence, command: RetryOccurrence) -> bool:
    """Return whether an agent may not request this retry, because it risks a repeat or overrides a decision."""
    if command.repeat_at_most_once or command.nothing_since_backup or command.drop_from_step:
        return True
    decided = reasons.parse(row.reason).why in (Why.NOT_APPROVED, Why.RESOLVED)
    return decided or row.state not in (OccurrenceState.FAILED, OccurrenceState.MISSED)
