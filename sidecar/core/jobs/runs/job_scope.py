"""Job scope: an effect that happens once across all occurrences of its job.

Example: an hourly job emails each new customer, and still finds Ann at 10:00 after it has welcomed her at 09:00. An
ordinary effect belongs to one occurrence, so she would get a second email. With job scope, the run of 10:00 finds the
record of 09:00, and gets its result instead.

Rules
  * The effect is an ordinary record of the occurrence that began it. It is kept for at least 30 days after its outcome,
    however full the store is. scope_index.py finds it, and keeps it longer for a replay.
  * An occurrence's own record answers first, unless it is retryable. Next comes another occurrence's: a completed one,
    a doubt, a running one, a failed one. A hold that stands for an earlier effect counts like any other record.
  * Another occurrence's doubt rejects the call as *claimed*. So do its requests for approval (approvals/claims.py).
    The caller gets no record, so only the other occurrence is held or waits.
  * If another occurrence's try may have happened, the new attempt continues its numbers, so the client uses its lookup.
  * A record gets job scope as soon as a call with job scope finds it. An occurrence that has such a record, or has
    received one, uses job scope even if its next worker still has the older code.
  * A restore forgets the effects that followed the backup, and a new occurrence repeats them. For 30 days, an effect
    that has a lookup therefore starts with attempt 2.

Terms
  * A *lookup* is the client's check whether an effect has happened. Such an effect has the policy ``OwnerLoss.RETRY``.
  * A *loan* records that an occurrence has received the outcome of another occurrence's record.
"""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import asdict, replace

from sidecar.core.coordination.commands import BeginRecord, OwnerLoss
from sidecar.core.coordination.record_rows import ProgressKey, Record, RecordState
from sidecar.core.coordination.records import reject_other_payload
from sidecar.core.coordination.restored import Restoration
from sidecar.core.jobs.interfaces import start_checks
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.runs.commands import ActionRequest
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.scope_index import ScopeIndex
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import RETENTION_LONG_MS
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, RecordBegun, RecordShared, Rejected, reject

_PRECEDENCE = (RecordState.COMPLETED, RecordState.UNKNOWN, RecordState.IN_PROGRESS, RecordState.FAILED)


class JobScope(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._index = context.part(ScopeIndex)
        self._runs = context.part(Runs)
        self._restoration = context.part(Restoration)

    def is_inherited(self, occurrence: ProgressKey, key: str) -> bool:
        """Return whether the effect already has job scope in this occurrence, which then also binds older code.

        It has if the occurrence's own record has job scope, or if it has received another occurrence's outcome.
        """
        tenant, _, _, _ = occurrence
        own = self._records.find(tenant, key)
        if own is not None and own.has_job_scope:
            return True
        if not self._index.has_loans(occurrence):
            return False
        others = self._index.list_others(occurrence, key)
        return any(self._index.has_lent(each, occurrence) for each in others)

    def begin(self, command: BeginRecord, run: Run | None, first_key: str) -> RecordBegun | Rejected:
        """Begin an effect with job scope, unless an occurrence of the job has already started or claimed it."""
        if refusal := self._records.check_caller(command):
            return refusal
        if run is None:
            return reject(
                Reason.RUN_NOT_FOUND, "the effect has job scope, and its key belongs to no run of the session"
            )

        occurrence = progress_key(run)
        own = self._records.find(command.tenant, command.key)
        others = self._index.list_others(occurrence, command.key)
        # These records may come from older code, in which the effect had no job scope yet.
        if own is not None:
            self._records.add_job_scope(own)
        for record in others:
            self._records.add_job_scope(record)

        if own is not None and own.state is not RecordState.RETRYABLE:
            return self._records.begin(command)  # This starts nothing, and answers from the occurrence's own record.
        if other := self.find_answer(occurrence, command.key):
            return self._share(other, command, occurrence)
        if claim := self._find_claim(run, command.key):
            return claim
        if command.peek:  # The caller wants only a known outcome, and no new attempt.
            return reject(Reason.RECORD_NOT_FOUND, "no occurrence of the job has an outcome for this effect")
        return self._begin_attempt(command, run.job, others, first_key)

    def _begin_attempt(
        self, command: BeginRecord, job: str, others: Iterable[Record], first_key: str
    ) -> RecordBegun | Rejected:
        """Begin an attempt that continues the numbering of ``others``, the other occurrences' tries of the effect."""
        # An attempt number above 1 makes the client look up whether the effect has already happened.
        tries = [each.attempt for each in others if each.needs_lookup]
        if command.owner_loss is OwnerLoss.RETRY and self._was_restored_recently():
            tries.append(1)  # The restore may have lost an attempt.
        command = replace(command, retention_ms=max(command.retention_ms, RETENTION_LONG_MS))
        return self._records.begin_effect(command, job, earlier_tries=max(tries, default=0), first_key=first_key)

    def find_answer(self, occurrence: ProgressKey, key: str) -> Record | None:
        """Return another occurrence's record of the same effect, or None. Retryable records do not count.

        Of several, prefer a completed one, then one in doubt, a running one and a failed one. The oldest wins a tie.
        """
        others = (each for each in self._index.list_others(occurrence, key) if each.state in _PRECEDENCE)
        return min(others, key=lambda each: (_PRECEDENCE.index(each.state), each.begun_ms), default=None)

    def is_taken_over(self, occurrence: ProgressKey, key: str) -> bool:
        """Return whether another occurrence has the effect with job scope as completed, running or in doubt."""
        other = self.find_answer(occurrence, key)
        return other is not None and other.has_job_scope and other.state is not RecordState.FAILED

    def is_too_late(self, run: Run, request: ActionRequest) -> bool:
        """Return whether another occurrence has begun or requested the effect since the run looked for it."""
        if not request.job_scope:
            return False
        return bool(self.find_answer(progress_key(run), request.effect) or self._find_claim(run, request.effect))

    def _find_claim(self, run: Run, key: str) -> Rejected | None:
        return start_checks(self._context).find_claim(self._runs.occurrence_of(run), key)

    def _share(self, record: Record, command: BeginRecord, borrower: ProgressKey) -> RecordShared | Rejected:
        """Answer ``borrower`` from another occurrence's record. An outcome is then kept for the borrower's replays."""
        assert record.effect is not None
        if record.fingerprint != command.fingerprint:
            return reject_other_payload()
        if record.state is RecordState.UNKNOWN:
            return reject_as_claimed("doubt", record.effect.occurrence, record.key)
        if record.state is not RecordState.IN_PROGRESS:
            refusal = self._index.lend(record, borrower)
            if refusal is not None:
                return refusal
        return RecordShared(**asdict(self._records.answer_from(record)), key=record.key)

    def _was_restored_recently(self) -> bool:
        restoration = self._restoration
        return restoration.wall_ms > 0 and self._context.now_ms < restoration.cluster_ms + RETENTION_LONG_MS


def reject_as_claimed(cause: str, other: ProgressKey, key: str) -> Rejected:
    """Reject an effect that the occurrence ``other`` has claimed. ``key`` is a record to resolve, or "" if none."""
    tenant, job, due_ms, sequence = other
    message = "another occurrence of the job has claimed the effect"
    return reject(
        Reason.EFFECT_CLAIMED,
        message,
        cause=cause,
        tenant=tenant,
        job=job,
        due_wall_ms=due_ms,
        sequence=sequence,
        key=key,
    )
