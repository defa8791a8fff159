"""The changes and reads of records that only jobs need. records.py has their rules."""

from __future__ import annotations

import heapq
from collections.abc import Iterable
from itertools import islice

from msgspec.structs import replace

from sidecar.core.coordination.commands import (
    BeginRecord,
    OwnerLoss,
    Placement,
)
from sidecar.core.coordination.record_rows import (
    AWAITING_OUTCOME,
    Effect,
    ProgressKey,
    Record,
    RecordKey,
    RecordState,
    RetentionKind,
    TriggerEnd,
)
from sidecar.core.coordination.record_space import is_of_quota
from sidecar.core.coordination.records import Records, without_extension
from sidecar.core.coordination.sealed_records import FINAL, SEALED, can_seal, is_composed
from sidecar.core.jobs.effect_space import EffectSpace
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.field_bounds import RETENTION_DEFAULT_MS, RETENTION_LONG_MS
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.results import (
    BeginOutcome,
    RecordBegun,
    Rejected,
)


class JobRecords(Records):
    space: EffectSpace

    def create_space(self) -> EffectSpace:
        return EffectSpace(self._context)

    # ---- the keys of triggers and rejections -------------------------------------------------------------------------

    def add_trigger_key(
        self, key: str, fingerprint: bytes, occurrence: ProgressKey, retention_ms: int
    ) -> Rejected | None:
        """Store a trigger's unused key, so that a repeat finds ``occurrence``. Reject a key that does not fit."""
        tenant = occurrence[0]
        self._current(tenant, key)  # removes an expired record
        default_ms = RETENTION_DEFAULT_MS if self._old_retention.denies_month() else RETENTION_LONG_MS
        record = Record(
            tenant=tenant,
            key=key,
            state=RecordState.IN_PROGRESS,
            attempt=1,
            owner="",
            fingerprint=fingerprint,
            owner_loss=OwnerLoss.RETRY,
            retention_ms=retention_ms or default_ms,
            retention_kind=RetentionKind.GIVEN_TO_TRIGGER if retention_ms else RetentionKind.GIVEN,
            begun_ms=self._context.now_ms,
            triggered=occurrence,
        )
        # No work belongs to the record. Completing it at once starts its retention.
        record = self._with_outcome(record, RecordState.COMPLETED)
        refusal = self.space.check_rows(tenant, 1, is_new_key=True)
        refusal = refusal or self._check_capacity(record, is_new_key=True)
        if refusal is None:
            self._put(record)
        return refusal

    def note_trigger_end(self, occurrence: ProgressKey, end: TriggerEnd) -> None:
        """Store an occurrence's end beside its trigger's key, if it has one. No index or size depends on it."""
        if record := self.trigger_key_of(occurrence):
            self.table[record.tenant, record.key] = replace(record, trigger_end=end)

    def trigger_key_of(self, occurrence: ProgressKey) -> Record | None:
        key = self.trigger_keys.get(occurrence[:2], {}).get(occurrence)
        return None if key is None else self.find(*key)

    def add_rejection(self, key: str, occurrence: tuple[str, str, int, int], error: str) -> None:
        """Store a person's rejection under an unused key. No limit applies, because a decision must not be lost."""
        record = Record(
            tenant=occurrence[0],
            key=key,
            state=RecordState.IN_PROGRESS,
            attempt=1,
            owner="",
            fingerprint=b"",
            owner_loss=OwnerLoss.RETRY,
            retention_ms=RETENTION_LONG_MS,
            begun_ms=self._context.now_ms,
            rejected_for=occurrence,
        )
        self._put(self._with_outcome(record, RecordState.FAILED, error=error))

    def discard(self, tenant: str, key: str) -> None:
        if record := self.table.get((tenant, key)):
            self._remove(record)

    def first_of_job(self, job: Key, *, is_open: bool) -> Record | None:
        """Return one of the job's records that is running or in doubt (``is_open``), or one that is neither."""
        return next((self.table[key] for key in self._of_job.get((*job, is_open), ())), None)

    # ---- effects -----------------------------------------------------------------------------------------------------

    def begin_effect(
        self, command: BeginRecord, job: str, earlier_tries: int = 0, first_key: str = ""
    ) -> RecordBegun | Rejected:
        """Like ``begin``. A job that has all the memory that it may take gets only known outcomes."""
        refusal = self.space.check_job((command.tenant, job)) if self._context.has(Feature.SPACE_WAITS) else None
        if refusal is not None:
            record = self.look_up(command.tenant, command.key)
            if record is None or record.state is RecordState.RETRYABLE:
                return self.check_caller(command) or refusal
        return self.begin(command, earlier_tries, first_key, is_effect=True)

    def check_result(self, ended: Record, *, exceeds_limit: bool) -> Rejected | None:
        refusal = super().check_result(ended, exceeds_limit=exceeds_limit)
        if (refusal and is_of_quota(refusal)) or can_seal(ended):
            return refusal
        return self.space.check_result(ended.result)

    def link(self, tenant: str, key: str, effect: Effect, begun: RecordBegun) -> RecordBegun:
        """Mark a record as an effect of an occurrence. ``begun`` is the result of ``begin``, and is returned."""
        record = self._get(tenant, key)
        assert record is not None
        if self._old_doubts.is_stored(record):
            # An older client reported this doubt as a final failure. Now that it is an effect, make it a doubt.
            record = self._with_outcome(replace(record, effect=effect), RecordState.UNKNOWN, error=record.error)
            self._put(record)
            return self.answer_from(record)

        earlier = record.effect
        if earlier is None:
            linked = effect
        elif begun.outcome is BeginOutcome.NEW:
            linked = _inherit(effect, earlier)
        elif record.state in AWAITING_OUTCOME:
            # The run has started no attempt, so only note that it has reached the effect.
            linked = _inherit(replace(earlier, run=effect.run), earlier)
        else:
            return begun  # The run only reuses a known outcome, so the link stays as it is.
        self._put(replace(record, effect=linked))
        return begun

    def put_in_doubt(self, tenant: str, key: str, error: str) -> RecordBegun:
        """Mark the outcome of a running attempt as unknown. Return the result that ``begin`` now gives."""
        record = self._with_outcome(self.table[(tenant, key)], RecordState.UNKNOWN, error=error)
        self._put(record)
        self._emit(Kind.RECORD_FAILED, record, cause="in doubt")
        return self.answer_from(record)

    def add_job_scope(self, record: Record) -> None:
        """Give an effect job scope, and the retention that belongs to it."""
        if record.effect is None or record.has_job_scope:
            return
        effect = replace(record.effect, placement=replace(record.effect.placement, job_scope=True))
        retention_ms = max(record.retention_ms, RETENTION_LONG_MS)
        expires_ms = record.expires_ms
        if expires_ms:  # A record without an outcome never expires.
            expires_ms = max(expires_ms, record.ended_ms + retention_ms)
        record = without_extension(record)
        self._put(replace(record, effect=effect, retention_ms=retention_ms, expires_ms=expires_ms))

    def end_month(self, record: Record) -> None:
        """Let a spent effect expire in a day or, if it was extended, when it would have without the extension."""
        now_ms = self._context.now_ms
        expires_ms = (record.counted_until_ms or now_ms) if record.extended else now_ms + RETENTION_DEFAULT_MS
        self._put(replace(without_extension(record), retention_ms=RETENTION_DEFAULT_MS, expires_ms=expires_ms))

    def retain(self, occurrence: ProgressKey, change: int) -> None:
        """Add ``change`` to the number of rows that still need an occurrence's effects."""
        before = self.retained.pop(occurrence, 0)
        after = before + change
        if after:
            self.retained[occurrence] = after
        retention_starts_or_ends = before == 0 or after == 0
        if retention_starts_or_ends:
            for keeper in self.keepers:
                keeper.on_retention_changed(occurrence)

    def effects(self, occurrence: ProgressKey) -> list[Record]:
        return list(map(self.table.__getitem__, self._effects.get(occurrence, ())))

    def has_records(self, occurrence: ProgressKey) -> bool:
        """Return whether an occurrence has an effect or a hold of its whole path."""
        return occurrence in self._effects

    def doubts(self, occurrence: ProgressKey) -> int:
        """Return how many effects of an occurrence are in doubt."""
        return len(self._doubts.get(occurrence, ()))

    def in_doubt(self, occurrence: ProgressKey) -> list[Record]:
        return [self.table[key] for key in sorted(self._doubts.get(occurrence, ()))]

    def open_path_holds(self, occurrence: ProgressKey) -> list[Record]:
        holds = (self.table[key] for key in sorted(self._path_holds.get(occurrence, ())))
        return [each for each in holds if each.state is RecordState.UNKNOWN]

    def has_path(self, occurrence: ProgressKey) -> bool:
        """Return whether an occurrence has a decorated effect."""
        return occurrence in self._decorated

    def require_path(self, effects: list[Record], *, after_loss: bool = False) -> None:
        """Add effects to the recorded path, so that later attempts must reach them before they start a new effect.

        ``after_loss`` states that the effects may depend on a step result that is gone.
        """
        for record in effects:
            assert record.effect is not None
            if record.holds_whole_path:
                continue
            placement = _as_required(record.effect.placement, after_loss=after_loss)
            if record.state is RecordState.COMPLETED:
                # An operator may have confirmed that this effect is the same work as an earlier one. That answer was
                # based on the old step results, so the effect now stands for itself.
                placement = replace(placement, stands_for="")
            self._put(replace(record, effect=replace(record.effect, placement=placement)))

    # ---- the records of a sealed occurrence (sealing.py) -------------------------------------------------------------

    def of_group(self, group: ProgressKey) -> list[Record]:
        """Return an occurrence's effects and its trigger's key, even those that have expired."""
        trigger_key = self.trigger_keys.get(group[:2], {}).get(group)
        return self.effects(group) + ([self.table[trigger_key]] if trigger_key else [])

    def seal_group(self, group: ProgressKey) -> list[Record]:
        """Seal an occurrence's records, and return them as they are sealed. Those with job scope are only marked."""
        sealed = []
        for record in sorted(self.of_group(group), key=lambda each: each.key):
            if record.has_job_scope:
                if can_seal_alone(record, self._context.now_ms):
                    sealed.append(replace(record, bundled=True))
                    self._put(sealed[-1])
            elif self._is_expired(record):
                self._forget(record)
            else:
                sealed.append(replace(record, kept=self._is_retained(record)))
                self.seal(sealed[-1])
        return sealed

    def seal(self, record: Record) -> None:
        self._remove(record)
        self._sealed.add(record)

    def is_sealed(self, tenant: str, key: str) -> bool:
        return (tenant, key) not in self.table and self._sealed.get(tenant, key) is not None

    def recall(self, tenant: str, key: str) -> None:
        record = self._sealed.get(tenant, key)
        assert record is not None, "a sealed row leads to a record that is gone"
        self._put(record)

    def recall_group(self, group: ProgressKey, keys: Iterable[str]) -> None:
        for key in keys:
            record = self._get(group[0], key)
            if record is not None and record.group == group:  # An expired key may have been used again.
                self._put(replace(record, kept=False, bundled=False))

    def list_after(self, after: RecordKey, limit: int) -> list[Record]:
        """Return the next live records of all tenants, sorted by key."""
        keys = heapq.merge(*(order.starting_at(after) for order in self._order.values()))
        return [self.table[key] for key in islice((key for key in keys if key != after), limit)]


def can_seal_in_group(record: Record) -> bool:
    return record.state in SEALED and not record.extended and is_composed(record.key)


def can_seal_alone(record: Record, now_ms: int) -> bool:
    """Return whether an effect with job scope is final, and within its retention."""
    return record.state in FINAL and can_seal_in_group(record) and now_ms < record.ended_ms + record.retention_ms


def _inherit(effect: Effect, earlier: Effect) -> Effect:
    """Return ``effect`` with the facts of ``earlier``, the record's previous link, that outlast an attempt."""
    # ``cleared`` means that an operator has accepted a new path. A new hold of the effect needs a new acceptance.
    is_held_again = bool(effect.placement.stands_for)
    if earlier.cleared and not is_held_again:
        effect = replace(effect, cleared=True)
    # The effect may still depend on a lost step result, so later attempts must still reach it (steps.py).
    if earlier.placement.after_loss:
        effect = replace(effect, placement=_as_required(effect.placement, after_loss=True))
    if earlier.past_doubts:
        effect = replace(effect, past_doubts=earlier.past_doubts)
    return effect


def _as_required(placement: Placement, *, after_loss: bool) -> Placement:
    """Return the placement of an effect that later attempts must reach: decorated, and without a key definition."""
    return replace(placement, decorated=True, key_definition="", after_loss=placement.after_loss or after_loss)
