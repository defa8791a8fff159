"""Feature level 9, of release 0.9.0.

Features that level 9 lacks
  * BUDGET_TURNS: no start is recorded for a budget, so an occurrence's turn is its queue time.
  * CRASHES: an occurrence that keeps losing its replica starts on any worker, and is not held for that.
  * EDITED_REMINDERS: a change of a one-shot job leaves its existing occurrences alone, and each new time is queued.
  * ERASED_KEYS: an erasure leaves keys in events, in the audit log and in cached results, and blanks the events' errors
    in one apply. A retry from an unnamed step records that step's key in the timeline and the audit log.
  * EVEN_REQUESTS: a shared limit does not space requests, so it grants a whole step's part at once.
  * FAMILIES: a tenant has at most 200 elections, and further campaigns hold plain leases. A vacancy goes to the first
    waiter, nothing is balanced, and checkpoints have no total limit. Each election has its own incident, which
    says that its terms have failed "in a row".
  * FINAL_ANSWERS: no rejection in ``CAPACITY_REASONS`` is cached. A wait that ends with its caller's deadline is
    forgotten like a cancelled one. No round of a begin or a claim is marked as the last.
  * FIRST_TRIES: an effect's placement has no ``inputs``. Each attempt stores its own ``arguments``, even if an earlier
    try may have happened, and no record names that try.
  * FOLLOW_UPS: the overlap policy skips any trigger that has no payload.
  * KEPT_CAPS: an apply or a definition from code removes each cap that it omits, and no job records who set its caps.
  * LASTING_KEYS: the limits on records are lower, new keys can use all of them, and no result is dropped. They are not
    lowered when memory is short. The default retention depends on the free space, as below.
  * LONG_DEFERRALS: no deferral extends the starting deadline.
  * QUEUED_OPERATIONS: a session's results stay until they are acknowledged, so a full cache rejects its operations. An
    acknowledged acquire is forgotten, even while it is queued.
  * RETRIED_TOTALS: a job's totals keep a failure, a miss or a cancellation after its occurrence is retried. No job
    has a ``created_ms``.
  * SPARED_WORK: ``history_count`` removes a trigger at once, so no row is ``surplus``. Eviction spares neither undone
    payloads nor recent rows. Only an unknown outcome can be resolved, and that ends no alert about a failure.
  * TRUE_TIMES: an interval without an anchor counts from 1970. An omitted longest backoff is a minute, and an omitted
    catch-up window an hour. Options may contradict each other. A requested delay is at most a day.

The default retention
  * A record lasts a month if it begins while all records use less than a quarter of the limits, and otherwise a day.
  * That day is *extended* to a month if, at the record's outcome, the store is not *crowded*. It is crowded if records
    use a quarter of a limit even without the decorated effects of triggers, which no success needs any more.
  * Such an effect loses its extension when its trigger has finally succeeded (spent_effects.py). Until then it crowds
    the store like any other record, so that all extended records together fit into a quarter.
  * A record counts against limits and quotas only for as long as it would have lasted without its extension. So an
    extension never causes a rejection, and in the worst case the table holds a quarter more than its limits.
"""

from __future__ import annotations

from msgspec.structs import replace

from sidecar.core.coordination.commands import ElectionSpec
from sidecar.core.coordination.elections import LIMITS_WITHOUT_FAMILIES, Elections
from sidecar.core.coordination.leases import Leases
from sidecar.core.coordination.record_rows import Record, RetentionKind, size_of
from sidecar.core.coordination.records import OldRetention
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.field_bounds import RETENTION_LONG_MS
from sidecar.core.kernel.levels import Feature


def declare_campaigns(context: Context) -> None:
    """Declare the elections that the old limits left plain. A waiting campaign would not do so for up to a day."""
    elections = context.part(Elections)
    counts = elections.count_by_tenant()
    tenant_max, cluster_max = map(min, elections.limits, LIMITS_WITHOUT_FAMILIES)
    for key, lease in context.part(Leases).table.items():
        # A locked command steps down too, and must not become an election in a tenant that had capacity.
        was_full = counts[lease.tenant] >= tenant_max or counts.total() >= cluster_max
        for holder in lease.holders if was_full and lease.capacity == 1 and key not in elections.table else ():
            if holder.steps_down and elections.declare(key, ElectionSpec(), in_use=True):
                elections.start_term(key, holder.session, holder.token, holder.granted_ms)


class Level9Retention(OldRetention):
    def __init__(self, context: Context) -> None:
        self._context = context
        # Derived: the amounts that crowd the store, minus those that count against the limits.
        self._offsets = {"records": 0, "record_bytes": 0}

    def count(self, record: Record, sign: int) -> None:
        if offset := sign * (_crowds(record) - record.is_counted):
            self._offsets["records"] += offset
            self._offsets["record_bytes"] += offset * size_of(record)

    def denies_month(self) -> bool:
        return not self._context.has(Feature.LASTING_KEYS) and self._is_past_quarter(dict.fromkeys(self._offsets, 0))

    def extend(self, record: Record, stored: Record | None) -> Record:
        has_default = record.retention_kind not in (RetentionKind.GIVEN, RetentionKind.GIVEN_TO_TRIGGER)
        if self._context.has(Feature.LASTING_KEYS):  # The attempt may have begun before the upgrade.
            return replace(record, retention_ms=RETENTION_LONG_MS) if has_default else record
        if not (has_default or record.triggered) or not self._context.has(Feature.EXTENDED_KEYS):
            return record
        offsets = dict(self._offsets)
        if stored is not None and _crowds(stored):
            offsets["records"] -= 1
            offsets["record_bytes"] -= size_of(stored)
        if self._is_past_quarter(offsets):
            return record
        until_ms = self._context.now_ms + record.retention_ms
        return replace(record, retention_ms=RETENTION_LONG_MS, extended=True, counted_until_ms=until_ms)

    def _is_past_quarter(self, offsets: dict[str, int]) -> bool:
        usages = self._context.part(Tenants).usage
        return any(usages[kind].total + offset >= usages[kind].limit // 4 for kind, offset in offsets.items())


def _crowds(record: Record) -> bool:
    return record.extended or not record.is_trigger_effect
