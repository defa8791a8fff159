"""Spares a query for computing a call's key again, after a commit has expired the rows among its arguments."""

from __future__ import annotations

import sys
from collections.abc import Iterator
from itertools import islice
from typing import Any

from tenure._base.runtime.host_process.inspection import list_names
from tenure._durable.codec.object_state import has
from tenure._durable.databases.lazy_values import own_dict, row_state

__all__ = ["would_only_reload_keys"]

OBJECTS_MAX = 200


def would_only_reload_keys(key: object, arguments: list[Any]) -> bool:
    """Return whether a key function names the primary key of an expired row, and no other attribute of that row."""
    code = getattr(key, "__code__", None)
    if code is None or "sqlalchemy.orm" not in sys.modules:
        return False
    names = set(list_names(code))
    would_reload = False
    for state in _list_rows(arguments, names):
        used = {name for name in names if has(state.class_, name)}
        if not used <= {state.mapper.get_property_by_column(each).key for each in state.mapper.primary_key}:
            return False
        would_reload |= not used.isdisjoint(state.expired_attributes)
    return would_reload


def _list_rows(arguments: list[Any], names: set[str]) -> Iterator[Any]:
    """Yield the states of the rows among some values, in their items, and in their attributes with these names."""
    values = list(arguments)
    for value in islice(values, OBJECTS_MAX):  # The list grows while it is read.
        if (state := row_state(value)) is not None:
            yield state
        elif type(value) in (list, tuple, dict):
            values += islice(value.values() if type(value) is dict else value, OBJECTS_MAX)
        else:
            values += map(own_dict(value).get, names)
