"""The recorded changes that a replay leaves out, and which of them need a person.

Rules
  * A call is held once, for all of its omissions. Accepting that excuses no other call, with one exception: a field
    that an accepted step has left incomplete holds no later step. A cache would otherwise ask after each call.
  * A change that this attempt has made to the same object is not omitted.
  * A call that is merged with an earlier one of this attempt is not meant to change anything.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import NamedTuple, Protocol

from tenure._base.credentials import mask_text
from tenure._inspection.changes.handles import Handle
from tenure._inspection.changes.objects import Path, follow
from tenure._inspection.changes.tracker import Tracker

# The changes of code that avoid an omission.
HIDDEN = (
    "Keep such data, as plain values, in a public field that is not named like a secret. Keep a cache, a client or "
    "an access token outside the loop's state, or set it before the loop starts"
)
SHARED = "Create that object inside the handler, because a replay never writes into one that other runs may use"
ROW = "Commit a change to a database row inside the call that makes it"
GONE = "Pass the loop the same state in every attempt"
MISFIT = "Start the loop with the same state in every attempt, and let parallel tools change separate fields"
UNSTORED = "Keep small, plain data or a reference there, commit rows, and let parallel tools change separate fields"
SKIPPED = "Keep that data in the graph's own state, or remove the graph's checkpointer"
ACCEPTING = "Accepting continues without that change: the old value stays, even if it is None"
# The cluster cuts a long explanation, whose end matters most.
NAMES_MAX = 5
NAME_LENGTH_MAX = 60
REMEDIES_MAX = 2


class _Call(Protocol):
    key: str

    @property
    def inside(self) -> str: ...

    @property
    def parent(self) -> object: ...


class Omission(NamedTuple):
    root_name: str
    root: object  # the loop's state or the argument, as this attempt has it
    place: Path
    remedy: str
    why: str = ""

    @property
    def name(self) -> str:
        name = mask_text(".".join([self.root_name, *map(str, self.place)]))
        return name if len(name) <= NAME_LENGTH_MAX else f"...{name[-NAME_LENGTH_MAX:]}"


def name_fields(omissions: Iterable[Omission]) -> str:
    names = list(dict.fromkeys(each.name for each in omissions))
    more = f" and {len(names) - NAMES_MAX} more" if len(names) > NAMES_MAX else ""
    return ", ".join(names[:NAMES_MAX]) + more


def explain(omissions: list[Omission], consequence: str) -> str:
    """Return the text that follows the name of a call."""
    why = next((f" ({mask_text(each.why)[:150]})" for each in omissions if each.why), "")
    remedies = list(dict.fromkeys(each.remedy for each in omissions))[:REMEDIES_MAX]
    problem = f"has changed {name_fields(omissions)}, which a replay does not restore{why}"
    return ". ".join([problem, consequence, *remedies])


class Omissions:
    """One attempt's facts about omitted changes. A *field* is an object and the name of one of its parts."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker
        self._made: set[tuple[str, Handle, Path]] = set()  # each with the key of the call
        self._accepted: set[tuple[Handle, Path]] = set()
        self._callers: dict[str, tuple[str, weakref.ref[object] | None]] = {}

    def clear(self) -> None:
        self._made.clear()
        self._accepted.clear()

    def _find_field(self, omission: Omission) -> tuple[Handle, Path]:
        route = follow(omission.root, omission.place[:-1])
        with self._tracker.lock:
            return self._tracker.handles.find(route[-1]), omission.place[len(route) - 1 :]

    def note_caller(self, call: _Call) -> None:
        self._callers[call.key] = (call.inside, None if call.parent is None else weakref.ref(call.parent))

    def is_merged(self, call: _Call) -> bool:
        """Return whether this attempt has had the call's result, other than in an earlier try of the enclosing call."""
        if call.key not in self._callers:
            return False
        inside, parent = self._callers[call.key]
        return parent is None or parent() is call.parent or inside != call.inside

    def note_made(self, call: _Call, omissions: Iterable[Omission]) -> None:
        self._made.update([(call.key, *self._find_field(each)) for each in omissions])

    def was_made(self, call: _Call, omission: Omission) -> bool:
        return (call.key, *self._find_field(omission)) in self._made

    def note_accepted(self, omissions: Iterable[Omission]) -> None:
        self._accepted.update([self._find_field(each) for each in omissions if each.root is not None])

    def is_accepted(self, omission: Omission) -> bool:
        return self._find_field(omission) in self._accepted
