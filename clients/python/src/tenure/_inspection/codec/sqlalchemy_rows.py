"""Describes the columns of SQLAlchemy's rows, and builds such rows without a query.

A row's mapping also accepts a column object, as in ``row[users.c.id]``, and finds it by identity. Another process has
other objects, so a rebuilt row is of a subclass that finds a column by its table and its name.
"""

from __future__ import annotations

import copy
import functools
from collections.abc import Callable
from typing import Any

from tenure._inspection.codec.loaded_classes import require_loaded

MODULE = "sqlalchemy.engine.row"
_ANONYMOUS = "%("  # in a generated name, which contains an address


def is_outdated(cls: type) -> bool:
    """Return whether this is a row class of a SQLAlchemy whose rows cannot be rebuilt."""
    is_row = cls.__module__ == MODULE and cls.__name__ in ("Row", "LegacyRow", "RowMapping")
    return is_row and not hasattr(cls, "_key_to_index")


def describe_columns(row: Any) -> list[Any]:
    """Return a row's names, and the position for each of its keys. That of an ambiguous key is None."""
    positions: dict[str, int | None] = {}
    for key in row._parent._keymap:
        text = _as_text(key)
        at = row._key_to_index.get(key)
        if text is not None and (_ANONYMOUS not in text or text in row._parent._keys):
            positions[text] = at if positions.get(text, at) == at else None
    return [list(row._parent._keys), dict(sorted(positions.items()))]


def _as_text(key: Any) -> str | None:
    """Return a text that stands for a key in every process, or None for an expression without a name."""
    if isinstance(key, str):
        return key
    column = key.__clause_element__() if hasattr(key, "__clause_element__") else key
    if getattr(column, "__visit_name__", None) not in ("column", "label"):
        return None
    table = getattr(column, "table", None)
    text = f"<{getattr(table, 'fullname', getattr(table, 'name', ''))}.{column.name}>"
    return None if _ANONYMOUS in text else text


def row_builder(class_name: str, names: list[str], positions: dict[str, int | None]) -> Callable[..., Any]:
    parent = require_loaded("sqlalchemy.engine.result", "SimpleResultMetaData")(names)
    parent._keymap = {key: (at, key, ()) for key, at in positions.items()}
    parent._key_to_index = {key: at for key, at in positions.items() if at is not None}
    return functools.partial(_define_classes()[class_name], parent, None, parent._key_to_index)


def _translate(key: object) -> object:
    text = _as_text(key)
    if text is None and hasattr(key, "label"):
        # After a KeyError, ``get`` would return None for a column that the row may have.
        raise TypeError("a replayed row cannot find an unnamed expression or alias. Read the column by its name")
    return key if text is None else text


@functools.cache
def _define_classes() -> dict[str, Any]:
    row_class = require_loaded(MODULE, "Row")
    mapping_class = require_loaded(MODULE, "RowMapping")

    def derive(base: Any, **members: object) -> Any:
        # pickle cannot find a subclass by its name, so it gets the base class.
        members["__reduce__"] = lambda row: convert(row, base).__reduce__()
        members["__copy__"] = lambda row: row
        members["__deepcopy__"] = copy_deeply
        return type(base)(base.__name__, (base,), {"__slots__": (), "__module__": __name__, **members})

    def convert(row: Any, cls: Any) -> Any:
        return cls(row._parent, None, row._key_to_index, row._data)

    def copy_deeply(row: Any, memo: dict[int, Any]) -> Any:
        return type(row)(row._parent, None, row._key_to_index, copy.deepcopy(row._data, memo))

    mapping = derive(
        mapping_class,
        __getitem__=lambda row, key: mapping_class.__getitem__(row, _translate(key)),
        __contains__=lambda row, key: mapping_class.__contains__(row, _translate(key)),
    )
    return {"Row": derive(row_class, _mapping=property(lambda row: convert(row, mapping))), "RowMapping": mapping}
