"""Finds the objects that existed before an attempt. They belong to the process, so other runs may use them.

Agent loops ask, because a replay restores no state into such an object. So do the records of release 0.10.0.
"""

from __future__ import annotations

import contextvars
import functools
import sys
from collections import deque
from types import CodeType, FrameType, FunctionType, ModuleType
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from tenure._base.runtime.host_process import inspection
from tenure._inspection.changes.objects import SCALARS, is_library
from tenure._inspection.databases.lazy_values import own_dict

OBJECTS_MAX = 20_000
PARTS_MAX = 2_000  # of one object
# Their objects lead to the whole process.
_HUBS = {"tenure", "asyncio", "_asyncio", "logging", "threading", "typing", "pydantic_core", "_pytest", "sqlalchemy"}
# These modules' objects describe a schema, and lead to all other tables.
_SCHEMAS = ("django.db.models.options", "django.db.models.fields", "django.db.backends")
# The globals of these packages' functions hold none of the application's data, and lead to thousands of objects.
_LIBRARIES = {"django", "pandas", "numpy", "psycopg", "asyncpg", "httpx", "requests", "pydantic", "pydantic_ai"}
_FUNCTIONS = (FunctionType, functools.partial)
_older_functions: WeakSet[object] = WeakSet()
_searched: WeakKeyDictionary[object, set[int]] = WeakKeyDictionary()  # the ids of handlers, by connection


def is_older_function(value: object) -> bool:
    """Return whether a function is known to have existed before a run of this process started."""
    return type(value) in _FUNCTIONS and value in _older_functions


class LongLived:
    """The objects that a handler can reach. The search starts at the first question, or with `find`."""

    def __init__(self, handler: object) -> None:
        self._starts = [] if handler is None else [handler, *contextvars.copy_context().values()]
        self._package = str(getattr(getattr(handler, "func", handler), "__module__", "")).partition(".")[0]
        self._objects: dict[int, object] | None = None
        self._handler_id = id(getattr(handler, "__func__", handler))

    def note_functions(self, connection: object) -> None:
        """Remember which functions exist, before the handler can add any. Only its first run needs a search for it."""
        searched = _searched.setdefault(connection, set())
        if self._handler_id not in searched or self._objects is not None:
            _older_functions.update(each for each in self.find().values() if type(each) in _FUNCTIONS)
            searched.add(self._handler_id)

    def is_own(self, module: str) -> bool:
        """Return whether a module belongs to the application, which may be installed like a library."""
        return not is_library(module) or module.partition(".")[0] == self._package

    def find(self) -> dict[int, object]:
        """Return the objects by their ids. The search is breadth first."""
        if self._objects is not None:
            return self._objects
        found: dict[int, object] = {}
        pending = deque([self._starts])
        texts = {}  # Strings show whether a prompt is new. They are kept apart, because OBJECTS_MAX is not for them.
        while pending and len(found) < OBJECTS_MAX:
            for value in pending.popleft():
                if type(value) is str:
                    texts[id(value)] = value
                elif type(value) not in SCALARS and id(value) not in found:
                    found[id(value)] = value
                    pending.append(_list_reachable(value)[:PARTS_MAX])
        self._objects = found | texts
        return self._objects


def _list_reachable(value: Any) -> list[Any]:
    """Return the objects that a value refers to directly. Skip those that would lead to the whole process."""
    cls = type(value)
    if cls is FunctionType:
        return _list_used(value)
    if issubclass(cls, type):
        return _list_members(value)
    if issubclass(cls, ModuleType | FrameType | CodeType):
        return []
    package = str(cls.__module__).partition(".")[0]
    if (package in _HUBS and not callable(value)) or str(cls.__module__).startswith(_SCHEMAS):
        return []
    referents = inspection.list_referents(value)
    # An object's attributes are no items, whether or not Python keeps them in a dict.
    attributes = own_dict(value) if dict in map(type, referents) else {}
    return [*attributes.values(), *(each for each in referents if each is not attributes)]


def _list_members(cls: type) -> list[Any]:
    """Return the attributes, methods and bases of an application's class, and nothing for a library's class."""
    members = [each for name, each in list(vars(cls).items()) if name[:2] != "__" or type(each) is FunctionType]
    is_hub = str(cls.__module__).partition(".")[0] in _HUBS
    return [] if is_hub or is_library(cls.__module__) else [*members, *cls.__bases__]


def _list_used(function: FunctionType) -> list[Any]:
    """Return a function's closure, its defaults, and the globals that it names, also in other modules."""
    used: list[Any] = [function.__closure__, function.__defaults__, function.__kwdefaults__]
    package = str(function.__globals__.get("__name__")).partition(".")[0]
    if package in _HUBS or package in _LIBRARIES:
        return used
    names = list(inspection.list_names(function.__code__))
    modules = [sys.modules[name] for name in names if name in sys.modules]  # for imports inside the function
    found = [*map(function.__globals__.get, names), *modules]
    searched: set[int] = set()
    for each in found:  # The list grows while it is read, so that a chain such as ``app.db.client`` is followed.
        if type(each) is ModuleType and id(each) not in searched and each.__name__ not in sys.stdlib_module_names:
            searched.add(id(each))
            found += [vars(each)[name] for name in names if name in vars(each)]
    return used + found
