"""Finds the replayed errors that a fallback has replaced, for the rule Final fallback of journal/releases.py.

Rules
  * An `except` block that has made an effect has replaced the failed call.
  * So has a block whose step has returned a value, like a second model's answer, unless the call is an item of a
    batch. That step may only describe the error, and the batch must recover.
  * A call is such an item if the handler raises a caught error later, makes other effects from its line, or skips
    the call that follows the same step's successes. If all effects have keys, so is a step that follows itself.
  * The handler's own retries of a call share its fallback.
"""

from __future__ import annotations

import sys
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass

from tenure._durable.calls import Call, call_id
from tenure._durable.facts import Facts, enclosing_ids, may_have_happened
from tenure._durable.journal.entries import Entry, Outcome
from tenure._durable.journal.handling import list_handled
from tenure._durable.journal.locations import TaskLocation


@dataclass(slots=True)
class _Seen:
    key: str
    name: str
    detail: str
    line: object
    handled: set[Entry]  # the failed calls in whose `except` blocks it was made
    has_value: bool = False


class Fallbacks:
    """The calls of an attempt that has errors to replay."""

    def __init__(self, facts: Facts, raised: Mapping[object, list[Entry]]) -> None:
        self._facts = facts
        self._raised = raised
        self._first_starts: dict[object, int] = {}  # by task
        self.calls: dict[Entry, _Seen] = {}

    def note_call(self, entry: Entry, call: Call, location: TaskLocation, started: int) -> None:
        inherited = location.list_inherited()
        first_start = self._first_starts.setdefault(location.lineage[-1], started)
        # A task that was at work before an error is no fallback for it.
        handled = {each for each in self._find(inherited) if each.ended < first_start or each.task == location.task}
        handled |= self._find(list_handled(sys.exception()))
        self.calls[entry] = _Seen(call.key, call.name, call.detail, (call.name, call.site), handled)

    def _find(self, errors: list[object]) -> set[Entry]:
        return {entry for each in errors for entry in self._raised.get(each, ())}

    def find_replaced(self, *, has_raised_later: bool) -> set[str]:
        """Return the groups of the calls that a fallback has replaced."""
        tried: set[str] = set()  # the ids of the effects, and of the calls around them
        happened: set[str] = set()
        for record in self._facts.effects.values():
            ids = [call_id(record.key), *enclosing_ids(record)]
            tried.update(ids)
            happened.update(ids if may_have_happened(record) else ())
        items = self._list_items(tried)
        return {
            failed.group
            for entry, call in self.calls.items()
            for failed in call.handled
            if entry.call in happened or (call.has_value and not has_raised_later and failed not in items)
        }

    def _list_items(self, effects: set[str]) -> set[Entry]:
        """Return the failed calls that look like items of a batch."""
        following = {entry.predecessor: entry for entry in self.calls}
        groups: dict[object, set[str]] = defaultdict(set)  # by line
        next_lines: dict[str, set[object]] = defaultdict(set)  # by the function's name

        def find_next_line(entry: Entry) -> object:
            later = following.get(entry.label)
            while later is not None and entry in self.calls[later].handled:
                later = following.get(later.label)
            return None if later is None else self.calls[later].line

        for entry, call in self.calls.items():
            if not call.handled:
                groups[call.line].add(entry.group)
                if entry.outcome == Outcome.RESULT:
                    next_lines[call.name].add(find_next_line(entry))

        has_keys = all(each.placement.key_definition for each in self._facts.list_possible())

        def is_item(entry: Entry, name: str) -> bool:
            line = self.calls[entry].line
            if entry.call in effects:
                return len(groups[line]) > 1
            if line in next_lines[name] or (has_keys and line == find_next_line(entry)):
                return has_keys  # It only collects results. If they change an effect, its key holds that in time.
            return bool(next_lines[name]) and find_next_line(entry) not in next_lines[name]

        return {entry for entry, call in self.calls.items() if entry.has_failed and is_item(entry, call.name)}
