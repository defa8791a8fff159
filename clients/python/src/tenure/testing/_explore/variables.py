"""A global or a closure's variable in the user's code, whose data can be compared and restored in place."""

from __future__ import annotations

import dis
import functools
import gc
import itertools
import operator
import sys
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import suppress
from types import CodeType, FrameType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

from tenure.testing._explore.tripwire import is_user_file

# Data beyond this many items of one variable is not watched.
ITEMS_MAX = 2_000
_CONTAINERS = (list, dict, set, deque)


class Snapshot:
    """The items of each container in a value. It copies no item, and compares them by identity."""

    def __init__(self, value: object, items_max: int = ITEMS_MAX) -> None:
        self.value = value
        self._items_max = items_max
        self.containers: dict[int, tuple[Any, list[Any]]] = {}
        self.has_methods = False
        self.size = 0
        unvisited = [value]
        while unvisited:
            unvisited += self._visit(unvisited.pop())

    def _visit(self, value: Any) -> list[Any]:
        """Note a container's items, and return the values to visit next. Objects of libraries are not entered."""
        kind: type = type(value)
        if issubclass(kind, tuple):
            return list(value[: self._items_max])
        if issubclass(kind, _CONTAINERS):
            return self._note_items(value)
        is_data = kind is SimpleNamespace or _is_user_module(sys.modules.get(kind.__module__))
        # Without ``__dictoffset__``, an instance has no ``__dict__``.
        if not is_data or issubclass(kind, type) or not kind.__dictoffset__:
            return []
        methods = [name for name, member in vars(kind).items() if type(member) is FunctionType]
        self.has_methods |= any(not name.startswith("_") for name in methods)
        return [vars(value)]

    def _note_items(self, value: Any) -> list[Any]:
        """Note and return a container's items. Return none if it is already noted, or exceeds the size limit."""
        if id(value) in self.containers or self.size + len(value) > self._items_max:
            return []
        items = _list_items(value)
        self.containers[id(value)] = (value, items)
        self.size += len(value)
        return items

    def is_current(self, value: object) -> bool:
        """Return whether ``value`` is still the same object, with the same items in all its containers."""
        if value is not self.value:
            return False
        return all(_has_items(container, items) for container, items in self.containers.values())

    def refill(self) -> None:
        """Put the noted items back into each container that has changed."""
        for container, items in self.containers.values():
            if _has_items(container, items):  # Do not touch an unchanged container, which may be read-only.
                continue
            container.clear()
            if isinstance(container, dict):
                # Keys and values alternate in ``items``.
                container.update(dict(zip(items[::2], items[1::2], strict=True)))
            elif isinstance(container, set):
                container.update(items)
            else:
                container.extend(items)


class Variable:
    def __init__(
        self, name: str, owner: object, read: Callable[[], object], write: Callable[[object], None] = lambda _: None
    ) -> None:
        self.name = name
        self.key = (id(owner), name)
        self.read = read
        self._write = write

    def restore(self, snapshot: Snapshot) -> None:
        snapshot.refill()
        self._write(snapshot.value)


def list_variables(frame: FrameType) -> Iterator[Variable]:
    """Yield the variables that a function names, other than its locals."""
    code = frame.f_code
    # `co_names` has the globals and the attributes that the code names. So `state.cache` is found by looking for
    # "cache" in the user's module `state`.
    named = (frame.f_globals.get(name) for name in code.co_names)
    module_scopes = [vars(each) for each in named if _is_user_module(each)]
    for scope in (frame.f_globals, *module_scopes):
        for name in scope.keys() & code.co_names:
            yield Variable(name, scope, functools.partial(scope.get, name), functools.partial(scope.__setitem__, name))
    for name in code.co_freevars:  # the variables of enclosing functions
        if name in _list_assigned(code):
            yield from _list_cells(code, name)
        else:
            # The function never assigns this variable, so its value is enough, and its cell need not be found.
            value = frame.f_locals.get(name)
            yield Variable(name, owner=value, read=_always(value))


def _always(value: object) -> Callable[[], object]:
    return lambda: value


@functools.lru_cache(maxsize=1_000)
def _list_assigned(code: CodeType) -> set[str]:
    """Return the names of the closure variables that the code assigns."""
    return {each.argval for each in dis.get_instructions(code) if each.opname == "STORE_DEREF"}


def _list_cells(code: CodeType, name: str) -> Iterator[Variable]:
    """Find the cells of a ``nonlocal`` variable. A frame does not lead to its function, so this searches the heap."""
    for function in gc.get_referrers(code):
        if type(function) is FunctionType and function.__closure__:
            cell = function.__closure__[code.co_freevars.index(name)]
            write = functools.partial(setattr, cell, "cell_contents")
            yield Variable(name, cell, functools.partial(_read_cell, cell), write)


def _read_cell(cell: Any) -> object:
    with suppress(ValueError):  # It has not been assigned yet.
        return cell.cell_contents
    return None


def _has_items(container: Any, items: list[Any]) -> bool:
    now = _list_items(container)
    return len(now) == len(items) and all(map(operator.is_, now, items))


def _list_items(container: Any) -> list[Any]:
    """Return a container's items as a flat list, in which a dict's keys and values alternate."""
    return list(itertools.chain.from_iterable(container.items()) if isinstance(container, dict) else container)


def _is_user_module(module: object) -> bool:
    file = vars(module).get("__file__") if type(module) is ModuleType else None
    return isinstance(file, str) and is_user_file(file)
