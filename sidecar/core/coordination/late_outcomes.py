"""Late outcomes: an agent that has outlived its session reports how an attempt of that session ended.

Example: a replica charges a card, and then loses its connection for a minute. Its session expires, so the key's outcome
is unknown. The replica reconnects with a new session, and reports the receipt. The key is now completed, and no
operator has to ask the bank.

Rules
  * The report comes from a live session of the tenant, and names the lost session and its attempt. A tenant's agents
    trust each other, but only an operator's session can report for an operator's.
  * It counts only while nothing but the end of that session has changed the record. So it never overrides an operator,
    a later attempt or the owner's own report. The cluster need not have noticed the loss yet.
  * It never counts for an attempt from before a restore, because the backup lacks what was decided afterwards. A new
    cluster has no such attempt, because session ids are random.
  * A retried run can reach a new effect that may repeat an earlier one. The client then does not start it, and its
    record only asks an operator whether both are the same work. Such a record gets no late outcome.
  * If the response to ``BeginRecord`` was lost, the agent has not started the work, and does not know the attempt's
    number. It sends 0 instead, and can only make the record retryable.
  * An effect's occurrence then continues as if an operator had settled the doubt (jobs/runs/progress.py).
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import CompleteRecord, FailRecord, OwnerLoss
from sidecar.core.coordination.record_rows import Record
from sidecar.core.coordination.restored import Restoration
from sidecar.core.coordination.sessions import Sessions
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.results import Reason, Rejected, reject

Report = CompleteRecord | FailRecord


class LateOutcomes:
    def __init__(self, context: Context) -> None:
        self._sessions = context.part(Sessions)
        self._restoration = context.part(Restoration)

    def accept(self, command: Report, record: Record) -> Report | Rejected:
        """Return the report to store, or a rejection."""
        if refusal := self._check_reporter(command, record):
            return refusal
        if isinstance(command, FailRecord) and not command.attempt:
            # The agent never learned of its attempt, so it cannot have started the effect.
            never_happened = not self._may_have_happened_earlier(record)
            return replace(command, attempt=record.attempt, rejected=never_happened)
        return command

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


def _leave_to_operator(record: Record, why: str) -> Rejected:
    message = f"{why}, so only an operator can resolve the record"
    return reject(Reason.RECORD_NOT_RUNNING, message, attempt=record.attempt, state=record.state.name)
