"""Finds the objects that existed before an attempt. They belong to the process, so other runs may use them.

A *service* is such an object that is the only one of its class, and no item of a collection. So it cannot stand for one
customer among several, unless the handler assigns that customer to one of its fields.
"""

from __future__ import annotations

import contextvars
import dis
import functools
import inspect
import sys
from collections import Counter, defaultdict, deque
from types import CellType, CodeType, FrameType, FunctionType, MethodType, ModuleType
from typing import Any

from tenure._base.runtime.host_process import inspection
from tenure._inspection.changes.objects import SCALARS, is_library
from tenure._inspection.databases.lazy_values import own_dict

OBJECTS_MAX = 20_000
PARTS_MAX = 2_000  # of one object
_FILLING = ("add", "append", "extend", "update")
# Their objects lead to the whole process.
_HUBS = {"tenure", "asyncio", "_asyncio", "logging", "threading", "typing", "pydantic_core", "_pytest", "sqlalchemy"}
# These modules' objects describe a schema, and lead to all other tables.
_SCHEMAS = ("django.db.models.options", "django.db.models.fields", "django.db.backends")
# The globals of these packages' functions hold none of the application's data, and lead to thousands of objects.
_LIBRARIES = {"django", "pandas", "numpy", "psycopg", "asyncpg", "httpx", "requests", "pydantic", "pydantic_ai"}


class LongLived:
    """The objects that a handler can reach. The search starts at the first question, or with `find`."""

    def __init__(self, handler: object) -> None:
        self._starts = [] if handler is None else [handler, *contextvars.copy_context().values()]
        self._handler = _find_function(handler)
        self._package = str(getattr(self._handler, "__module__", "")).partition(".")[0]
        self._objects: dict[int, object] | None = None
        self._items: set[int] = set()
        self._switched: dict[object, bool] = {}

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
                    if issubclass(type(value), list | dict | set | deque):
                        self._items.update(map(id, pending[-1]))
        self._objects = found | texts
        return self._objects

    def is_own(self, module: str) -> bool:
        """Return whether a module belongs to the application, which may be installed like a library."""
        return not is_library(module) or module.partition(".")[0] == self._package

    def is_service(self, value: object) -> bool:
        return id(value) in self.find() and id(value) not in self._items and self._kinds[id(type(value))] == 1

    def has_variable(self, cell: CellType, code: CodeType | None) -> bool:
        """Return whether a captured variable is older than the attempt, and its function was made only once."""
        return id(cell) in self.find() and self._kinds[id(code)] <= 1

    @functools.cached_property
    def _kinds(self) -> Counter[int]:
        kinds = (each.__code__ if type(each) is FunctionType else type(each) for each in self.find().values())
        return Counter(map(id, kinds))

    def is_switched(self, field: str, reader: object) -> bool:
        """Return whether the handler assigns a field outside its steps and effects, and ``reader`` names that field."""
        function = _find_function(reader)
        which = field, getattr(function, "__code__", None)
        if which not in self._switched:
            is_assigned = any(field in each.co_names and field in _list_assigned(each) for each in self._handler_code)
            codes = self._list_code(function, skips_decorated=False) if is_assigned else []
            self._switched[which] = any(field in each.co_names for each in codes)
        return self._switched[which]

    @functools.cached_property
    def _handler_code(self) -> list[CodeType]:
        return self._list_code(self._handler, skips_decorated=True)

    def _list_code(self, function: object, *, skips_decorated: bool) -> list[CodeType]:
        """Return the code of a function, and of all the application's functions that it may call, by their names."""
        codes: list[CodeType] = [function.__code__] if type(function) is FunctionType else []
        seen = {"__init__"}
        for code in codes:  # The list grows while it is read.
            codes += (each for each in code.co_consts if type(each) is CodeType)
            for name in {*code.co_names, *code.co_freevars} - seen:
                seen.add(name)
                named = self._functions.get(name, [])
                if not (skips_decorated and any(hasattr(each, "__tenure__") for each in named)):
                    codes += (each.__code__ for each in named if self.is_own(str(each.__globals__.get("__name__"))))
        return codes

    @functools.cached_property
    def _functions(self) -> dict[str, list[FunctionType]]:
        by_name = defaultdict(list)
        for each in self.find().values():
            if type(each) is FunctionType:
                by_name[each.__name__].append(each)
        return by_name


@functools.lru_cache(maxsize=1_024)
def _list_assigned(code: CodeType) -> set[str]:
    """Return the attributes that code assigns or fills. A SWAP comes before the store of ``+=``, which only counts."""
    steps = list(dis.get_instructions(code))
    found = set()
    for before, each, after, last in zip(steps, steps[1:], steps[2:], [*steps[3:], steps[-1]], strict=False):
        is_filled = each.opname == "LOAD_ATTR" and (last.opname == "STORE_SUBSCR" or after.argval in _FILLING)
        if is_filled or (each.opname == "STORE_ATTR" and before.opname != "SWAP"):
            found.add(each.argval)
    return found


def _find_function(value: Any) -> object:
    """Return the function behind a partial, a method, a callable object or a decorator."""
    value = inspect.unwrap(value)
    if isinstance(value, functools.partial | MethodType):
        return _find_function(value.func if isinstance(value, functools.partial) else value.__func__)
    return type(value).__call__ if callable(value) and not inspect.isroutine(value) else value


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
