"""Decides which stored changes a replay may repeat, given the fate of the calls that ran beside theirs.

A call without a stored outcome runs again, and makes its changes again. A change that it has made, or may have made,
must therefore not be restored. A call that needs such a change cannot be replayed, which can spread to further calls.
"""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable

from tenure._replay.calls import call_id
from tenure._replay.changes.edits import Edit
from tenure._replay.changes.stored import Stored, StoredChange, detach
from tenure._replay.drivers import Driver
from tenure._replay.state import RunState
from tenure._session.connection.resending import persist
from tenure._session.connection.session import GET_RECORD, GET_STEP
from tenure.v1 import dedup_pb2, job_pb2

__all__ = ["Overlaps", "describe_place"]


def describe_place(change: StoredChange, edit: Edit) -> str:
    return ".".join([change.root.partition(":")[2], *map(str, edit.place)])


class Overlaps:
    """``matters`` returns False for an edit that this attempt would not repeat anyway."""

    def __init__(self, run: RunState, stored: Stored, matters: Callable[[StoredChange, Edit], bool]) -> None:
        self._run = run
        self._stored = stored
        self._matters = matters
        self._calls: dict[str, Stored | None] = {}
        self._by_number: dict[Stored, dict[tuple[str, int], StoredChange]] = {}
        self._lost: dict[Stored, str] = {}

    async def load(self, driver: Driver) -> None:
        group = [self._stored]
        for stored in group:
            self._by_number[stored] = {(each.label, each.number): each for each in stored.changes}
            for key in (key for change in stored.changes for keys in change.others for key in keys):
                if key not in self._calls:
                    self._calls[key] = await self._load_once(driver, key)
                    group += filter(None, [self._calls[key]])
        while lost := {each: why for each in group if each not in self._lost and (why := self._explain(each))}:
            self._lost |= lost

    @property
    def why_lost(self) -> str:
        return self._lost.get(self._stored, "")

    def list_restorable(self) -> list[StoredChange]:
        changes = (dataclasses.replace(each, values=self._find_values(each)) for each in self._stored.changes)
        return [each for each in changes if each.values is not None]

    def _explain(self, stored: Stored) -> str:
        for change in (each for each in stored.changes if each.is_needed):
            is_known = self._find_values(change) is not None
            for edit in change.edits:
                if (edit.operation == "lost" or not is_known) and self._matters(change, edit):
                    why = (
                        edit.key
                        if edit.operation == "lost"
                        else "a parallel call that runs again may have a part in it"
                    )
                    return f"{describe_place(change, edit)} ({why})"
        return ""

    def _find_values(self, change: StoredChange) -> str | None:
        """Return a change's values, if all its other owners are replayed."""
        values = change.values
        for keys in change.others:
            calls = (each for key in keys if (each := self._calls[key]) and each not in self._lost)
            copies = (self._by_number[each].get((change.label, change.number)) for each in calls)
            if (theirs := next(filter(None, copies), None)) is None:
                return None
            values = values or theirs.values
        return values

    async def _load_once(self, driver: Driver, key: str) -> Stored | None:
        """Keep the first answer, so that all calls of an attempt come to the same decision."""
        run = self._run
        which = f"{self._stored.token} {key}"
        if which not in run.changes.loaded:
            fetch = functools.partial(persist, run.message, run.remaining, lambda: self._fetch(key))
            with run.replay.order.loading():
                result = await driver.io(run.connection.io_thread, fetch)
            run.changes.loaded.setdefault(which, detach(result)[1] or self._find_with_error(key))
        stored: Stored | None = run.changes.loaded.get(which)
        return stored

    def _find_with_error(self, key: str) -> Stored | None:
        """Return the changes of a call whose error this attempt raises again."""
        replay = self._run.replay
        with replay.lock:
            recorded = [each for each in replay.journal.positions if each.changes and each.bound and not each.doubt]
            own = (each for each in recorded if each.call == call_id(key) and each.failed_token == self._stored.token)
            return next((Stored.decode(each.changes) for each in own), None)

    async def _fetch(self, key: str) -> bytes:
        run = self._run
        if run.path.find_record(key) is not None or key in run.finished_effects:
            return bytes((await run.ask(GET_RECORD, dedup_pb2.GetRecordRequest(key=key))).record.result)
        return bytes((await run.ask(GET_STEP, job_pb2.GetStepRequest(run_id=run.run_id, key=key))).result)
