"""Warns of one call's omitted changes when it ends, and holds its replay for them.

changes/omissions.py has the rules.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from tenure._base.runtime.drivers import Driver
from tenure._durable import decisions
from tenure._durable.calls import Call, call_id
from tenure._durable.decisions import Action
from tenure._durable.facts import Question, enclosing_ids
from tenure._durable.records import hold_path
from tenure._durable.restoring import input_changes
from tenure._durable.restoring.overlaps import load_changes
from tenure._durable.state import RunState
from tenure._inspection.changes.edits import Edit
from tenure._inspection.changes.objects import find_private_field, follow
from tenure._inspection.changes.omissions import (
    ACCEPTING,
    GONE,
    HIDDEN,
    SHARED,
    SKIPPED,
    UNSTORED,
    Omission,
    explain,
    name_fields,
)
from tenure._inspection.changes.stored import Stored, StoredChange


async def hold_unless_accepted(run: RunState, driver: Driver, call: Call, why: str) -> None:
    if decisions.decide_unrestored(run.facts, call.key).action is Action.HOLD:
        raise await hold_path(run, driver, call, why, Question.STATE)


async def hold_if_skipped(run: RunState, driver: Driver, tool: Call) -> None:
    """Hold the occurrence if a tool that a framework's checkpoint skips has stored changes to its loop's state.

    Those of a decorated step cannot be found, because only its call gives its key. It keeps its notice.
    """
    effects = [each.key for each in run.facts.effects.values() if call_id(tool.key) in enclosing_ids(each)]
    roots = {each.name for each in tool.loop.roots}  # The checkpoint itself has the further roots of a tool.
    changes = OmittedChanges(run, tool, is_step=not effects)
    for key in [tool.key, *effects]:
        stored = await load_changes(run, driver, key)
        if stored is not None and stored.token != run.token:
            changes.add_all([each for each in stored.changes if each.root in roots and each.label != key], SKIPPED)
    if omitted := changes.take_omitted():
        await changes.hold(driver, omitted)


class OmittedChanges:
    def __init__(self, run: RunState, call: Call, *, is_step: bool = False) -> None:
        self._run = run
        self._call = call
        self._is_step = is_step
        self._roots = {each.name: each for each in call.loop.roots}
        self._omissions: list[Omission] = []
        self._is_merged = False

    def _describe(self, change: StoredChange, edit: Edit, remedy: str, why: str = "") -> Omission:
        root = self._roots.get(change.root)
        name = change.root.partition(":")[2]
        if root is None:
            return Omission(name, None, edit.field, GONE)
        place = edit.field
        # The new keys of an inner dict are data, so they all count as that dict's field.
        if edit.operation == "put" and edit.path and issubclass(type(follow(root.value, edit.path)[-1]), dict):
            place = edit.path
        return Omission(name, root.value, find_private_field(root.value, place) or place, remedy, why)

    def _list_edits(self, changes: Iterable[StoredChange]) -> Iterator[tuple[StoredChange, Edit]]:
        """Yield the edits of a loop's state that the call needs, apart from those of counters."""
        for change in changes:
            root = self._roots.get(change.root)
            if change.is_needed and not (root and root.is_counter):
                yield from ((change, each) for each in change.edits)

    def _list_hidden(self, changes: Iterable[StoredChange]) -> list[Omission]:
        edits = self._list_edits(changes)
        return [self._describe(change, edit, HIDDEN) for change, edit in edits if edit.operation == "omit"]

    def name_changed(self, changes: list[StoredChange]) -> str:
        return name_fields(self._describe(change, edit, UNSTORED) for change, edit in self._list_edits(changes))

    def note_stored(self, changes: list[StoredChange], inputs: list[str], has_failed: bool) -> str:
        """Take the call's changes to its loop's state and to ``inputs``. Return a warning if a replay omits any."""
        run = self._run
        call = self._call
        omitted = self._list_hidden(changes)
        if call.inputs is not None and inputs:
            omitted += input_changes.describe(call.inputs, inputs)
        if omitted:  # A trial replay then meets the hold before anybody approves a call that rests on this state.
            run.replay.note_unreplayable(f"{call.name} has changed {name_fields(omitted)}")
        for change, edit in self._list_edits(changes):
            if edit.operation == "lost":
                run.omissions.note_made(call, [self._describe(change, edit, UNSTORED)])
            if run.changes.may_be_shared(follow(self._roots[change.root].value, edit.path)):
                omitted.append(self._describe(change, edit, SHARED))
        run.omissions.note_made(call, omitted)
        if not has_failed:
            run.omissions.note_caller(call)
        if not omitted:
            return ""
        run.replay.has_omitted_change = True
        return explain(omitted, "A replay that lacks the change is held for review")

    def forget(self) -> None:
        """Drop what was loaded, because the call's function runs again."""
        self._omissions = []

    def load(self, changes: list[StoredChange], *, is_error: bool) -> None:
        """Take the stored changes of an outcome that is replayed."""
        if not is_error:
            self._is_merged = self._run.omissions.is_merged(self._call)
            self._run.omissions.note_caller(self._call)
        self._omissions = self._list_hidden(changes)
        self.add_all([each for each in changes if each.root not in self._roots], GONE)

    def add(self, change: StoredChange, edit: Edit, remedy: str, why: str = "") -> None:
        self._omissions.append(self._describe(change, edit, remedy, why))

    def add_lost_inputs(self, stored: Stored) -> None:
        """Add the inputs that the stored call has changed, and that lack the change."""
        run = self._run
        if (inputs := self._call.inputs) is None:
            return
        is_same_occurrence = stored.occurrence == run.message.idempotency_key
        names = input_changes.list_lost(
            inputs, stored, is_same_attempt=is_same_occurrence and stored.token == run.token
        )
        if is_same_occurrence:
            names += input_changes.list_older_lost(inputs, stored)
        if names and not run.excuse(self._call, names, "loss"):
            self._omissions += input_changes.describe(inputs, names)

    def add_all(self, changes: list[StoredChange], remedy: str) -> None:
        for change, edit in self._list_edits(changes):
            self.add(change, edit, remedy)

    def take_omitted(self) -> list[Omission]:
        """Return the changes that the handler's objects lack now, each only once."""
        found = self._omissions
        self.forget()
        return [each for each in found if not self._run.omissions.was_made(self._call, each)]

    async def hold(self, driver: Driver, omitted: list[Omission]) -> None:
        """Hold the occurrence. Return if the handler may continue without these changes."""
        known = self._run.omissions
        if self._is_merged or (self._is_step and all(map(known.is_accepted, omitted))):
            return
        await hold_unless_accepted(self._run, driver, self._call, f"{self._call.name} {explain(omitted, ACCEPTING)}")
        if self._is_step:
            known.note_accepted(omitted)
