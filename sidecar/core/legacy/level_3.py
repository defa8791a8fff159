"""Feature level 3, of release 0.3.0.

Features that level 3 lacks
  * ACTION_APPROVALS: a report's actions are dropped, so it is an ordinary failure.
  * COST_CAUSES: unconfirmed costs have no causes, and the texts of budgets do not mention them.
  * EXACT_NEEDS: an occurrence that a budget stopped also waits for the estimate of a whole run.
  * EXPIRING_COSTS: the cost of an old run stays until a limit on their number evicts it.
  * LARGE_SNAPSHOTS: a snapshot may have only 1 GiB, and the step store has 64 MiB by default.
  * NAMED_REQUESTS: the notification about a blocked job does not mention its approval request.
  * RECORDED_PATHS: effects have no placement, and do not record the revision at which they ended. Every step has
    position 0. A checkpoint has no revision, and a success does not count the effects that are not done.
  * REPAIRS: a completed record cannot get a result, and a record does not note that it was resolved. A step has no
    revision, so every checkpoint counts as later.
  * RESULT_TYPES: a result has no type, and its eviction leaves no mark on a row that already has a reason.
  * STEP_EVICTION: a full step store evicts only the names of finished steps, of the largest tenant or of the tenant in
    need. One job may fill the store.
  * SAFE_REPEATS: a row that leaves the history leaves no trace, so the services treat a due time as forgotten unless a
    row proves its outcome. The core leaves only succeeded, running and pending due times out of a backfill. It checks
    neither the scheduler nor a hold that continues. ``nothing_since_backup`` outlasts later restores, but
    ``tenure backup restore`` raises the level first. ``history_count`` also removes payloads of unknown outcome.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState, Origin
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.repeats import Repeats
from sidecar.core.jobs.seams import OldEvidence
from sidecar.core.kernel.context import Context

_UNSUCCESSFUL = (OccurrenceState.FAILED, OccurrenceState.SKIPPED, OccurrenceState.MISSED, OccurrenceState.CANCELLED)


class Level3Evidence(OldEvidence):
    def __init__(self, context: Context) -> None:
        self._context = context

    def with_assumed_mark(self, row: Occurrence) -> Occurrence:
        if row.origin is Origin.TRIGGER or self._proves_outcome(row):
            return row
        return replace(row, forgotten=((row.first_due_ms, row.due_ms),))

    def _proves_outcome(self, row: Occurrence) -> bool:
        """Return whether the row suffices to tell if its due time has run, although other rows may be gone."""
        if row.state not in _UNSUCCESSFUL:
            return True
        if row.attempt:
            # A row that has started retains the effect records of its due time, unless it ended before level 3.
            return row.resumable
        # A backfill may have succeeded since, and have left the history.
        return self._keeps_successes_since(row)

    def _keeps_successes_since(self, row: Occurrence) -> bool:
        """Return whether the job's history still has every success that followed the end of this row."""
        key = (row.tenant, row.job)
        job = self._context.part(Jobs).table.get(key)
        kept = self._context.part(Occurrences).by_job[key].counted.get(OccurrenceState.SUCCEEDED, [])
        # A job that was deleted and created again counts its successes from 0, so it must be older than the row.
        if job is not None and job.created_wall_ms <= row.created_wall_ms:
            keeps_every_success = job.succeeded <= len(kept)
            if keeps_every_success:
                return True
        if not kept:
            return False
        # Successes leave the history oldest first, so if an earlier one remains, all later ones do.
        oldest_ended_ms, _, _ = kept[0]
        return oldest_ended_ms < row.ended_ms


def assume_forgotten(context: Context) -> None:
    """At the upgrade to level 4, count every past due time as forgotten unless a row proves its outcome."""
    jobs = context.part(Jobs).table
    occurrences = context.part(Occurrences)
    evidence = context.seam(OldEvidence)

    # A deleted job can still have history. Any time up to now may have been one of its due times.
    for key in sorted(jobs | occurrences.by_job):
        job = jobs.get(key)
        through_ms = job.settled_ms if job else context.stamp.wall_ms
        context.part(Repeats).forget(key, ((0, through_ms),))

    # Mark the rows that do not prove the outcome of their due time.
    for row in list(occurrences.table.values()):
        marked = evidence.with_assumed_mark(row)
        if marked is not row:
            occurrences.put(marked)

    # An operator's ``nothing_since_backup`` may have been about an earlier restore.
    occurrences.withdraw_statements()
