"""The rows that database drivers return: how each kind is split into columns and values, and built again.

A row is stored as ``["row", index, *values]``. The class table has its kind and its columns at that index, so the rows
of one query share them.
"""

from __future__ import annotations

import functools
import json
from collections import namedtuple
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

from tenure._inspection.codec import sqlalchemy_rows
from tenure._inspection.codec.loaded_classes import ClassFinder, ClassReference, find_loaded, require_loaded

_ASYNCPG = "asyncpg.protocol.protocol"
_ASYNCPG_UUID = ("asyncpg.pgproto.pgproto", "UUID")
# Django, psycopg, psycopg2 and pandas give these names to the named tuples that they create for each list of columns.
_GENERATED_NAMES = ("Row", "Record", "Pandas")


class RowSplitter:
    """Splits the rows of one result."""

    def __init__(self) -> None:
        self._columns: dict[object, str] = {}  # by SQLAlchemy's metadata of a query

    def split(self, value: Any, cls: type) -> tuple[ClassReference, tuple[Any, ...]] | None:
        """Return a row's entry for the class table and its values, or None if the value is no row."""
        if cls.__name__ not in ("Row", "RowMapping", "Record", "UUID"):
            return None
        if cls is find_loaded("sqlite3", "Row"):
            return ("sqlite3.Row", json.dumps(value.keys())), tuple(value)
        if cls is find_loaded(_ASYNCPG, "Record"):
            return ("asyncpg.Record", json.dumps(list(value.keys()))), tuple(value)
        if cls is find_loaded(*_ASYNCPG_UUID):  # This compiled type is in most of asyncpg's rows.
            return ("asyncpg.UUID", "[]"), (str(value),)
        if cls.__module__ in (sqlalchemy_rows.MODULE, sqlalchemy_rows.__name__) and not sqlalchemy_rows.is_outdated(
            cls
        ):
            return self._split_sqlalchemy(value)
        return None

    def _split_sqlalchemy(self, row: Any) -> tuple[ClassReference, tuple[Any, ...]]:
        if row._parent not in self._columns:
            self._columns[row._parent] = json.dumps(sqlalchemy_rows.describe_columns(row))
        return (f"sqlalchemy.{type(row).__name__}", self._columns[row._parent]), row._data


@functools.lru_cache(maxsize=256)
def row_builder(kind: str, stored_columns: str) -> Callable[[tuple[Any, ...]], Any]:
    """Return a function that builds a row from its values."""
    columns = json.loads(stored_columns)
    if kind == "asyncpg.UUID":
        return lambda values: require_loaded(*_ASYNCPG_UUID)(*values)
    if kind in ("sqlalchemy.Row", "sqlalchemy.RowMapping"):
        return sqlalchemy_rows.row_builder(kind.removeprefix("sqlalchemy."), *columns)
    build = {"sqlite3.Row": _sqlite_builder, "asyncpg.Record": _asyncpg_builder}[kind](columns)

    def build_checked(values: tuple[Any, ...]) -> Any:
        if len(values) != len(columns):  # These compiled classes would read beyond the values.
            raise ValueError(f"a row has {len(values)} values for {len(columns)} columns")
        return build(values)

    return build_checked


def _sqlite_builder(names: list[str]) -> Callable[..., Any]:
    import sqlite3

    # A row takes its names from a cursor, which gets them only from a statement.
    columns = ", ".join('null as "{}"'.format(name.replace('"', '""')) for name in names)
    with closing(sqlite3.Connection(":memory:")) as connection:
        cursor = connection.execute(f"select {columns}")
        cursor.fetchall()
    return functools.partial(sqlite3.Row, cursor)


class _Positions(dict[str, int]):
    """The position of each column. asyncpg iterates over it for a record's names, which may repeat."""

    def __init__(self, names: list[str]) -> None:
        super().__init__((name, at) for at, name in enumerate(names))
        self._names = names

    def __iter__(self) -> Iterator[str]:
        return iter(self._names)


def _asyncpg_builder(names: list[str]) -> Callable[..., Any]:
    return functools.partial(require_loaded(_ASYNCPG, "_create_record"), _Positions(names))


def find_named_tuple(finder: ClassFinder, reference: ClassReference, names: list[str]) -> Any:
    """Return the class of a named tuple, or None if it is not loaded.

    A class that was generated for a query's columns is generated again, because a new process lacks it.
    """
    if reference[1] not in _GENERATED_NAMES:
        return finder.find(reference)
    if reference[0] == "django.db.models.utils" and (create := find_loaded(reference[0], "create_namedtuple_class")):
        return create(*names)
    found = finder.find(reference, tuple(names))
    is_declared = found is not None and find_loaded(found.__module__, found.__qualname__) is found
    if is_declared:
        return found
    return found if getattr(found, "_fields", None) == tuple(names) else _generate_tuple(*reference[:2], *names)


@functools.lru_cache(maxsize=256)
def _generate_tuple(module: str, name: str, *names: str) -> type:
    return namedtuple(name, names, rename=True, module=module)
