"""Stores which of its inputs a call has changed, and finds the changes that a replay lacks.

Each is an "omit" edit, for which release 0.10.0 holds a replay too. Its key is the input's first name, the rest of its
path, two digests that only that release has written, and the two of a `Change`.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterable, Iterator
from datetime import date, time, timedelta
from enum import Enum
from numbers import Number
from pathlib import PurePath
from types import NoneType, SimpleNamespace
from typing import Any
from uuid import UUID

from tenure._durable.call_inputs import CallInputs
from tenure._durable.inputs import Change, Inputs, Sources, is_within
from tenure._inspection.changes.checksums import MEMORY_FILES
from tenure._inspection.changes.edits import Edit, trim_path
from tenure._inspection.changes.objects import COLLECTIONS, SCALARS, follow, list_parts, read_parts, read_public, walk
from tenure._inspection.changes.omissions import Omission
from tenure._inspection.changes.stored import Stored
from tenure._inspection.changes.unrestored import Unrestored
from tenure._inspection.codec.object_state import layout_of
from tenure._inspection.databases.lazy_values import own_dict
from tenure._inspection.identity.input_values import Reader
from tenure._inspection.identity.older_values import read_present

# Stands for a root's name in a stored change to inputs.
INPUTS = ":arguments"
CHANGES_MAX = 100
OBJECTS_MAX = 100
_UNNAMED = "its inputs"
_OLDER_KEY_LENGTH = 4
_OLDER_OBJECTS_MAX = 1_000
_ABSENT = object()
_VALUES = (NoneType, str, bytes, Number, Enum, date, time, timedelta, UUID, PurePath)


class InputWatch:
    """Starts before a call's function, and also watches what the copy of its inputs lacks.

    That is whether a change to a row is committed, and the cached properties. To fill or clear one is no change.
    """

    def __init__(self, inputs: Inputs) -> None:
        self._inputs = inputs
        rows = [(row, (name,), read_parts(row)) for name, row in inputs.reader.rows]
        self._rows = Unrestored(rows, lambda _: False, OBJECTS_MAX) if rows else None
        self._cached = self._read_cached()

    def _read_cached(self) -> dict[tuple[str, int], object]:
        return {
            (f"{name}.{field}", id(owner)): Reader(is_restored=self._inputs.is_restored).read(
                own_dict(owner)[field], ""
            )
            for name, owner in self._inputs.reader.caching
            for field in layout_of(type(owner)).cached & own_dict(owner).keys()
        }

    def list_changes(self) -> list[Change]:
        changes = self._inputs.list_changes()
        names = [place[0] for place, copy in self._read_cached().items() if self._cached.get(place, copy) != copy]
        names += (".".join(map(str, edit.field)) for edit in (self._rows.list_edits() if self._rows else ()))
        changes += (Change(name) for name in names if not is_within(name, self._inputs.sources.varies))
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


def list_older_lost(inputs: CallInputs, stored: Stored) -> list[str]:
    """Like `list_lost`, for the changes that have only the digests of that release."""
    lost = []
    for key in _list_keys(stored):
        root, place, after, before = key[:_OLDER_KEY_LENGTH]
        route = follow(inputs.values.get(root), tuple(place))
        present = _digest(route[-1] if len(route) > len(place) else _ABSENT)
        is_reloaded = before and present not in (before, _digest(_ABSENT))
        if len(key) == _OLDER_KEY_LENGTH and present != after and not is_reloaded:
            lost.append(_name(key))

    # These are places in ``self`` and in the captured variables, with the digests of their old values.
    places = dict(_list_places(inputs.sources)) if stored.switched else {}
    for place, before in stored.switched.items():
        value = places.get(place)
        field = place.partition("#")[0]
        name = field[1:] if field[:1] == "$" else f"self.{field}".rstrip(".")
        has_parts = value is not None and read_parts(value) is not None
        has_old_value = has_parts if before == "parts" else before in (_digest(value), _digest(_spell(value)))
        if has_old_value and inputs.older.counts(name, is_inside=True):
            lost.append(name)
    exempt = [*inputs.sources.varies, *inputs.reader.exempt]
    return [name for name in dict.fromkeys(lost) if not is_within(name, exempt)]


def _list_places(sources: Sources) -> Iterator[tuple[str, object]]:
    def read(value: Any) -> Any:
        cls = type(value)
        if issubclass(cls, MEMORY_FILES) and not value.closed:
            return {"content": value.getvalue()}
        if not issubclass(cls, (*COLLECTIONS, frozenset, bytearray)):
            is_object = value is sources.instance or type(read_parts(value)) is dict
            return read_public(value) if is_object else None
        keys = value if issubclass(cls, dict | set | frozenset) else getattr(cls, "_fields", range(len(value)))
        items = zip(keys, value.values() if issubclass(cls, dict) else value, strict=False)
        return dict(items) | {"": len(value)}  # The empty key stands for the size.

    variables = SimpleNamespace(**{f"${name}": each for name, each in read_present(sources.captured).items()})
    for root in (variables, sources.instance):
        for _, path, parts in walk(root, _OLDER_OBJECTS_MAX, read).found.values():
            for key, each in parts.items():
                first, *rest = keys = [it if type(it) in (str, int) else _digest(it) for it in (*path, key)]
                field = first if type(first) is str and trim_path([first]) else ""
                yield field if field and not rest else f"{field}#{zlib.crc32(ascii(keys).encode()):x}", each


def _digest(value: object) -> str:
    return hashlib.sha256(_spell(value).encode()).hexdigest()[:16]


def _spell(value: Any, depth: int = 10) -> str:
    cls = type(value)
    if cls in (list, tuple, dict) and depth:
        words = (_spell(each, depth - 1) for pair in list_parts(read_parts(value)) for each in pair)
        return " ".join([f"{cls.__name__} of {len(value)}", *words])
    if cls is set:
        return ascii(sorted(map(_spell, value)))
    return ascii(value) if issubclass(cls, _VALUES) else "absent" if value is _ABSENT else "object"
