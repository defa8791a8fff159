"""Moves finished work from memory to the sealed rows (bundles.py), and back.

Rules
  * A group is wholly in memory, or wholly sealed. Only effects with job scope move by themselves, because other
    occurrences use them (runs/sealed_scopes.py).
  * The history in memory has the ``RECENT_MAX`` occurrences that ended last. While a limit on memory is half used,
    it shrinks, and a group is sealed as it ends. So are the records of an occurrence that has left the history.
  * A command first *recalls* each group that it may change (recalls.py). So no other rule needs to know of sealed work.
  * A group *stays* if a rule reads it although no command names it. It gives way to a limit on memory, steps first.
  * A record that its occurrence keeps past its retention is sealed without an end, and gets one when that is removed.
  * An apply seals no more groups than it has changed, and a few more in each slice of time.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import repeat
from operator import attrgetter, floordiv, gt
from typing import Any

from msgspec.structs import replace

from sidecar.core.coordination.ledger import Ledger
from sidecar.core.coordination.record_rows import ProgressKey, Record
from sidecar.core.coordination.sealed_records import end_of
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs import bundles
from sidecar.core.jobs.bundles import Brief, Bundle, SealedHistory, history_sizes
from sidecar.core.jobs.history_order import Standing
from sidecar.core.jobs.interfaces import JobListener, start_checks
from sidecar.core.jobs.job_records import JobRecords, can_seal_alone, can_seal_in_group
from sidecar.core.jobs.jobs import Jobs
from sidecar.core.jobs.occurrence_rows import UNFINISHED, Occurrence, OccurrenceState, progress_key, row_key
from sidecar.core.jobs.occurrence_table import OCCURRENCES
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.call_log import CallLog
from sidecar.core.jobs.runs.scope_index import ScopeIndex
from sidecar.core.jobs.runs.sealed_scopes import SealedScopes
from sidecar.core.jobs.runs.spent_effects import SpentEffects
from sidecar.core.jobs.steps import Steps
from sidecar.core.jobs.sweeps import SLICE_MS
from sidecar.core.kernel.agenda import Rank
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.snapshot import Saved, Value
from sidecar.sealed_rows import FOREVER_MS, Row, pack

RECENT_MAX = 2_000
GROUPS_PER_SLICE = 5
RECORDS_PER_SLICE = 25
_IN_MEMORY = ("occurrences", "job_bytes", "step_bytes", "live_records", "live_record_bytes")
_LIMITS = attrgetter(*(f"{kind}_max" for kind in _IN_MEMORY))
_TOTAL = attrgetter("total")
_OVER_QUOTA = attrgetter("over_quota")
_SEALABLE = (Standing.SURPLUS, Standing.ORDINARY, Standing.UNDONE)
_FAILURES = (OccurrenceState.FAILED, OccurrenceState.MISSED, OccurrenceState.UNKNOWN)

# After an upgrade, the key up to which the older records were searched for groups without an occurrence.
SEARCHED: Value[Key | None] = Value(25, Key | None, None, since=Feature.SEALED_ROWS)  # type: ignore[arg-type]
LAST_BUNDLE = Value(26, int, 0, since=Feature.SEALED_ROWS)  # its serial


class Sealing(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._ledger = context.part(Ledger)
        self._records = context.part(JobRecords)
        self._steps = context.part(Steps)
        self._occurrences = context.part(Occurrences)
        self._calls = context.part(CallLog)
        self._spent = context.part(SpentEffects)
        self._scopes = context.part(SealedScopes)
        self._erasing = context.part(Jobs).erasing
        self._usage = context.part(Tenants).usage
        self._in_memory = [self._usage[kind] for kind in _IN_MEMORY]
        self._searched = context.stored.value(SEARCHED)
        self.last_bundle = context.stored.value(LAST_BUNDLE)
        self._slice = context.now_ms // SLICE_MS
        self._changed: dict[ProgressKey, bool] = {}  # in this apply, and whether each may have no occurrence
        self._key_ends = context.agenda.kind(Rank.SEALED_KEYS, self._keys_end_ms, self._end_keys)
        for job, history in self._occurrences.sealed.items():
            if not history.counts:
                self._key_ends.arm(job, history.keys_until_ms)
        self._records.followers.append(self)

    def collect_state(self) -> Saved:
        return {SEARCHED: self._searched, LAST_BUNDLE: self.last_bundle}

    def start_search(self) -> None:
        self._searched = ("", "") if self._records.effects_total or self._records.trigger_keys else None

    # ---- following the occurrences and the records -----------------------------------------------------------------

    def note_change(self, group: ProgressKey, *, may_lack_rows: bool = True) -> None:
        if self._context.has(Feature.SEALED_ROWS):
            self._changed[group] = may_lack_rows or self._changed.get(group, False)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        self.note_change(progress_key(row), may_lack_rows=False)

    def on_occurrence_resolved(self, row: Occurrence) -> None:
        self.note_change(progress_key(row), may_lack_rows=False)

    def on_record_stored(self, record: Record) -> None:
        is_unsealed = not record.has_job_scope or (not record.bundled and can_seal_alone(record, self._context.now_ms))
        if (group := record.group) and group not in self._records.retained and is_unsealed:
            self.note_change(group)

    def on_record_removed(self, record: Record) -> None:
        self.on_record_stored(record)

    def is_in_memory(self, group: ProgressKey) -> bool:
        if group in self._changed or self._occurrences.sharing_progress(group):
            return True
        return any(not each.has_job_scope for each in self._records.of_group(group))

    # ---- the choice of groups --------------------------------------------------------------------------------------

    def finish_apply(self) -> None:
        """Seal the work that is due. No change may follow in the same apply."""
        self._seal_groups()
        self._scopes.seal_unused()

    def _seal_groups(self) -> None:
        is_new_slice = self._context.now_ms // SLICE_MS > self._slice
        if not (is_new_slice or self._changed):
            return
        self._slice = self._context.now_ms // SLICE_MS
        count = len(self._changed) + is_new_slice * GROUPS_PER_SLICE
        if is_new_slice and self._searched is not None:
            self._search_older_records(self._searched)
        is_short = self._is_memory_short()
        while count and self._has_excess(is_short=is_short) and self._shorten_memory():
            count -= 1
        for group in [each for each, may_lack_rows in self._changed.items() if may_lack_rows or is_short]:
            self._seal_changed(group, is_short=is_short)
        self._changed.clear()

    def _seal_changed(self, group: ProgressKey, *, is_short: bool) -> None:
        rows = self._occurrences.sharing_progress(group)
        is_due = not rows or (is_short and not self._spent.is_shortening(group))
        if is_due and not self._must_stay(group, rows):
            self._seal(group, rows)
        elif not rows:
            self._ledger.rows.note_absent(bundles.bundle_key(group))

    def next_deadline_ms(self) -> int | None:
        has_work = self._searched is not None or self._has_excess(is_short=self._is_memory_short())
        return (self._context.now_ms // SLICE_MS + 1) * SLICE_MS if has_work else None

    def _search_older_records(self, after: Key) -> None:
        records = self._records.list_after(after, RECORDS_PER_SLICE)
        self._searched = (records[-1].tenant, records[-1].key) if records else None
        for record in records:
            self.on_record_stored(record)

    def _has_excess(self, *, is_short: bool) -> bool:
        if not self._occurrences.history_rows or not self._context.has(Feature.SEALED_ROWS):
            return False
        sealable = self._occurrences.history_order.sealable
        if sealable > (0 if is_short else RECENT_MAX):
            return True
        may_be_crowded = is_short or any(map(_OVER_QUOTA, self._in_memory))
        return may_be_crowded and bool(self._find_crowded_tenant() or self._find_crowded_steps())

    def _is_memory_short(self) -> bool:
        """Return whether a limit on memory is half used. Each end of a run asks, so this has no loop."""
        halves = map(floordiv, _LIMITS(self._context.limits), repeat(2))
        return any(map(gt, map(_TOTAL, self._in_memory), halves)) or self._calls.is_half_full()

    def _find_crowded_tenant(self) -> str:
        """Return the tenant whose history in memory must give way to a limit or a quota, or ""."""
        return self._usage["occurrences"].tenant_to_shorten() or self._usage["job_bytes"].tenant_to_shorten()

    def _find_crowded_steps(self) -> str:
        """Return the same for the steps of that history."""
        steps = self._usage["step_bytes"]
        with_steps = (each for each in self._steps.in_history if steps.tenant_to_evict(each, 0))
        return max(with_steps, key=lambda each: (steps.used[each], each), default="")

    def _shorten_memory(self) -> bool:
        """Seal the oldest group, or note that it stays. If all stay, one gives way. Return False to wait."""
        occurrences = self._occurrences
        key = occurrences.history_order.oldest_of_all(_SEALABLE)
        if key is None and (tenant := self._find_crowded_steps()):
            self._steps.shorten_history(tenant)
            return True
        if key is None:
            row = occurrences.first_ended(self._find_crowded_tenant(), (Standing.STAYING,))
            assert row is not None, "a tenant is crowded by history that it does not have"
            occurrences.evict(row)
            return True
        row = occurrences.table[key]
        group = progress_key(row)
        rows = occurrences.sharing_progress(group)
        if self._spent.is_shortening(group):
            return False
        if self._must_stay(group, rows):
            occurrences.put(replace(row, stays=True))
        else:
            self._seal(group, rows)
        return True

    def _must_stay(self, group: ProgressKey, rows: Sequence[Occurrence]) -> bool:
        if group[:2] in self._erasing or any(map(_is_read_unnamed, rows)):
            return True
        records = self._records.of_group(group)
        if not all(can_seal_in_group(each) for each in records if not each.has_job_scope):
            return True
        # While an occurrence can continue, it shares its effects with job scope, and keeps those that it has received.
        # A deploy can give that scope to a keyed effect, whose work a later due time would otherwise repeat. But
        # the failures of a month must not take the memory that new keys need.
        awaits_deploy = not group[3] and not self._records.space.is_half_full()
        shares = any(each.has_job_scope or (each.is_keyed_effect and awaits_deploy) for each in records)
        return group in self._records.retained and (shares or self._context.part(ScopeIndex).has_loans(group))

    # ---- sealing and recalling -------------------------------------------------------------------------------------

    def _seal(self, group: ProgressKey, rows: Sequence[Occurrence]) -> None:
        tenant = group[0]
        unwritten_bytes = self._ledger.rows.unwritten_bytes
        facts = [self._describe(row) for row in rows]
        records = self._records.seal_group(group)
        saved: dict[Any, Any] = {OCCURRENCES: rows, **self._steps.take_out(group)}
        for listener in self._context.overriding(JobListener, "take_out"):
            saved |= listener.take_out(rows)
        self._count(group[:2], rows, 1)
        for row in rows:
            self._occurrences.take_out(row)
        self._changed.pop(group, None)
        if not rows and not records:
            self._ledger.rows.note_absent(bundles.bundle_key(group))
            return

        until_ms = FOREVER_MS if rows else max(map(end_of, records))
        bodies = bundles.split(_build_bundle(records, saved))
        for chunk, body in enumerate(bodies):
            self._add(tenant, bundles.bundle_key(group, chunk), until_ms, body)
        self.last_bundle = self._ledger.rows.serial
        for row, brief in zip(rows, facts, strict=True):
            body = pack(replace(brief, size_bytes=sum(map(len, bodies))))
            for key in bundles.list_index_keys(row):
                self._add(tenant, key, FOREVER_MS, body, is_flagged=not row.is_plain_success and key[:1] in b"jtg")
        self._ledger.rows.excuse(self._ledger.rows.unwritten_bytes - unwritten_bytes)
        if not rows and any(record.triggered for record in records):
            history = self._occurrences.sealed.get(group[:2]) or SealedHistory(*group[:2])
            self._put_history(replace(history, keys_until_ms=max(until_ms, history.keys_until_ms)))

    def _add(self, tenant: str, key: bytes, until_ms: int, body: bytes, *, is_flagged: bool = False) -> None:
        self._ledger.seal(tenant, key, until_ms, body, history_sizes(key, until_ms, body), is_flagged=is_flagged)

    def _describe(self, row: Occurrence) -> Brief:
        notices = tuple(dict.fromkeys(each.call.notice for each in self._calls.of(row_key(row)) if each.call.notice))
        is_rejected = row.may_be_rejected and (row.is_rejected or start_checks(self._context).is_only_rejected(row))
        shared = {name: getattr(row, name) for name in bundles.SHARED_FIELDS}
        return Brief(**shared, is_rejected=is_rejected, notices=notices, size_bytes=0)

    def find_chunks(self, group: ProgressKey) -> list[Row]:
        """Return the rows of a group's bundle, or none unless it is sealed. They must have been fetched."""
        return [] if not self.last_bundle or self.is_in_memory(group) else bundles.find_chunks(group, self._ledger.get)

    def recall(self, group: ProgressKey) -> None:
        """Bring a group back into memory, if it is sealed."""
        chunks = self.find_chunks(group)
        if not chunks:
            return
        bundle = bundles.join(chunks)
        rows = bundle.rows(OCCURRENCES)
        for row in rows:
            self._occurrences.put(row)
        self._count(group[:2], rows, -1)
        self._occurrences.put_steps(group, bundle)
        for key in bundle.scoped:
            if self._records.is_sealed(group[0], key):
                self._scopes.recall(group[0], self._scopes.name_of(group, key))
        self._records.recall_group(group, bundle.list_records())
        for listener in self._context.overriding(JobListener, "put_back"):
            listener.put_back(bundle)
        indexed = (self._ledger.get(key) for row in rows for key in bundles.list_index_keys(row))
        for sealed in (*chunks, *filter(None, indexed)):
            self._ledger.remove(group[0], sealed, history_sizes(sealed.key, sealed.until_ms, sealed.body))
        self._changed[group] = True

    # ---- what the state knows of each job's sealed work ------------------------------------------------------------

    def _count(self, job: Key, rows: Iterable[Occurrence], change: int) -> None:
        for row in rows:
            history = self._occurrences.sealed.get(job) or SealedHistory(*job)
            counts = Counter(dict(history.counts))
            counts[bundles.shelf_of(row)] += change
            self._put_history(replace(_with_position(history, row), counts=tuple(sorted((+counts).items()))))

    def _put_history(self, history: SealedHistory) -> None:
        job = (history.tenant, history.job)
        if not history.counts:
            history = SealedHistory(*job, keys_until_ms=history.keys_until_ms)
        # Without a history, the entry only lets reads find a key by its occurrence. That must not displace histories.
        has_keys = history.keys_until_ms > self._context.now_ms and not self._occurrences.is_one_too_many(job, part=2)
        is_needed = bool(history.counts) or has_keys
        self._occurrences.put_sealed(job, history if is_needed else None)
        if is_needed and not history.counts:
            self._key_ends.arm(job, history.keys_until_ms)
        else:
            self._key_ends.disarm(job)

    def _keys_end_ms(self, job: Key) -> int | None:
        history = self._occurrences.sealed.get(job)
        return None if history is None or history.counts else history.keys_until_ms

    def _end_keys(self, job: Key) -> None:
        self._put_history(SealedHistory(*job))

    def on_jobs_erased(self, jobs: Iterable[Key]) -> None:
        self._ledger.rows.erased = self._ledger.rows.serial
        for job in jobs:
            self._end_keys(job)


def _is_read_unnamed(row: Occurrence) -> bool:
    """Return whether rules read an occurrence by themselves: by another due time, at an edit, or at a restore."""
    is_open = row.state in UNFINISHED or row.held
    return is_open or row.count > 1 or (row.one_shot and not row.attempt) or row.nothing_since_backup


def _build_bundle(records: Sequence[Record], saved: Saved) -> Bundle:
    effects = [(each.key, each.visible_until_ms) for each in records if each.effect and not each.holds_whole_path]
    path_holds = [each.key for each in records if each.holds_whole_path]
    trigger_key = next((each.key for each in records if each.triggered), "")
    scoped = [each.key for each in records if each.has_job_scope]
    return Bundle(effects, path_holds, trigger_key, scoped, bundles.pack_tables(saved))


def _with_position(history: SealedHistory, row: Occurrence) -> SealedHistory:
    position = (row.due_ms, row.sequence)
    history = replace(history, newest=max(history.newest, position))
    if not row.sequence:
        history = replace(history, last_scheduled_ms=max(history.last_scheduled_ms, row.due_ms))
    if row.state is OccurrenceState.SUCCEEDED:
        return replace(history, last_success=max(history.last_success, position))
    if row.state in _FAILURES and position >= history.last_failure:
        return replace(history, last_failure=position, is_last_failure_resolved=row.is_resolved)
    return history
