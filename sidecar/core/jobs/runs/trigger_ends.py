"""Stores an occurrence's outcome on its idempotency key, because the key outlasts the history of a busy job.

Rules
  * The outcome is final once the occurrence has left the table. Until then, a retry or an operator can change it.
  * It has no text from an agent or a person. Its few bytes are part of every record's overhead, so it always fits.
"""

from __future__ import annotations

from sidecar.core.coordination.record_rows import TriggerEnd
from sidecar.core.jobs import reasons
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, row_key
from sidecar.core.jobs.runs.call_log import CallLog
from sidecar.core.jobs.runs.commands import Notice
from sidecar.core.jobs.runs.doubtful_successes import NEED_REPLAY
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature


def keep_end(context: Context, row: Occurrence) -> None:
    """Store the end of an occurrence that is leaving the table, if it has a key. Its calls must still be logged."""
    records = context.part(JobRecords)
    record = records.trigger_key_of(row_key(row))
    if record is None or not context.has(Feature.TRIGGER_ENDS):
        return
    notices: tuple[int, ...] = ()
    if row.state is OccurrenceState.SUCCEEDED:
        notices = record.trigger_end.notices if record.trigger_end else _logged_notices(context, row)
    why = reasons.parse(row.reason).why
    end = TriggerEnd(row.state.value, row.ended_wall_ms, why.value if why else "", row.effects_not_done, notices)
    records.note_trigger_end(row_key(row), end)


def _logged_notices(context: Context, row: Occurrence) -> tuple[int, ...]:
    """Return the notices of a success that doubtful_successes.py has not judged, such as one before an upgrade."""
    found = {}
    for logged in context.part(CallLog).of(row_key(row)):
        call = logged.call
        if (
            call.notice == Notice.OTHER_ARGUMENTS
            or (call.notice == Notice.MERGED and not call.keyed)
            or (call.notice == Notice.SKIPPED and logged.attempt == row.attempt)
            or (call.notice in NEED_REPLAY and row.attempt > 1)
        ):
            found[call.notice] = True
    return tuple(sorted(found))
