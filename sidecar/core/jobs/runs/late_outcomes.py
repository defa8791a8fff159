"""Late outcomes: an agent that has outlived its session reports how an attempt of that session ended.

Rules
  * The report comes from a live session of the tenant, and names the lost session and its attempt. A tenant's agents
    trust each other, but only an operator's session can report for an operator's.
  * It counts only while nothing but the end of that session has changed the record. So it never overrides an operator,
    a later attempt or the owner's own report. The cluster need not have noticed the loss yet.
  * It never counts for an attempt from before a restore, because the backup lacks what was decided afterwards. A new
    cluster has no such attempt, because session ids are random.
  * A hold that stands for an earlier effect is a question to an operator, so it gets no late outcome.
  * An agent that never learned of its attempt names attempt 0, and can only make the record retryable.
  * The occurrence then continues as if an operator had settled the doubt (progress.py).
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import CompleteRecord, FailRecord, OwnerLoss
from sidecar.core.coordination.records import Record, Records, RecordState
from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.jobs.holds import Holds
from sidecar.core.jobs.occurrence_rows import UNFINISHED
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.progress import Progress
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import Handlers, Part
from sidecar.core.kernel.results import Reason, Rejected, Result, reject

Report = CompleteRecord | FailRecord

_OUTCOMES = {RecordState.COMPLETED: "happened", RecordState.FAILED: "failed", RecordState.RETRYABLE: "can be retried"}


class LateOutcomes(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._records = context.part(Records)
        self._restoration = context.part(Restoration)
        self._occurrences = context.part(Occurrences)
        self._progress = context.part(Progress)
        self._holds = context.part(Holds)

    def handlers(self) -> Handlers:
        return {CompleteRecord: self.report, FailRecord: self.report}

    def report(self, command: Report) -> Result:
        """Store the outcome of an attempt. A late outcome needs further checks, and continues its occurrence."""
        is_late = bool(command.lost_session)
        if not is_late:
            return self._store(command)
        before = self._records.find(command.tenant, command.key)
        if before is None:  # ``Records`` rejects the unknown key.
            return self._store(command)
        if refusal := self._check_reporter(command, before):
            return refusal
        if isinstance(command, FailRecord) and not command.attempt:
            # The agent never learned of its attempt, so it cannot have started the effect.
            never_happened = not self._may_have_happened_earlier(before)
            command = replace(command, attempt=before.attempt, rejected=never_happened)
        result = self._store(command)
        # Only a record that the end of its session has changed (``orphaned``) can have held up its occurrence.
        if before.orphaned and not isinstance(result, Rejected):
            self._continue_occurrence(before)
        return result

    def _store(self, command: Report) -> Result:
        record = self._records.find(command.tenant, command.key)
        result = self._records.complete(command) if isinstance(command, CompleteRecord) else self._records.fail(command)
        # An effect can outlast the run that began it.
        if record is not None and record.effect and not record.orphaned and not isinstance(result, Rejected):
            self._holds.finish_cancellations(record.effect.occurrence, "", "its replica reported the outcome")
        return result

    def _check_reporter(self, command: Report, record: Record) -> Rejected | None:
        """Return a rejection if this session may not report a late outcome for the record."""
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        owner = self._sessions.table.get(record.owner)
        # If the owner's session has ended, the record has a copy of its ``of_operator``.
        begun_by_operator = record.of_operator if owner is None else owner.of_operator
        if begun_by_operator and not session.of_operator:
            message = "an operator's session began the attempt, so an agent cannot report its outcome"
            return reject(Reason.RECORD_OWNED_BY_OTHER, message, owner=record.owner)
        was_restored = bool(self._restoration.wall_ms)
        if was_restored and record.begun_ms <= self._restoration.cluster_ms:
            return _leave_to_operator(record, "the cluster was restored from a backup after the attempt began")
        if record.effect is not None and record.effect.placement.stands_for:
            return _leave_to_operator(record, "the effect is held because its attempt left the recorded path")
        return None

    def _may_have_happened_earlier(self, record: Record) -> bool:
        """Return whether an earlier attempt, or one that a restore has lost, may have caused the effect.

        That is possible only with the policy RETRY, under which a new attempt starts without an operator's answer.
        """
        if record.first_key:  # The earlier attempt had that policy, even if this one has another.
            return True
        if record.owner_loss is not OwnerLoss.RETRY:
            return False
        if record.attempt > 1:
            return True
        if record.effect is None:
            return False
        _, _, due_ms, _ = record.effect.occurrence
        return self._restoration.covers(due_ms)

    def _continue_occurrence(self, before: Record) -> None:
        """Add a late outcome to the timeline, and continue the occurrence. ``before`` predates the report."""
        outcome = _OUTCOMES.get(self._records.table[before.tenant, before.key].state)
        if before.effect is None or outcome is None:  # The record has no occurrence, or is still in doubt.
            return
        text = f"{before.effect.name or 'an effect'} {outcome}"
        for row in self._occurrences.sharing_progress(before.effect.occurrence):
            if row.held or row.state in UNFINISHED:
                self._occurrences.put(self._occurrences.with_timeline_entry(row, "late_outcome", reason=text))
        self._progress.on_settled(before, "", "its replica reported the outcome")


def _leave_to_operator(record: Record, why: str) -> Rejected:
    message = f"{why}, so only an operator can resolve the record"
    return reject(Reason.RECORD_NOT_RUNNING, message, attempt=record.attempt, state=record.state.name)
