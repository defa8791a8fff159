"""Copies the inputs of a call as JSON data that is equal in every attempt at the same work.

Rules
  * *Data* is copied whole, whatever its size and its names. input_parts.py says what the parts of a value are.
  * A *resource* counts as None, and so does a loop's state, which a replay restores. In an object, a field that is None
    counts as absent, so that a client can be created later.
  * Any other value is *undeclared*.
  * A saved row counts by its class and primary key. Its loaded columns are kept apart. Those of SQLAlchemy expire
    at every commit, so only the unflushed ones count, unless an approval asks for all.

A value's *name* is its path, such as "self.customer.id". The items of a collection have the name of that collection.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
from collections.abc import Callable, Collection, Mapping
from enum import Enum
from typing import Any

from tenure._base.credentials import MASK
from tenure._base.fingerprint import OWN_FORM
from tenure._inspection.changes.checksums import MEMORY_FILES
from tenure._inspection.changes.objects import COLLECTIONS
from tenure._inspection.class_marks import Kind, kind_of
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.codec.object_state import by_class, has, layout_of
from tenure._inspection.databases.lazy_values import list_columns, name_row
from tenure._inspection.identity.hashing import FLAT_ITEMS_MIN, copy_flat_dicts
from tenure._inspection.identity.input_parts import CLASS, TAG, Undeclared, split, split_object

# An object with more values than this is copied once, as a digest, if it is deep or inside a collection. A graph would
# otherwise be unfolded along all of its paths.
UNFOLDED_MAX = 300
UNFOLDED_DEPTH = 4
_ONLY_TEXT = frozenset({str})
dump = json.JSONEncoder(sort_keys=True, separators=(",", ":")).encode


def digest_copy(copy: object) -> str:
    return hashlib.sha256(dump(copy).encode()).hexdigest()


def has_objects(copy: object) -> bool:
    return dump(CLASS) in dump(copy)


class Reader:
    def __init__(self, varies: Collection[str] = (), is_restored: Callable[[object], bool] = lambda _: False) -> None:
        self._varies = varies
        self._is_restored = is_restored
        self._open: dict[int, tuple[int, type]] = {}  # the depths and classes of the enclosing values, by their ids
        self._folded: dict[int, tuple[object, object]] = {}  # Each object is kept, so that its id is not used again.
        self._count = 0  # of the values that are unfolded
        self.undeclared: dict[str, tuple[type, str]] = {}  # each with the error that reading it has raised, if any
        self.exempt: set[str] = set()  # the fields that ``varies`` names, or that hold a resource
        self.empty: set[str] = set()  # the fields of objects that are None
        self.columns: dict[str, dict[str, object]] = {}  # the values of the rows of that name, by their primary keys
        self.rows: list[tuple[str, object]] = []
        self.caching: list[tuple[str, object]] = []  # the objects that have cached properties

    def read_inputs(self, values: Mapping[str, object]) -> dict[str, Any]:
        return self._read_fields(dict(values), "")

    def read(self, value: Any, name: str, field: str = "") -> object:
        """Copy a value. ``field`` is its own path, if an object or a dict has it as a field."""
        cls = type(value)
        if cls in OWN_FORM:
            return value
        if cls is float:
            return int(value) if value.is_integer() else value if math.isfinite(value) else [TAG, "float", str(value)]
        is_plain = cls is list or cls is dict
        if self._is_restored(value) or (not is_plain and _is_resource(value)):
            if field:
                self.exempt.add(field)
            return None
        if is_plain and not value:  # Most fields of a typed message are empty.
            return cls()
        key, depth = id(value), len(self._open)
        if key in self._open:
            return [TAG, "cycle", depth - self._open[key][0]]
        if key in self._folded:
            return self._folded[key][1]
        self._open[key] = (depth, cls)
        try:
            return self._read_parts(value, name)
        except Exception as error:  # A library's value or a lazy object can raise anything.
            if isinstance(error, RecursionError) and depth:
                raise
            self.undeclared.setdefault(name, (cls, "" if isinstance(error, Undeclared) else type(error).__name__))
            return None
        finally:
            del self._open[key]

    def _read_parts(self, value: Any, name: str) -> object:
        # Each collection is copied in one operation first, because another thread may be changing it.
        cls = type(value)
        if cls is list or cls is tuple:
            self._count += len(value)
            flat = copy_flat_dicts(value, OWN_FORM) if len(value) >= FLAT_ITEMS_MIN and not self._varies else []
            if flat and not any(map(self._is_restored, value)):
                self._count += sum(map(len, flat))
                return flat
            return [each if type(each) in OWN_FORM else self.read(each, name) for each in tuple(value)]
        if cls is dict and "configurable" not in value:
            return self._read_dict(value.copy(), name)
        if cls is set:
            self._count += len(value)
            return [TAG, "set", *sorted((self.read(each, name) for each in tuple(value)), key=dump)]
        before = self._count
        parts = (_may_be_row(cls) and self._split_row(value, name)) or split(value)
        copy = self._read_dict(parts, name) if type(parts) is dict else self.read(parts, name)
        if layout_of(cls).cached:
            self.caching.append((name, value))
        if self._count - before > UNFOLDED_MAX and self._is_deep():
            self._count = before
            copy = [TAG, "digest", digest_copy(copy)]
            self._folded[id(value)] = (value, copy)
        return copy

    def _is_deep(self) -> bool:
        return len(self._open) > UNFOLDED_DEPTH or any(cls in COLLECTIONS for _, cls in self._open.values())

    def _read_dict(self, entries: dict[Any, Any], name: str) -> object:
        self._count += len(entries)
        if not _ONLY_TEXT.issuperset(map(type, entries)):
            return [TAG, "dict", *sorted((self.read(each, name) for each in entries.items()), key=dump)]
        if not self._varies and CLASS not in entries and OWN_FORM.issuperset(map(type, entries.values())):
            return entries
        return self._read_fields(entries, name)

    def _read_fields(self, fields: dict[str, Any], name: str) -> dict[str, Any]:
        copy = {}
        is_object = CLASS in fields
        for field, value in fields.items():
            path = f"{name}.{field}" if name else field
            if path in self._varies:
                self.exempt.add(path)
                continue
            if type(value) not in OWN_FORM:
                # Another key may be a user's value, which no message may show.
                value = self.read(value, path if is_object or not name or field.isidentifier() else name, path)
            if value is None and is_object:
                self.empty.add(path)
            else:
                copy[field] = value
        return copy

    def _split_row(self, value: Any, name: str) -> object:
        """Return what stands for a row of SQLAlchemy or Django, or None for any other value."""
        if row := name_row(value):
            self.rows.append((name, value))
            self._read_mapped_columns(name, value, only_assigned=True)
            return [TAG, "row", row["$row"]]
        if not derives(type(value), "django.db.models.base", "Model"):
            return None
        fields = {field: each for field, each in split_object(value).items() if field[0] != "_"}
        # The class defines its columns and its cached properties, any of which may be loaded later.
        columns = {field: _simplify_column(fields.pop(field)) for field in list(fields) if has(type(value), field)}
        if value.pk is None:
            return fields | {each.attname: columns.get(each.attname) for each in value._meta.concrete_fields}
        self.rows.append((name, value))
        for field, each in columns.items():
            if (path := f"{name}.{field}") not in self._varies:
                self.columns.setdefault(path, {})[f"{fields[CLASS]} {value.pk}"] = self.read(each, path)
        return fields | {"pk": str(value.pk)}

    def add_loaded_columns(self) -> None:
        for name, row in list(self.rows):
            self._read_mapped_columns(name, row, only_assigned=False)

    def _read_mapped_columns(self, name: str, row: object, *, only_assigned: bool) -> None:
        """Read the columns of a SQLAlchemy row. It needs no mark, so a column with an undeclared value is left out."""
        for field, each in list_columns(row, only_assigned=only_assigned).items():
            path = f"{name}.{field}"
            reader = Reader(self._varies)
            copy = reader.read(_simplify_column(each), path)
            if path not in self._varies and not reader.undeclared:
                self.columns.setdefault(path, {})[str((name_row(row) or {})["$row"])] = copy


def _is_resource(value: Any) -> bool:
    cls = type(value)
    is_closed = cls in MEMORY_FILES and value.closed  # An upload may close what it has read.
    return is_closed or kind_of(cls) is Kind.RESOURCE


@by_class
def _may_be_row(cls: type) -> bool:
    return has(cls, "_sa_class_manager") or derives(cls, "django.db.models.base", "Model")


def _simplify_column(value: Any) -> object:
    """Return a column's value in a form that is the same after the row is loaded again, and rarely needs a mark."""
    cls = type(value)
    if cls in OWN_FORM:
        return value
    if issubclass(cls, Enum):
        return value.value
    if has(cls, "resolve_expression"):  # The database computes it.
        return None
    reader = Reader()
    reader.read(value, "")
    has_own_text = any("__str__" in vars(each) for each in cls.__mro__[:-1])
    return str(value) if reader.undeclared and has_own_text else value


def read_default(value: object) -> object:
    """Return a copy of a parameter's default. An undeclared one is part of the code, like an SDK's marker."""
    return Reader().read(value, "")


def show_copy(copy: Any, *, hides_private: bool = False, is_hidden: bool = False) -> object:
    """Return a copy as people read it. A private field's text may be any secret, so ``hides_private`` masks it."""
    show = functools.partial(show_copy, hides_private=hides_private, is_hidden=is_hidden)
    if type(copy) is dict:
        hidden = [name for name in copy if hides_private and CLASS in copy and name.startswith("_")]
        fields = ((name, each) for name, each in copy.items() if name != CLASS)
        return {name.lstrip(TAG): show(each, is_hidden=is_hidden or name in hidden) for name, each in fields}
    if type(copy) is not list:
        return MASK if is_hidden and type(copy) is str else copy
    if copy[:1] != [TAG]:
        return list(map(show, copy))
    _, kind, *parts = copy
    if kind in ("secret", "digest"):
        return MASK
    if kind in ("Decimal", "time"):
        return parts[0]
    return show(parts[0] if len(parts) == 1 and kind not in ("set", "dict") else parts)
