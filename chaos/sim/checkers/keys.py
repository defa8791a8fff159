"""A model of the finished plain keys, built from the applied log. It knows nothing of sealed rows.

It keeps each key's history, so it can also check a read at a node that is behind.
"""

from __future__ import annotations

from typing import NamedTuple

from chaos.sim.checkers.leases import Applied
from chaos.sim.world.world import World
from sidecar.core.commands import BeginRecord, CompleteRecord, FailRecord, Resolution, ResolveRecord
from sidecar.core.coordination.record_rows import Record, RecordState
from sidecar.core.coordination.sealed_records import Listing
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import BeginOutcome, RecordBegun
from sidecar.core.machine import Machine

PREFIX = "key-"  # Other keys belong to other actors. The rest of a key names its tenant, so it is unique.
_FINAL = (RecordState.COMPLETED, RecordState.FAILED)


class Stored(NamedTuple):
    result: bytes
    error: str  # not empty if it has failed
    expires_ms: int


class View(NamedTuple):
    """The applied index and the cluster time of the state that a read sees."""

    applied_index: int
    now_ms: int


class KeyChecker:
    def __init__(self, world: World) -> None:
        self._world = world
        self._history: dict[str, list[tuple[int, Stored | None]]] = {}  # by key: each change, with its log index
        self._retention_ms: dict[str, int] = {}

    def continue_after(self, old: KeyChecker, index: int) -> None:
        """Expect the keys that the old cluster had at the log index of its backup."""
        self._history = {key: [each for each in changes if each[0] <= index] for key, changes in old._history.items()}
        self._retention_ms = dict(old._retention_ms)

    def _find(self, key: str, view: View) -> Stored | None:
        changes = reversed(self._history.get(key, ()))
        stored = next((stored for index, stored in changes if index <= view.applied_index), None)
        return stored if stored is not None and stored.expires_ms > view.now_ms else None

    # ---- the log

    def on_apply(self, host: str, index: int, batch: list[Applied], machine: Machine) -> None:
        for stamp, request, result, events in batch:
            command = request.command
            view = View(index, stamp.cluster_ms)
            for event in events:
                if event.subject.startswith(PREFIX):
                    self._on_event(host, view, command, event)
            is_known = isinstance(result, RecordBegun) and result.outcome in (
                BeginOutcome.COMPLETED,
                BeginOutcome.FAILED,
            )
            if is_known and isinstance(command, BeginRecord) and command.key.startswith(PREFIX):
                assert isinstance(result, RecordBegun)
                self._world.reach("stored key repeated")
                answer = Stored(result.result, result.error, result.expires_ms)
                self._expect(host, f"a repeat of {command.key}", answer, self._find(command.key, view))

    def _on_event(self, host: str, view: View, command: object, event: Event) -> None:
        key = event.subject
        before = self._find(key, view)
        is_expiry = event.kind is Kind.RECORD_FORGOTTEN and event.cause != "operator"
        if before is not None and (is_expiry or event.kind is Kind.RECORD_BEGUN):
            text = f"{key} is stored until {before.expires_ms}, but gone at {view.now_ms}"
            self._world.checkers.violation("key-looks-new", host, text)
        if event.kind is Kind.RECORD_BEGUN and isinstance(command, BeginRecord):
            self._retention_ms[key] = command.retention_ms
            if changes := self._history.get(key):
                self._world.reach("key reused after its expiry" if changes[-1][1] else "key begun after no outcome")
        elif before is not None:
            self._world.reach("stored key changed by an operator")

        outcome = _outcome_of(command, event)
        stored = Stored(*outcome, view.now_ms + self._retention_ms[key]) if outcome else None
        self._history.setdefault(key, []).append((view.applied_index, stored))

    # ---- reads

    def on_lookup(self, host: str, view: View, key: str, record: Record | None) -> None:
        self._expect(host, f"a lookup of {key}", _as_stored(record), self._find(key, view))

    def on_listing(
        self, host: str, view: View, prefix: str, after: str, limit: int, state: RecordState | None, page: Listing
    ) -> None:
        """Check that a page has exactly the finished keys of the range that it covers, in order."""
        last = page.records[-1].key if len(page.records) == limit else page.scanned_to
        keys = [key for key in sorted(self._history) if key.startswith(prefix) and after < key <= (last or key)]
        stored = [(key, each) for key in keys if (each := self._find(key, view))]
        expected = [(key, each) for key, each in stored if state in (None, _FINAL[bool(each.error)])]
        found = [(record.key, _as_stored(record)) for record in page.records if record.state in _FINAL]
        self._expect(host, f"a listing of {prefix} after {after!r}", found, expected)
        if page.scanned_to and page.scanned_to <= after:
            self._world.checkers.violation("stored-result", host, f"a listing after {after} makes no progress")

    def _expect(self, host: str, what: str, found: object, expected: object) -> None:
        if found != expected:
            self._world.checkers.violation("stored-result", host, f"{what} gives {found}, not {expected}")


def _outcome_of(command: object, event: Event) -> tuple[bytes, str] | None:
    """Return the final result and error that an event gives its key, if any."""
    if event.kind is Kind.RECORD_COMPLETED and isinstance(command, CompleteRecord):
        return command.result, ""
    if event.kind is Kind.RECORD_FAILED and isinstance(command, FailRecord) and not command.retryable:
        return b"", command.error
    if event.kind is Kind.RECORD_RESOLVED and isinstance(command, ResolveRecord):
        return None if command.resolution is Resolution.RETRY else (command.result, command.error)
    return None


def _as_stored(record: Record | None) -> Stored | None:
    is_final = record is not None and record.state in _FINAL
    return Stored(record.result, record.error, record.expires_ms) if record and is_final else None
