"""Finds the records that several occurrences of a job have for one effect, and keeps those that a replay needs.

Rules
  * Effects are the same if their tenants, the names of their jobs, and their keys after the occurrences' idempotency
    keys are equal. So a job that is deleted and created again still knows its effects.
  * The index has every effect of an occurrence that can continue, because a deploy may add job scope to it. Of other
    occurrences, it has only the effects with job scope, unless they are free to be tried as new.
  * A record outlasts its retention while another occurrence that can continue has received its outcome (a loan, see
    job_scope.py), or has tried the same effect without success. Loans count against ``record_bytes_max``.

Terms
  * A *scope* is that identity of an effect: (tenant, job, the end of the record's key).
"""

from __future__ import annotations

from typing import NamedTuple

from sidecar.core.coordination.record_rows import ProgressKey, Record, RecordKey, RecordState
from sidecar.core.coordination.tenants import Tenants
from sidecar.core.jobs.job_records import JobRecords
from sidecar.core.jobs.occurrence_rows import Origin
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Rejected
from sidecar.core.kernel.snapshot import Saved, Table

LOAN_OVERHEAD_BYTES = 128

ScopeKey = tuple[str, str, str]  # tenant, job, the end of a record's key

LOANS = Table(40, list[tuple[ProgressKey, str]], since=Feature.JOB_SCOPE)


class _Reference(NamedTuple):
    tenant: str
    job: str
    due_ms: int
    sequence: int
    origin: Origin


class ScopeIndex(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._records = context.part(JobRecords)
        self._occurrences = context.part(Occurrences)
        self._bytes = context.part(Tenants).usage["record_bytes"]
        self._loans: dict[ProgressKey, dict[str, None]] = {}
        # The remaining attributes are derived.
        self._borrowers: dict[RecordKey, dict[ProgressKey, None]] = {}
        self._by_scope: dict[ScopeKey, dict[str, None]] = {}
        self._scopes: dict[RecordKey, ScopeKey] = {}
        self.released: dict[ScopeKey, None] = {}  # the scopes that have lost a loan or a record in this apply
        for occurrence, key in context.stored.rows(LOANS):
            self._put_loan(occurrence, key)
        for record in self._records.table.values():
            self.on_record_stored(record)
        self._records.followers.append(self)
        self._records.keepers.append(self)

    def collect_state(self) -> Saved:
        return {LOANS: [(occurrence, key) for occurrence, keys in self._loans.items() for key in keys]}

    def scope_of(self, occurrence: ProgressKey, key: str) -> ScopeKey:
        """Return what identifies an effect within its job: its record key without the occurrence's idempotency key."""
        tenant, job, _, sequence = occurrence
        # The occurrence may have left the history, so compute its idempotency key without its row.
        origin = Origin.TRIGGER if sequence else Origin.SCHEDULE
        occurrence_key = self._occurrences.key_of(_Reference(*occurrence, origin))
        effect_key = key[len(occurrence_key) + 1 :]  # One separator follows the occurrence's key.
        return tenant, job, effect_key

    def list_others(self, occurrence: ProgressKey, key: str) -> list[Record]:
        """Return the other occurrences' records of an effect, sorted by key."""
        keys = sorted(self._by_scope.get(self.scope_of(occurrence, key), ()))
        found = (self._records.find(occurrence[0], each) for each in keys if each != key)
        return [record for record in found if record is not None]

    def lend(self, record: Record, borrower: ProgressKey) -> Rejected | None:
        """Keep a record while ``borrower`` can replay its outcome. Return a rejection if the loan does not fit."""
        if record.key in self._loans.get(borrower, ()):
            return None
        refusal = self._bytes.refusal(record.tenant, _loan_size(record.key))
        if record.bundled:  # Only the loan would keep it in memory.
            refusal = refusal or self._records.space.check_any(record.tenant, is_new_key=False)
        if refusal is None:
            self._put_loan(borrower, record.key)
        return refusal

    def list_borrowed(self, occurrence: ProgressKey) -> list[Record]:
        found = (self._records.table.get((occurrence[0], key)) for key in self._loans.get(occurrence, ()))
        return [record for record in found if record is not None]

    def is_unused(self, record: Record) -> bool:
        """Return whether a record is not lent, and is the only one of its scope."""
        key = (record.tenant, record.key)
        return key not in self._borrowers and key in self._scopes and len(self._by_scope[self._scopes[key]]) == 1

    def has_loans(self, occurrence: ProgressKey) -> bool:
        return occurrence in self._loans

    def has_lent(self, record: Record, borrower: ProgressKey) -> bool:
        return record.key in self._loans.get(borrower, ())

    def _put_loan(self, borrower: ProgressKey, key: str) -> None:
        self._loans.setdefault(borrower, {})[key] = None
        tenant = borrower[0]
        self._borrowers.setdefault((tenant, key), {})[borrower] = None
        self._bytes.add(tenant, _loan_size(key))

    # ---- following the records -----------------------------------------------------------------------------------

    def on_record_stored(self, record: Record) -> None:
        """Add an effect to the index or remove it, depending on whether other occurrences must be able to find it."""
        if record.effect is None:
            return
        # ``needs_lookup`` means that a failed try may have happened, which other occurrences must know.
        is_free_to_try = record.state is RecordState.RETRYABLE and not record.needs_lookup
        binds_job = record.has_job_scope and not is_free_to_try
        # While an occurrence can continue, a deploy may still give job scope to any of its effects.
        is_relevant = binds_job or self._can_continue(record)
        # A hold of the whole path is no effect (records.py).
        if record.holds_whole_path or not is_relevant:
            self.on_record_removed(record)
        elif (record.tenant, record.key) not in self._scopes:
            scope = self.scope_of(record.effect.occurrence, record.key)
            self._scopes[record.tenant, record.key] = scope
            self._by_scope.setdefault(scope, {})[record.key] = None

    def on_record_removed(self, record: Record) -> None:
        if scope := self._scopes.pop((record.tenant, record.key), None):
            unindex(self._by_scope, scope, record.key)
            if scope in self._by_scope:
                self.released[scope] = None

    def on_retention_changed(self, occurrence: ProgressKey) -> None:
        """Index an occurrence's effects again. If it can no longer continue, also end its loans."""
        if not self._records.has_records(occurrence) and occurrence not in self._loans:
            return
        for record in self._records.effects(occurrence):
            self.on_record_stored(record)
        if occurrence not in self._records.retained:
            tenant, _, _, _ = occurrence
            for key in self._loans.pop(occurrence, ()):
                unindex(self._borrowers, (tenant, key), occurrence)
                self._bytes.add(tenant, -_loan_size(key))
                if scope := self._scopes.get((tenant, key)):
                    self.released[scope] = None

    def needs(self, record: Record) -> bool:
        """Return whether another occurrence's replay needs the record, which must then outlast its retention."""
        key = (record.tenant, record.key)
        if key in self._borrowers:  # Another occurrence has received the record's outcome.
            return True
        if key not in self._scopes or record.state is not RecordState.COMPLETED:
            return False
        # An occurrence whose own try has failed would repeat the effect if this completed record expired.
        tries = (self._records.table[record.tenant, each] for each in self._by_scope[self._scopes[key]])
        return any(each.state is RecordState.RETRYABLE and self._can_continue(each) for each in tries)

    def _can_continue(self, record: Record) -> bool:
        return record.effect is not None and record.effect.occurrence in self._records.retained


def _loan_size(key: str) -> int:
    return LOAN_OVERHEAD_BYTES + len(key.encode())
