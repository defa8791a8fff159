"""Finds what a function carries besides its arguments: its object, and the variables that it has captured."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Mapping
from contextlib import suppress
from types import CellType, FunctionType, ModuleType
from typing import Any, NamedTuple

from tenure._inspection.changes.objects import is_library

_FUNCTIONS = (FunctionType, functools.partial)


class Variable(NamedTuple):
    cell: CellType
    first: CellType | None = None  # has a copy of its first value, if it counts by that


def find_instance(function: object, passed: object = None) -> object:
    """Return a call's ``self``: the one that was passed or is bound, or else the callable object itself."""
    if passed is None and type(function) is FunctionType:
        return None
    if passed is None and not isinstance(function, functools.partial):
        is_routine = inspect.isroutine(function) or hasattr(function, "__wrapped__")
        passed = getattr(function, "__self__", None) if is_routine else function
    return None if issubclass(type(passed), ModuleType | type) else passed


def list_captured(function: Any) -> dict[str, Variable]:
    """Return the variables of a function, and of the functions that those hold, by name.

    The arguments of a partial count as variables, and so do the defaults of a nested function.
    """
    found: dict[str, Variable] = {}
    pending = [function]
    seen: set[int] = set()
    for each in pending:  # The list grows while it is read.
        if id(each) in seen:
            continue
        seen.add(id(each))
        if type(each) is FunctionType and (frozen := getattr(each, "__frozen__", None)):
            found = dict(frozen.read()) | found
            continue
        # A library's wrapper only leads to the application's function.
        is_wrapper = type(each) is FunctionType and _is_wrapper(each)
        if isinstance(each, functools.partial):
            pending.append(each.func)
        elif inspect.isroutine(each) and hasattr(each, "__wrapped__"):
            pending.append(each.__wrapped__)
        for name, cell in _list_cells(each).items():
            variable = Variable(cell)
            if type(value := _read(cell)) in _FUNCTIONS:
                pending.append(value)
                if value is getattr(each, "__wrapped__", None):
                    continue
            if not is_wrapper and found.setdefault(name, variable).cell is not variable.cell:
                found[f"{name}_in_{getattr(each, '__name__', 'partial').strip('<>')}"] = variable
    return found


def read_variables(variables: Mapping[str, Variable]) -> dict[str, object]:
    """Return their values. A function counts by its name, because `list_captured` has added its variables."""
    values = {name: _read(each.first or each.cell) for name, each in variables.items()}
    return {name: name_function(it) if type(it) in _FUNCTIONS else it for name, it in values.items()}


def name_function(function: Any) -> str:
    if isinstance(function, functools.partial):
        return name_function(function.func)
    name = str(getattr(function, "__name__", ""))
    return " ".join([name, *function.__code__.co_freevars]) if name == "<lambda>" else name


def _read(cell: CellType) -> object:
    with suppress(ValueError):  # The variable is not assigned yet.
        return cell.cell_contents
    return None


def _is_wrapper(function: FunctionType) -> bool:
    module = str(function.__globals__.get("__name__"))
    return module != function.__module__ and is_library(module)


def _list_cells(function: Any) -> dict[str, CellType]:
    if isinstance(function, functools.partial):
        values = {f"argument_{at + 1}": each for at, each in enumerate(function.args)} | function.keywords
        if (instance := find_instance(function.func)) is not None:
            values["self"] = instance
        return {name: CellType(each) for name, each in values.items()}
    # The function behind one of Tenure's decorators is found as ``__wrapped__``.
    if type(function) is not FunctionType or str(function.__globals__.get("__name__")).startswith("tenure."):
        return {}
    code = function.__code__
    cells = dict(zip(code.co_freevars, function.__closure__ or (), strict=True))
    cells.pop("__class__", None)
    if "<locals>" not in code.co_qualname:
        return cells
    # The defaults belong to the last parameters.
    defaults = zip(code.co_varnames[: code.co_argcount][::-1], (function.__defaults__ or ())[::-1], strict=False)
    return cells | {name: CellType(each) for name, each in [*defaults, *(function.__kwdefaults__ or {}).items()]}
