"""The calls that runs have reported, so that people can see what an occurrence did.

Rules
  * Nothing that runs depends on these rows. They have their own space, a fixed part of ``step_bytes_max``, so they
    never displace a stored result. A report from a run's holder is always accepted, and older rows give way.
  * When one occurrence is full, its reused calls give way first, then its oldest ones, and notices last.
  * When the log is full, the largest tenant loses the calls of one occurrence after another: first of those that have
    succeeded with all effects done, and the oldest due time first.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from sidecar.core.jobs.bundles import Bundle
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey, OccurrenceState, row_key
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.commands import Call, CallState, ReportCalls
from sidecar.core.jobs.runs.doubtful_successes import DoubtfulSuccesses
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Sorted
from sidecar.core.kernel.part import Handlers
from sidecar.core.kernel.results import Done, Rejected
from sidecar.core.kernel.snapshot import Saved, Table

CALL_OVERHEAD_BYTES = 256
OCCURRENCE_BYTES_MAX = 2 << 20
STEP_BYTES_PART = 8


class LoggedCall(msgspec.Struct, frozen=True, array_like=True, gc=False):
    occurrence: OccurrenceKey
    attempt: int
    call: Call


CALLS = Table(39, list[LoggedCall], since=Feature.CALL_REPORTS)


class _Calls:
    """The calls of one occurrence, by attempt and number."""

    __slots__ = ("key", "rank", "rows", "size", "tenant")

    def __init__(self, key: OccurrenceKey, *, succeeded: bool) -> None:
        self.key = key
        self.tenant = key[0]
        self.rank = _eviction_rank(key, succeeded=succeeded)
        self.size = 0
        self.rows: dict[tuple[int, int], LoggedCall] = {}


class CallLog(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._runs = context.part(Runs)
        self._occurrences = context.part(Occurrences)
        self._doubtful = context.part(DoubtfulSuccesses)
        self._table: dict[OccurrenceKey, _Calls] = {}
        self._ranked: dict[str, Sorted[tuple[bool, int, OccurrenceKey]]] = {}
        self._used: dict[str, int] = {}
        self.total_bytes = 0
        for row in context.stored.rows(CALLS):
            self._put(row.occurrence, row.attempt, row.call)

    def handlers(self) -> Handlers:
        return {ReportCalls: self.report}

    def collect_state(self) -> Saved:
        return {CALLS: [row for calls in self._table.values() for row in calls.rows.values()]}

    def of(self, key: OccurrenceKey) -> list[LoggedCall]:
        rows = self._table[key].rows if key in self._table else {}
        return [rows[place] for place in sorted(rows)]

    def size_of(self, key: OccurrenceKey) -> int:
        return self._table[key].size if key in self._table else 0

    def is_half_full(self) -> bool:
        return 2 * self.total_bytes > self._context.limits.step_bytes_max // STEP_BYTES_PART

    def take_out(self, rows: Sequence[Occurrence]) -> Saved:
        calls = [call for row in rows for call in self.of(row_key(row))]
        for row in rows:
            self.on_occurrence_removed(row_key(row))
        return {CALLS: calls}

    def put_back(self, bundle: Bundle) -> None:
        for row in bundle.rows(CALLS):
            self._put(row.occurrence, row.attempt, row.call)

    def has_notice(self, key: OccurrenceKey, notice: int) -> bool:
        return key in self._table and any(row.call.notice == notice for row in self._table[key].rows.values())

    def report(self, command: ReportCalls) -> Done | Rejected:
        run = self._runs.held_by(command)
        if isinstance(run, Rejected):
            return run
        self._store(run, command.calls)
        return Done(revision=self._context.revision)

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        if end.calls:
            self._store(run, end.calls)

    def _store(self, run: Run, calls: tuple[Call, ...]) -> None:
        """Store a run's calls, then evict calls until the occurrence and the whole log are within their limits."""
        self._doubtful.note(run, calls)
        key = row_key(run)
        for call in calls:
            self._put(key, run.attempt, call)

        if key in self._table and self._table[key].size > OCCURRENCE_BYTES_MAX:
            self._shrink(self._table[key])
        while self.total_bytes > self._context.limits.step_bytes_max // STEP_BYTES_PART:
            _, largest = max((used, tenant) for tenant, used in self._used.items())
            _, _, evicted = next(iter(self._ranked[largest]))
            # This drops only the calls. The occurrence itself stays.
            self.on_occurrence_removed(evicted)

    def on_occurrence_ended(self, row: Occurrence) -> None:
        """Move the calls of a complete success forward in the order of eviction."""
        if not _is_all_done(row):
            return
        if calls := self._table.get(row_key(row)):
            self._ranked[row.tenant].remove(calls.rank)
            calls.rank = _eviction_rank(calls.key, succeeded=True)
            self._ranked[row.tenant].add(calls.rank)

    def on_occurrence_resolved(self, row: Occurrence) -> None:
        if self._context.has(Feature.RESOLVED_CALLS):
            self.on_occurrence_ended(row)

    def on_occurrence_removed(self, key: OccurrenceKey) -> None:
        calls = self._table.pop(key, None)
        if calls is not None:
            self._grow(calls, -calls.size)
            self._ranked[calls.tenant].remove(calls.rank)
            if not self._ranked[calls.tenant]:
                del self._ranked[calls.tenant], self._used[calls.tenant]

    def _put(self, key: OccurrenceKey, attempt: int, call: Call) -> None:
        """Store a call, replacing an earlier report with the same attempt and number."""
        calls = self._table.get(key)
        if calls is None:
            succeeded = _is_all_done(self._occurrences.table[key])
            calls = self._table[key] = _Calls(key, succeeded=succeeded)
            self._ranked.setdefault(calls.tenant, Sorted()).add(calls.rank)
        before = calls.rows.get((attempt, call.number))
        calls.rows[attempt, call.number] = LoggedCall(calls.key, attempt, call)
        if before is None:
            self._grow(calls, CALL_OVERHEAD_BYTES + call.size)
        else:
            self._grow(calls, call.size - before.call.size)

    def _shrink(self, calls: _Calls) -> None:
        """Free a tenth of an occurrence's space, so that the next reports need not sort its calls again."""
        rows = calls.rows
        for place in sorted(rows, key=lambda place: (_importance(rows[place].call), place)):
            if calls.size <= OCCURRENCE_BYTES_MAX * 9 // 10:
                return
            dropped = rows.pop(place)
            self._grow(calls, -CALL_OVERHEAD_BYTES - dropped.call.size)

    def _grow(self, calls: _Calls, growth: int) -> None:
        calls.size += growth
        self._used[calls.tenant] = self._used.get(calls.tenant, 0) + growth
        self.total_bytes += growth


def _eviction_rank(key: OccurrenceKey, *, succeeded: bool) -> tuple[bool, int, OccurrenceKey]:
    """Return a sort key that puts successes first, and then the oldest due time."""
    _, _, due_ms, _ = key
    return (not succeeded, due_ms, key)


def _importance(call: Call) -> tuple[bool, bool]:
    """Return a sort key that puts reused calls first and notices last."""
    return bool(call.notice), call.state is not CallState.REUSED


def _is_all_done(row: Occurrence) -> bool:
    """Return whether the occurrence has succeeded with all its effects done. That outcome never changes again."""
    # Only a success that has left effects not done has a ``succeeded_token``.
    return row.state is OccurrenceState.SUCCEEDED and not row.succeeded_token
