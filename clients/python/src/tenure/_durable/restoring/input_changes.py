"""Stores which of its inputs a call has changed, and finds the changes that a replay lacks.

Each is an "omit" edit, for which release 0.10.0 holds a replay too. Its key is the input's first name, the rest of its
path, two digests that only that release has written, and the two of a `Change`.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Container, Iterable
from types import SimpleNamespace
from typing import Any

from tenure._durable.inputs import Change, Inputs, is_within
from tenure._inspection.changes.edits import Edit
from tenure._inspection.changes.objects import SCALARS, follow, list_parts, read_parts, walk
from tenure._inspection.changes.omissions import Omission
from tenure._inspection.changes.stored import Stored
from tenure._inspection.changes.unrestored import Unrestored

# Stands for a root's name in a stored change to inputs.
INPUTS = ":arguments"
CHANGES_MAX = 100
OBJECTS_MAX = 100
_UNNAMED = "its inputs"
_OLDER_KEY_LENGTH = 4


class InputWatch:
    """Starts before a call's function. A row's copy does not show whether a change to it is committed."""

    def __init__(self, inputs: Inputs) -> None:
        self._inputs = inputs
        rows = [(row, (name,), read_parts(row)) for name, row in inputs.reader.rows]
        self._rows = Unrestored(rows, lambda _: False, OBJECTS_MAX) if rows else None

    def list_changes(self) -> list[Change]:
        changes = self._inputs.list_changes()
        for edit in self._rows.list_edits() if self._rows else ():
            if not is_within(name := ".".join(map(str, edit.field)), self._inputs.sources.varies):
                changes.append(Change(name))
        if len(changes) > CHANGES_MAX:
            changes = [Change(each.name.partition(".")[0]) for each in changes]
        return list(dict.fromkeys(changes))


def to_edits(changes: Iterable[Change]) -> list[Edit]:
    paths = ((each.name.split("."), each) for each in changes)
    return [Edit((), "omit", (root, tuple(place), "", "", each.before, each.after)) for (root, *place), each in paths]


def name_changed(stored: Stored | None) -> list[str]:
    return [] if stored is None else [_name(key) for key in _list_keys(stored)]


def list_lost(inputs: Inputs, stored: Stored, *, is_same_attempt: bool) -> list[str]:
    keys = (key for key in _list_keys(stored) if len(key) > _OLDER_KEY_LENGTH)
    changes = (Change(_name(key), *key[_OLDER_KEY_LENGTH:][:2]) for key in keys)
    return [each.name for each in changes if inputs.lacks(each, may_be_later=is_same_attempt)]


def describe(inputs: Inputs, names: list[str]) -> list[Omission]:
    remedy = f"Return that data, and assign it outside the call. If no work needs it, {inputs.advise(names)}"
    paths = [(root, inputs.values.get(root), place) for root, *place in (name.split(".") for name in names)]
    return [Omission(root, None if type(it) in SCALARS else it, tuple(place), remedy) for root, it, place in paths]


def _list_keys(stored: Stored) -> list[Any]:
    edits = (edit for change in stored.changes if change.root == INPUTS for edit in change.edits)
    return [edit.key or (_UNNAMED, (), "", "") for edit in edits]


def _name(key: Any) -> str:
    return ".".join(map(str, [key[0], *key[1]]))


# ---- the outcomes of release 0.10.0 ----------------------------------------------------------------------------------


def list_older_lost(inputs: Inputs, stored: Stored, older: Container[int]) -> list[str]:
    """Like `list_lost`. ``older`` has the ids of the objects from before the attempt, which it mostly excused."""
    lost = []
    for key in _list_keys(stored):
        root, place, after, before = key[:_OLDER_KEY_LENGTH]
        route = follow(inputs.values.get(root), tuple(place))
        present = _digest(route[-1]) if len(route) > len(place) else ""
        has_change = present and (present == after or (before and present != before))
        if len(key) == _OLDER_KEY_LENGTH and not has_change:
            lost.append(_name(key))

    # These are the fields of ``self`` and the captured variables, with the digests of their old values.
    variables = SimpleNamespace(**{f"${name}": each for name, each in inputs.values.items()})
    roots = (variables, inputs.sources.instance) if stored.switched else ()
    objects = (each for root in roots for each in walk(root, OBJECTS_MAX).found.values())
    places = {_spell((*path, key)): each for _, path, parts in objects for key, each in list_parts(parts)}
    for place, before in stored.switched.items():
        field = place.partition("#")[0]
        name = field[1:] if field[:1] == "$" else f"self.{field}".rstrip(".")
        variable = inputs.sources.captured.get(name)
        holder = inputs.sources.instance if variable is None else variable.cell
        has_old_value = place not in places or before in (_digest(places[place]), _digest(ascii(places[place])))
        if has_old_value and id(holder) not in older:
            lost.append(name)
    return [
        name for name in dict.fromkeys(lost) if not is_within(name, [*inputs.sources.varies, *inputs.reader.exempt])
    ]


def _spell(place: tuple[Any, ...]) -> str:
    return str(place[0]) if len(place) == 1 else f"{place[0]}#{zlib.crc32(ascii(list(place)).encode()):x}"


def _digest(value: object) -> str:
    return hashlib.sha256(_describe(value, OBJECTS_MAX).encode()).hexdigest()[:16]


def _describe(value: Any, depth: int) -> str:
    if type(value) not in (list, tuple, dict) or not depth:
        return ascii(value)
    words = (_describe(each, depth - 1) for pair in list_parts(read_parts(value)) for each in pair)
    return " ".join([f"{type(value).__name__} of {len(value)}", *words])
