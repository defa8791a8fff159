"""Reports the public plain data that an effect has changed in its ``self``, and that a replay lacks.

That is no hold, because a lost ``self.paid`` looks the same as a harmless ``self.connected``.

Rules
  * A *place* is one value in ``self``, or the size of a collection there. An effect stores a digest of the old value of
    each place that it has changed. A replay lacks the change if it finds that value.
  * A secret, a client and a library's object count as None, and so does a missing attribute.
  * What changes while only other tasks can run is not the effect's change (changes/slices.py).
"""

from __future__ import annotations

import inspect
import zlib
from collections.abc import Callable, Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from enum import Enum
from itertools import islice
from numbers import Number
from pathlib import PurePath
from types import ModuleType, SimpleNamespace
from typing import Any
from uuid import UUID

from tenure._base.credentials import is_credential, name_of_pair
from tenure._durable.calls import Call
from tenure._durable.state import RunState
from tenure._inspection.changes import objects
from tenure._inspection.changes.digests import digest_data
from tenure._inspection.changes.edits import trim_path
from tenure._inspection.changes.objects import SCALARS, Path, is_client, is_library, is_same, read_parts
from tenure._inspection.changes.omissions import ARGUMENT, Omission, explain
from tenure._inspection.changes.slices import watch_function
from tenure._inspection.changes.tracker import PARTS_PER_OBJECT, Tracker, Watch
from tenure._inspection.codec.object_state import declares_fields
from tenure.v1 import job_pb2

__all__ = ["SwitchedFields", "warn_of_switched"]

PLACES_MAX = 20
# Of one reading. A collection that does not fit counts by its size.
OBJECTS_MAX = 100
VALUES_MAX = 2_000
# Once its readings have had this many values, every change counts as the effect's own.
COMPARED_MAX = 20_000
_SIZE = object()  # the key of a collection's size
_NOTHING = digest_data(None)
_VALUES = (str, bytes, Number, Enum, date, time, timedelta, UUID, PurePath)
_COLLECTIONS = (*objects.COLLECTIONS, frozenset, bytearray)

_Parts = dict[Any, object]


class SwitchedFields(Tracker):
    """The ``self`` of one call of ``method``. It is a tracker only so that changes/slices.py tells it when to read."""

    def __init__(self, run: RunState, instance: object, method: object) -> None:
        super().__init__(run.token)
        self._run = run
        self._instance = instance
        # An application may be installed like a library. A library's own method can only be an effect once it is bound.
        may_be_library = inspect.ismethod(method) and is_client(instance)
        self._package = "" if may_be_library else _name_package(type(instance))
        self._first = self._read_self()
        self._last = self._first
        self._budget = 0
        self._own_fields: set[object] = set()

    def watch(self, function: Callable[[], Any]) -> Callable[[], Any]:
        """Return the function to call in place of the effect's own."""
        if not inspect.iscoroutinefunction(function):
            return function
        self._budget = COMPARED_MAX
        return watch_function(self, Watch("", (), None, False, {}, ""), function)

    def collect(self, watch: Watch) -> None:
        if self._budget > 0:
            self._budget -= sum(PARTS_PER_OBJECT + len(parts) for parts in self._last.values())
            self._read_again(is_own=watch.in_slice or watch.in_tasks or watch.in_threads)

    def find(self, held: set[object]) -> dict[str, str]:
        """Return the digests to store, by their places. The fields in ``held`` have a report of their own."""
        if self._budget <= 0:
            self._read_again(is_own=True)
        fields = self._own_fields - held
        changed = self._compare(self._first, self._last) if fields else ()
        return dict(islice(((_spell(place), old) for place, old in changed if place[0] in fields), PLACES_MAX))

    def report_lost(self, call: Call, switched: dict[str, str]) -> None:
        fields = set(map(_name_field, switched))
        present: dict[str, str] = {}
        for path, parts in self._first.items():
            if not path or _name_field(_spell(path)) in fields:
                places = {_spell((*path, key)): key for key in parts}
                present |= {each: self._digest(parts, places[each]) for each in switched if each in places}
        lost = [place for place, old in switched.items() if present.get(place, _NOTHING) == old]
        _report(self._run, call, lost, "This attempt lacks that change", is_shown=True)

    def _read_again(self, *, is_own: bool) -> None:
        now = self._read_self()
        if is_own:
            self._own_fields.update(place[0] for place, _ in self._compare(self._last, now))
        self._last = now

    def _read_self(self) -> dict[Path, _Parts]:
        left = VALUES_MAX

        def read(value: Any) -> _Parts | None:
            nonlocal left
            if not self._has_plain_parts(value):
                return None
            if not issubclass(type(value), _COLLECTIONS):
                return objects.read_public(value)
            if len(value) > left:
                return {_SIZE: len(value)}
            left -= len(value)
            return {**_read_items(value), _SIZE: len(value)}

        with suppress(Exception):  # Looking must never fail a run, and other threads may be changing these objects.
            return {path: parts for _, path, parts in objects.walk(self._instance, OBJECTS_MAX, read).found.values()}
        return {}

    def _has_plain_parts(self, value: object) -> bool:
        """Return False for a single value, a library's object, a secret pair, and a loop's state, which is restored."""
        cls = type(value)
        if issubclass(cls, (*_VALUES, type, ModuleType)) or self._run.changes.is_watching(value):
            return False
        if issubclass(cls, _COLLECTIONS):
            return cls not in (tuple, list) or not is_credential(name_of_pair(value))
        is_own = _name_package(cls) == self._package or not is_library(cls.__module__)
        if not (is_own or cls is SimpleNamespace or declares_fields(cls)):
            return False
        parts = read_parts(value)
        return type(parts) is dict or (parts is None and value is self._instance)  # which may be callable

    def _compare(self, before: dict[Path, _Parts], now: dict[Path, _Parts]) -> Iterator[tuple[Path, str]]:
        """Yield the changed places, each with the digest of its old value."""
        for path, old in before.items():
            if path in now and not objects.has_same_parts(old, now[path]):
                for key in islice(self._list_changed_keys(old, now[path]), PLACES_MAX):
                    yield (*path, key), self._digest(old, key)

    def _list_changed_keys(self, old: _Parts, new: _Parts) -> Iterator[object]:
        both = old | new
        if _SIZE not in old:
            keys = list(both)
        elif any(len(each) == 1 and each.get(_SIZE) for each in (old, new)):  # The items were not read.
            keys = [_SIZE]
        else:  # New items count by the size, unless all are secrets or clients.
            has_grown = any(new[key] is None or self._digest(new, key) != _NOTHING for key in new.keys() - old.keys())
            keys = [key for key in old if key is not _SIZE or has_grown]
        others = (key for key in keys if not is_same(old.get(key), new.get(key)))
        return (key for key in others if self._digest(old, key) != self._digest(new, key))

    def _digest(self, parts: _Parts, key: object) -> str:
        value = parts.get(key)
        cls = type(value)
        with suppress(Exception):
            if objects.is_secret(key, value) or is_client(value):
                return _NOTHING
            if issubclass(cls, _VALUES):
                return digest_data(value if cls in SCALARS or issubclass(cls, Enum) else ascii(value)) or _NOTHING
            if self._has_plain_parts(value):
                return "parts"  # They are places of their own.
        return _NOTHING


def _read_items(collection: Any) -> _Parts:
    cls = type(collection)
    if issubclass(cls, set | frozenset):
        return {each: each for each in collection}
    parts = list(collection) if issubclass(cls, bytearray) else read_parts(collection)
    is_named_tuple = issubclass(cls, tuple) and declares_fields(cls)
    return dict(zip(cls._fields, parts, strict=True) if is_named_tuple else objects.list_parts(parts))


def _name_package(cls: type) -> str:
    return str(cls.__module__).partition(".")[0]


def _spell(place: Path) -> str:
    """Return a place as it is stored: the name of its field, and a checksum of further keys, which may be secret."""
    name = place[0] if type(place[0]) is str and trim_path(place[:1]) else ""
    if name and len(place) == 1:
        return name
    keys = [key if type(key) in (str, int) else digest_data(key) for key in place]
    return f"{name}#{zlib.crc32(ascii(keys).encode()):x}"


def _name_field(place: str) -> str:
    return place.partition("#")[0]


def warn_of_switched(run: RunState, call: Call, switched: dict[str, str]) -> None:
    # An enclosing call's replay skips this one, so only a notice from now can make that success doubtful.
    is_shown = call.parent is not None and not call.parent.is_wrapper
    _report(run, call, list(switched), "A replay continues with the old value", is_shown=is_shown)


def _report(run: RunState, call: Call, places: list[str], consequence: str, *, is_shown: bool) -> None:
    if places:
        names = map(_name_field, places)
        text = explain([Omission("self", None, (each,) if each else (), ARGUMENT) for each in names], consequence)
        notice = job_pb2.CALL_NOTICE_STATE_NOT_RESTORED
        run.calls.notice(notice, call.name, call.detail, call.key if is_shown else call.name, text, is_shown=is_shown)
