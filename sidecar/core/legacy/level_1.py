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
  * QUOTAS: there are no quotas, reserve or turns, so only the cluster's limits apply. The start rate has no reserve.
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

from typing import Any

from msgspec.structs import replace

from sidecar.core.coordination.records import Record
from sidecar.core.coordination.sessions import Session
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceRef, Origin, progress_key
from sidecar.core.jobs.occurrence_table import EVICTIONS_MAX
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.starts import RunStarts
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import Rejected
from sidecar.core.legacy.level_3 import Level3Occurrences


def legacy_idempotency_key(row: OccurrenceRef) -> str:
    """Return the idempotency key in the format of release 0.1.0."""
    own = f"/{row.sequence}" if row.origin is Origin.TRIGGER else ""
    return f"job/{row.job}/{row.due_ms}{own}"


class Level1Occurrences(Level3Occurrences):
    def key_of(self, row: OccurrenceRef) -> str:
        is_named = self.identity.cluster and row.due_ms > self.identity.since_ms
        return super().key_of(row) if is_named else legacy_idempotency_key(row)

    def _new_row(self, *args: Any) -> Occurrence:
        row = super()._new_row(*args)
        earlier = self.at(row.tenant, row.job, row.due_ms) if row.origin is Origin.BACKFILL else ()
        return replace(row, slash_keys=True) if any(each.slash_keys for each in earlier) else row

    def trim_history(self, key: Key) -> None:
        if self._context.has(Feature.HISTORY_BY_OUTCOME):
            super().trim_history(key)
        elif (job := self._jobs.table.get(key)) and (index := self.by_job.get(key)):
            while len(index.history) > job.spec.history_count:
                self._drop_oldest(key)

    def _drop_results(self, tenant: str, growth: int) -> None:
        if self._context.has(Feature.HISTORY_BY_OUTCOME):
            super()._drop_results(tenant, growth)

    def _evict_for(self, tenant: str, count: int = 1) -> bool:
        """Evict history rows of any tenant until one new row fits, and return whether it does."""
        if self._context.has(Feature.HISTORY_BY_OUTCOME):
            return super()._evict_for(tenant, count)
        limits = self._context.limits
        surplus = len(self.table) + 1 - limits.occurrences_max
        if surplus > min(self._history, EVICTIONS_MAX):
            return False
        for _ in range(EVICTIONS_MAX):
            oldest = self.expiries.first()
            if len(self.table) < limits.occurrences_max and self._bytes.total <= limits.job_bytes_max:
                return True
            if oldest is None:
                return False
            self._drop_oldest(oldest)
        return False

    def _reserve(self, tenant: str, count: int, size: int) -> Rejected | None:
        """Free capacity for a trigger or a backfill. Evict rows only if the whole request is accepted."""
        if self._context.has(Feature.HISTORY_BY_OUTCOME):
            return super()._reserve(tenant, count, size)
        surplus = len(self.table) + count - self._context.limits.occurrences_max
        if surplus > min(self._history, EVICTIONS_MAX + count):
            return self._rows.refusal(tenant, count)
        refusal = self.free_bytes_for(tenant, size)
        for _ in range(0 if refusal is not None else surplus):
            oldest = self.expiries.first()
            assert oldest is not None, "there is history, and nothing of it expires"
            self._drop_oldest(oldest)
        return refusal


class Level1RunStarts(RunStarts):
    def _find_record(self, row: Occurrence) -> Record | None:
        return super()._find_record(row) or self._records.find(row.tenant, legacy_idempotency_key(row))

    def _needs_newer_client(self, row: Occurrence, session: Session, *, claimed: bool) -> Occurrence | None:
        waiting = super()._needs_newer_client(row, session, claimed=claimed)
        is_outdated = not claimed and session.session in self._workers.outdated
        if waiting is None and is_outdated and self._began_with_plain_keys(row):
            return replace(row, needs_plain_keys=True)
        return waiting

    def _as_running(self, row: Occurrence, run: Run) -> Occurrence:
        return super()._as_running(replace(row, slash_keys=True) if self._gets_slash_keys(row, run) else row, run)

    def _began_with_plain_keys(self, row: Occurrence) -> bool:
        if not self._context.has(Feature.STABLE_KEYS) or "/" in self._occurrences.key_of(row):
            return False
        begun = [each for each in self._occurrences.sharing_progress(progress_key(row)) if each.attempt]
        return bool(begun) and not any(each.slash_keys for each in begun)

    def _gets_slash_keys(self, row: Occurrence, run: Run) -> bool:
        outdated = self._workers.outdated
        if not outdated or not self._context.has(Feature.UNIQUE_KEYS):
            return False
        if not run.claimed and run.session in outdated:
            return True
        if not self._context.has(Feature.STABLE_KEYS) or self._began_with_plain_keys(row):
            return False
        groups = self._assignment.groups.serving(row.tenant, row.job)
        return any(member in outdated for group in groups for member in group.members)
