"""Finds the changes that a replay never repeats, by one comparison around a call.

Rules
  * A change to a frame, array or in-memory file, or an uncommitted change to a row, cannot be restored.
  * A change to a *hidden* part, which is private or named like a secret, is *omitted*. It may be a cache or an access
    token, whose loss is harmless, so a person decides whether a replay continues without it.
  * Filling or clearing a library's cache, such as a queryset's rows, is no change. Changing what it has held is one.
"""

from __future__ import annotations

import functools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from tenure._inspection.changes import objects
from tenure._inspection.changes.checksums import MEMORY_FILES, checksum_for
from tenure._inspection.changes.edits import Edit, compare
from tenure._inspection.changes.objects import OPAQUE, SCALARS, Path, is_client, is_same, is_secret, read_parts
from tenure._inspection.changes.rows import Rows, find_session, list_states
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.codec.object_state import layout_of
from tenure._inspection.databases.lazy_values import own_dict, row_state
from tenure._jobs.proxies import is_proxy

# The private attributes of these packages' objects are bookkeeping.
_FRAMEWORKS = {"agents", "django", "langchain", "langchain_core", "langgraph", "pydantic", "pydantic_ai", "sqlalchemy"}
_CACHE_NAMES = ("_result_cache", "_wrapped")  # of Django's querysets and lazy objects
_MODEL_NAMES = ("_state", "_prefetched_objects_cache")
_MISSING = object()


class Unrestored:
    """The watched objects as they were before a call. Each comes with its path and its parts.

    Up to ``limit`` further objects inside hidden parts are compared, apart from those for which ``is_known`` is true.
    """

    def __init__(self, watched: Iterable[tuple[Any, Path, Any]], is_known: Callable[[Any], bool], limit: int) -> None:
        self._checks: list[tuple[Path, Callable[[], str | bool], bool]] = []  # True marks one inside a hidden part
        self._attributes: list[tuple[Path, Callable[[], list[str]], bool]] = []
        self._rows: dict[tuple[Any, bool], tuple[Path, list[Any]]] = {}  # by session, and whether they are hidden
        self._hidden: dict[int, object] = {}
        self._is_known = is_known
        self._limit = limit
        self._queue = [(*each, False) for each in watched]
        # Looking must never fail a run, and other threads may be changing these objects.
        for value, path, parts, is_hidden in self._queue:  # It grows while it is read.
            with suppress(Exception):
                self._look(value, path, parts, is_hidden=is_hidden)
        for (session, is_hidden), (path, states) in self._rows.items():
            with suppress(Exception):
                self._checks.append((path, functools.partial(_check_rows, Rows(session, states)), is_hidden))

    def list_edits(self) -> Iterator[Edit]:
        """Yield a "lost" or an "omit" edit for each change since. A check returns why one is lost, or True."""
        for path, check, is_hidden in self._checks:
            found: str | bool = True  # An object that can no longer be read may have changed.
            with suppress(Exception):
                found = check()
            if found:
                yield Edit(path, "omit", None) if is_hidden or found is True else Edit(path, "lost", found)
        for path, list_changed, is_hidden in self._attributes:
            try:
                yield from [Edit(path, "omit", None if is_hidden else (name,)) for name in list_changed()]
            except Exception:  # noqa: BLE001  as above
                yield Edit(path, "omit", None)

    def _look(self, value: Any, path: Path, parts: Any, *, is_hidden: bool) -> None:
        cls: type = type(value)
        if cls is not dict and cls is not list:
            if checksum := checksum_for(cls):
                self._checks.append((path, functools.partial(_check_sum, value, checksum, checksum(value)), is_hidden))
                return
            if parts is OPAQUE:
                self._add_rows(value, path, is_hidden=is_hidden)
            self._look_at_attributes(value, path, is_hidden=is_hidden)
        if is_hidden:
            self._checks.append((path, functools.partial(_check_parts, value, parts), True))
            self._descend(objects.list_parts(parts), path, is_hidden=True)
        elif type(parts) is dict and not SCALARS.issuperset(map(type, parts.values())):
            self._descend((each for each in parts.items() if is_secret(*each)), path, is_hidden=False)

    def _add_rows(self, value: object, path: Path, *, is_hidden: bool) -> None:
        if (session := find_session(value)) is not None:
            self._rows.setdefault((session, is_hidden), (path, []))
        for state in list_states(value):
            _, states = self._rows.setdefault((state.session, is_hidden), (path, []))
            states.append(state)

    def _look_at_attributes(self, value: object, path: Path, *, is_hidden: bool) -> None:
        hidden, cached = _read_hidden(value)
        self._attributes.append((path, functools.partial(_list_changed_hidden, value, hidden, cached), is_hidden))
        if hidden or cached:
            self._descend([*hidden.items(), *cached.items()], path, is_hidden=is_hidden)

    def _descend(self, items: Iterable[tuple[object, object]], path: Path, *, is_hidden: bool) -> None:
        """Queue hidden objects. A path ends at the first hidden part, because the keys inside that may be secret."""
        for key, value in items:
            if len(self._hidden) >= self._limit:
                return
            if type(value) in SCALARS or id(value) in self._hidden or self._is_known(value):
                continue
            if objects.is_ignored_client(value):
                continue
            if (parts := read_parts(value)) is not None:
                self._hidden[id(value)] = value
                self._queue.append((value, path if is_hidden else (*path, key), parts, True))


def _check_sum(value: Any, checksum: Callable[[Any], int], before: int) -> str:
    if issubclass(type(value), MEMORY_FILES) and value.closed:  # An upload may close what it has read.
        return ""
    return "" if checksum(value) == before else f"a change inside this {type(value).__name__} cannot be stored"


def _check_rows(rows: Rows) -> str | bool:
    name = rows.find_uncommitted()
    return f"the call must commit its change to {name}" if name else rows.has_untracked_change()


def _check_parts(value: object, before: Any) -> bool:
    now = read_parts(value)
    return not objects.has_same_parts(before, now) and any(compare(value, before, now, ()))


def _list_changed_hidden(value: object, before: dict[str, Any], cached_before: dict[str, Any]) -> list[str]:
    now, cached = _read_hidden(value)
    names = []
    for name, each in now.items():
        old = before.get(name, _MISSING)
        if not is_same(old, each) and not objects.is_connection(old if each is None else each):
            names.append(name)
    if before:  # An attribute that has become an exposed collection is restored.
        names += (name for name in before.keys() - objects.read_attributes(value).keys() if not is_client(before[name]))
    return names + [name for name, each in cached_before.items() if not is_same(each, cached.get(name, each))]


def _read_hidden(value: object) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the attributes that are not among an object's parts, and the content of its known caches."""
    cls: type = type(value)
    attributes = objects.read_attributes(value)
    if is_proxy(value) or _is_foreign(cls) or (objects.is_library(cls.__module__) and is_client(value)):
        if attributes.keys().isdisjoint(_CACHE_NAMES):
            return {}, {}
        caches = {name: attributes.get(name) for name in _CACHE_NAMES}
        return {}, {name: each for name, each in caches.items() if each is not None and type(each) is not object}

    cached = {name: attributes.pop(name) for name in layout_of(cls).cached if name in attributes}
    if (state := row_state(value)) is not None:
        own = (name for name in attributes if name not in state.manager and not name.startswith("_AssociationProxy"))
        return {name: attributes[name] for name in own if not name.startswith(("_sa_", "__"))}, cached
    if "_state" in attributes and derives(cls, "django.db.models.base", "Model"):
        model_state, prefetched = (attributes.pop(name, {}) for name in _MODEL_NAMES)
        cached |= own_dict(model_state).get("fields_cache", {}) | prefetched
    # The parts of a collection are its items, so all of its attributes are hidden.
    has_items = layout_of(cls).base.cls in objects.COLLECTIONS
    names = (name for name, each in attributes.items() if has_items or not objects.is_public(cls, name, each))
    return {name: attributes[name] for name in names if not name.startswith("__")}, cached


@functools.lru_cache(maxsize=1_024)
def _is_foreign(cls: type) -> bool:
    package = str(cls.__module__).partition(".")[0]
    if derives(cls, "django.db.models.base", "Model") or package in ("types", "builtins", "abc"):
        return False  # A namespace, or a class that was built at run time, holds the application's data.
    is_queryset = derives(cls, "django.db.models.query", "QuerySet")
    return is_queryset or package in _FRAMEWORKS or package in sys.stdlib_module_names
