"""Feature level 1, and the keys and clients of release 0.1.0.

Features that level 1 lacks
  * ACCESS_CONTROL, APPROVALS, ATOMIC_FILES, BACKUPS, BUDGETS, CODE_DEFINITIONS, DEFERRALS, MEMBERSHIP, SHARED_LIMITS,
    SWITCH_REASONS, TRACING, WEBHOOKS: their commands are rejected, and their fields are rejected or dropped.
  * HISTORY_BY_OUTCOME: ``history_count`` covers all outcomes together, eviction ignores tenants, and results are not
    dropped.
  * JOB_POLICIES: a job has no exclusions and no ``pause_after_failures``. A one-shot time that has passed is never due,
    jobs are not deleted automatically, ``last_success_ms`` is not recorded, and snapshots store the current
    specification twice.
  * LARGE_RESULTS: results and checkpoints have lower size limits.
  * LEASE_METADATA: acquiring a held lease again does not replace its metadata.
  * LONG_RETENTION: the default retention of a record is always a day.
  * LOST_WORKERS: every detach shortens the session's deadline, and the leader does not report unreachable nodes.
    Disturbed attempts count against ``attempts_max``, runs are not marked as delivered, and an unacknowledged interrupt
    never holds the occurrence.
  * OVERLAP_WAITS: a trigger with a payload follows the overlap policy and the job's starting deadline, an overlapping
    occurrence is skipped immediately, and a timeout is retried even if the next occurrence is due.
  * QUOTAS: there are no quotas, reserve or rotation, so only the cluster's limits apply. The start rate has no reserve.
  * STORED_LEVEL: snapshots are written as format 1, so that release 0.1.0 can read them.
  * UNIQUE_KEYS: the cluster has no name, and occurrences do not record the format of their effect keys.

Keys, at every level
  * Occurrences that were due before the cluster got its name keep the idempotency key of release 0.1.0, in every
    attempt and backfill. Records that are stored under such a key are honored for every occurrence.
  * All attempts of an occurrence must derive the same keys for their effects. Clients of 0.1.0 can only join the
    idempotency key and a suffix with a slash ("slash keys"). Newer clients normally use a dash ("plain keys").
  * An occurrence uses slash keys if such an old client serves the job at its first attempt. An occurrence that started
    with plain keys is never assigned to an old client. It waits for a newer client until its starting deadline, and is
    then held.
"""

from __future__ import annotations

from functools import cached_property

from msgspec.structs import replace

from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceRef, Origin, progress_key
from sidecar.core.jobs.occurrence_table import EVICTIONS_MAX
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.workers import Workers
from sidecar.core.jobs.seams import OldHistory, OldKeys
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Rejected


def legacy_idempotency_key(row: OccurrenceRef) -> str:
    """Return the idempotency key in the format of release 0.1.0."""
    own = f"/{row.sequence}" if row.origin is Origin.TRIGGER else ""
    return f"job/{row.job}/{row.due_ms}{own}"


class Level1Keys(OldKeys):
    def __init__(self, context: Context) -> None:
        self._context = context

    @cached_property
    def _occurrences(self) -> Occurrences:
        return self._context.part(Occurrences)

    @cached_property
    def _workers(self) -> Workers:
        return self._context.part(Workers)

    def key_of(self, row: OccurrenceRef) -> str:
        return legacy_idempotency_key(row)

    def mark_backfill(self, row: Occurrence) -> Occurrence:
        earlier = self._occurrences.at(row.tenant, row.job, row.due_ms)
        if any(each.slash_keys for each in earlier):
            return replace(row, slash_keys=True)
        return row

    def mark_start(self, row: Occurrence, session: str, *, claimed: bool) -> Occurrence:
        if self._gets_slash_keys(row, session, claimed=claimed):
            return replace(row, slash_keys=True)
        return row

    def would_change_keys(self, row: Occurrence, session: str) -> bool:
        return session in self._workers.outdated and self._began_with_plain_keys(row)

    def _began_with_plain_keys(self, row: Occurrence) -> bool:
        """Return whether an earlier attempt at this work has used effect keys that an old client cannot form."""
        # An idempotency key with a slash has the old format, which old clients can continue.
        if not self._context.has(Feature.STABLE_KEYS) or "/" in self._occurrences.key_of(row):
            return False
        begun = [each for each in self._occurrences.sharing_progress(progress_key(row)) if each.attempt]
        return bool(begun) and not any(each.slash_keys for each in begun)

    def _gets_slash_keys(self, row: Occurrence, session: str, *, claimed: bool) -> bool:
        """Return whether a starting occurrence needs slash keys, because an old client runs or may continue it."""
        outdated = self._workers.outdated
        if not outdated or not self._context.has(Feature.UNIQUE_KEYS):
            return False
        is_assigned_to_old_client = not claimed and session in outdated
        if is_assigned_to_old_client:
            return True
        if not self._context.has(Feature.STABLE_KEYS):
            return False
        if self._began_with_plain_keys(row):  # All attempts must use the same keys.
            return False
        # Any worker that serves the job may get a later attempt.
        groups = self._workers.assignment.groups.serving(row.tenant, row.job)
        return any(member in outdated for group in groups for member in group.members)


class Level1History(OldHistory):
    """Removes the oldest rows, whatever their outcome and their tenant."""

    def __init__(self, context: Context) -> None:
        self._context = context

    def trim(self, key: Key) -> None:
        occurrences = self._context.part(Occurrences)
        job = self._context.part(Jobs).table.get(key)
        index = occurrences.by_job.get(key)
        if job is None or index is None:
            return
        while len(index.history) > job.spec.history_count:
            occurrences.drop_oldest(key)

    def evict_for_one(self) -> bool:
        occurrences = self._context.part(Occurrences)
        job_bytes = self._context.part(Tenants).usage["job_bytes"]
        limits = self._context.limits
        surplus = len(occurrences.table) + 1 - limits.occurrences_max
        # Evict nothing if the new row would still not fit.
        if surplus > min(occurrences.history_rows, EVICTIONS_MAX):
            return False
        for _ in range(EVICTIONS_MAX):
            oldest = occurrences.expiries.first()
            if len(occurrences.table) < limits.occurrences_max and job_bytes.total <= limits.job_bytes_max:
                return True
            if oldest is None:
                return False
            occurrences.drop_oldest(oldest)
        return False

    def reserve(self, tenant: str, count: int, size: int) -> Rejected | None:
        """Free capacity for ``count`` rows and ``size`` bytes. If they cannot fit, reject them and evict nothing."""
        occurrences = self._context.part(Occurrences)
        surplus = len(occurrences.table) + count - self._context.limits.occurrences_max
        if surplus > min(occurrences.history_rows, EVICTIONS_MAX + count):
            return self._context.part(Tenants).usage["occurrences"].refusal(tenant, count)
        if refusal := occurrences.free_bytes_for(tenant, size):
            return refusal
        for _ in range(surplus):
            oldest = occurrences.expiries.first()
            assert oldest is not None, "there is history, and nothing of it expires"
            occurrences.drop_oldest(oldest)
        return None
