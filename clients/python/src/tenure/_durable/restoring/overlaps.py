"""Decides which stored changes a replay may repeat, given the fate of the calls that ran beside theirs.

A call without a stored outcome runs again, and makes its changes again. A change that it has made, or may have made,
must therefore not be restored. A call that needs such a change cannot be replayed, which can spread to further calls.

Each call that may have made a change stores a *copy* of it, but only one stores its values.
"""

from __future__ import annotations

import dataclasses
from collections.abc import Callable, Iterable, Iterator

from tenure._base.runtime.drivers import Driver
from tenure._durable.calls import call_id
from tenure._durable.state import RunState
from tenure._inspection.changes.edits import Edit
from tenure._inspection.changes.stored import Stored, StoredChange, detach
from tenure._session.connection.resending import persist
from tenure._session.connection.session import GET_RECORD, GET_STEP
from tenure.v1 import dedup_pb2, job_pb2


def describe_place(change: StoredChange, edit: Edit) -> str:
    return ".".join([change.root.partition(":")[2], *map(str, edit.place)])


def _list_other_keys(stored: Stored) -> list[str]:
    """Return the keys of the other calls that may have a part in a call's changes."""
    found: list[str] = []
    for change in stored.changes:
        for keys in change.others:
            found += keys
    return found


class Overlaps:
    """The calls that ran beside one call. ``matters`` is false for an edit that this attempt would not repeat."""

    def __init__(self, run: RunState, stored: Stored, matters: Callable[[StoredChange, Edit], bool]) -> None:
        self._run = run
        self._stored = stored
        self._matters = matters
        self._calls: dict[str, Stored | None] = {}  # by key; None for a call without stored changes
        self._by_number: dict[Stored, dict[tuple[str, int], StoredChange]] = {}
        self._lost: dict[Stored, str] = {}  # the calls that cannot be replayed, and why

    async def load(self, driver: Driver) -> None:
        """Load the changes of the overlapping calls, and work out which of those calls cannot be replayed."""
        group = [self._stored]
        for stored in group:  # The list grows until it has all calls that are linked by shared changes.
            self._by_number[stored] = {(each.label, each.number): each for each in stored.changes}
            for key in _list_other_keys(stored):
                if key in self._calls:
                    continue
                other = await self._load_once(driver, key)
                self._calls[key] = other
                if other is not None:
                    group.append(other)
        # A call that cannot be replayed runs again, which can make the changes of further calls lost.
        while newly_lost := self._find_newly_lost(group):
            self._lost |= newly_lost

    def _find_newly_lost(self, group: list[Stored]) -> dict[Stored, str]:
        reasons = {each: self._explain_loss(each) for each in group if each not in self._lost}
        return {each: why for each, why in reasons.items() if why}

    @property
    def why_lost(self) -> str:
        return self._lost.get(self._stored, "")

    def list_restorable(self) -> list[StoredChange]:
        changes = (dataclasses.replace(each, values=self._find_values(each)) for each in self._stored.changes)
        return [each for each in changes if each.values is not None]

    def list_losses(self, stored: Stored) -> Iterator[tuple[StoredChange, Edit, str]]:
        """Yield each edit of a call that a replay needs and cannot repeat, with the reason."""
        for change in stored.changes:
            if change.is_needed:
                yield from ((change, edit, why) for edit, why in self._list_unrepeatable(change))

    def _explain_loss(self, stored: Stored) -> str:
        """Describe the first loss that matters. Return "" if there is none."""
        for change, edit, why in self.list_losses(stored):
            if self._matters(change, edit):
                return f"{describe_place(change, edit)} ({why})"
        return ""

    def _list_unrepeatable(self, change: StoredChange) -> Iterator[tuple[Edit, str]]:
        """Yield each edit that a replay cannot repeat, with the reason."""
        other_owner_runs_again = self._find_values(change) is None
        for edit in change.edits:
            if edit.operation == "lost":
                why_not_stored = edit.key
                yield edit, why_not_stored
            elif other_owner_runs_again:
                yield edit, "a parallel call that runs again may have a part in it"

    def _find_values(self, change: StoredChange) -> str | None:
        """Return a change's values from the owner that has stored them, or None if any other owner runs again."""
        values = change.values
        for keys in change.others:
            theirs = self._find_copy(change, keys)
            if theirs is None:
                return None
            if not values:
                values = theirs.values
        return values

    def _find_copy(self, change: StoredChange, keys: Iterable[str]) -> StoredChange | None:
        """Return the copy of a change that a replayed call has stored under one of ``keys``."""
        for key in keys:
            call = self._calls[key]
            if call is None or call in self._lost:
                continue
            copy = self._by_number[call].get((change.label, change.number))
            if copy is not None:
                return copy
        return None

    async def _load_once(self, driver: Driver, key: str) -> Stored | None:
        """Return another call's stored changes, if any.

        The first answer is kept, so that all calls of an attempt come to the same decision.
        """
        run = self._run
        cache_key = f"{self._stored.token} {key}"
        if cache_key not in run.changes.loaded:
            changes = await load_changes(run, driver, key)
            if changes is None:
                changes = self._find_with_error(key)
            # Another call may have filled the cache during the wait.
            run.changes.loaded.setdefault(cache_key, changes)
        stored: Stored | None = run.changes.loaded.get(cache_key)
        return stored

    def _find_with_error(self, key: str) -> Stored | None:
        """Return the changes of a call whose error this attempt raises again."""
        replay = self._run.replay
        with replay.lock:
            for entry in replay.journal.positions:
                is_raised_again = entry.bound and not entry.doubt
                if not entry.changes or not is_raised_again:
                    continue
                if entry.call == call_id(key) and entry.failed_token == self._stored.token:
                    return Stored.decode(entry.changes)
        return None


async def load_changes(run: RunState, driver: Driver, key: str) -> Stored | None:
    """Return the changes that are stored with the result of the effect or step with this key."""

    async def fetch() -> bytes:
        if run.facts.effects.get(key) is not None or key in run.facts.finished_effects:
            return bytes((await run.ask(GET_RECORD, dedup_pb2.GetRecordRequest(key=key))).record.result)
        return bytes((await run.ask(GET_STEP, job_pb2.GetStepRequest(run_id=run.run_id, key=key))).result)

    with run.replay.order.loading():
        result = await driver.io(run.connection.io_thread, lambda: persist(run.message, run.remaining, fetch))
    return detach(result)[1]
