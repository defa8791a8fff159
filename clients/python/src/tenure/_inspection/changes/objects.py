"""Reads and writes the parts of the user's objects, without calling their properties or validators.

An object's *parts* are its items or its public attributes. A private collection counts as public if a property has its
name. Where parts are not listed, an int stands for them: the length of a huge collection, or OPAQUE for a row, a frame
or an array, which is never written (unrestored.py). None means that the object is not watched.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import operator
import sys
from collections import OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from types import ModuleType, NoneType, SimpleNamespace
from typing import Any, NamedTuple

from tenure._base.credentials import is_credential
from tenure._base.stored_modules import stored_module
from tenure._inspection.changes.checksums import MEMORY_FILES, checksum_for, is_sampled
from tenure._inspection.changes.rows import find_session, list_states
from tenure._inspection.class_marks import Kind, find_mark
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.codec.object_state import declares_fields, has, holds_access, layout_of
from tenure._inspection.codec.standard_types import BY_CLASS, base_of

# The names, keys and indexes that lead from a root to an object.
Path = tuple[Any, ...]

SCALARS = frozenset({str, int, float, bool, bytes, NoneType})
COLLECTIONS = (list, tuple, dict, set, deque, OrderedDict, defaultdict)
OPAQUE = -1
# A larger collection counts by its length.
ITEMS_MAX = 100_000
_MACHINERY = {"asyncio", "_asyncio", "concurrent", "threading", "_thread", "logging", "unittest", "random"}
_EXTRA = "__pydantic_extra__"
_PRIVATE = "__pydantic_private__"


def read_parts(value: Any) -> Any:
    """Return a shallow copy of an object's public data, as a dict, a list or a set.

    For an object whose changes can only be detected, return an int. For any other, return None.
    """
    cls: type = type(value)
    if (cls is dict or cls is list) and len(value) <= ITEMS_MAX:  # a shortcut for the usual case
        return value.copy()
    try:
        return OPAQUE if list_states(value) else _reader_for(cls)(value)
    except Exception:  # noqa: BLE001  watching an object must never fail a run
        return None


@functools.lru_cache(maxsize=1_024)
def _reader_for(cls: type) -> Callable[[Any], Any]:
    """Return the function that does the work of `read_parts` for instances of a class."""
    base: Any = base_of(cls).cls
    if checksum_for(cls):
        return lambda _: OPAQUE
    if issubclass(cls, type | ModuleType | Enum) or str(cls.__module__).startswith("tenure."):
        return lambda _: None
    if issubclass(cls, dict):
        return lambda value: dict(base.items(value)) if len(value) <= ITEMS_MAX else len(value)
    if issubclass(cls, list | tuple | deque | set):
        copy = set if issubclass(cls, set) else list
        return lambda value: copy(value) if len(value) <= ITEMS_MAX else len(value)
    if str(cls.__module__).startswith("sqlalchemy.") or derives(cls, "sqlalchemy.orm.session", "Session"):
        return lambda value: None if find_session(value) is None else OPAQUE
    is_code = has(cls, "__call__") and not declares_fields(cls)
    is_standard_value = cls in BY_CLASS and cls is not SimpleNamespace
    if is_code or base is not object or is_standard_value:
        return lambda _: None
    return read_public


def read_attributes(value: object) -> dict[str, Any]:
    """Return all stored attributes, with the extra and the private ones of a pydantic model."""
    cls: type = type(value)
    attributes = layout_of(cls).read(value)
    for name in (_EXTRA, _PRIVATE):
        if inner := attributes.get(name):
            attributes.update(inner)
    return attributes


def read_public(value: object) -> dict[str, Any]:
    cls: type = type(value)
    cached = layout_of(cls).cached
    attributes = read_attributes(value).items()
    return {
        name: each
        for name, each in attributes
        if (name[:1] != "_" or is_public(cls, name, each)) and name not in cached
    }


def is_public(cls: type, name: str, value: object) -> bool:
    if name[:1] != "_":
        return True
    return issubclass(type(value), COLLECTIONS) and has_property(cls, name)


@functools.lru_cache(maxsize=4_096)
def has_property(cls: type, private_name: str) -> bool:
    """Return whether a class has the property ``items`` for the attribute ``_items`` or ``__items``."""
    name = private_name[1:].rpartition("__")[2]
    return any(type(vars(base).get(name)) is property for base in cls.__mro__)


def find_private_field(root: object, place: Path) -> Path:
    """Return the start of a path up to its first private attribute, or () if it has none."""
    private = [at for at, key in enumerate(place) if type(key) is str and key[:1] == "_"]
    holders = follow(root, place) if private else []
    return next(
        (place[: at + 1] for at in private if at < len(holders) and not issubclass(type(holders[at]), dict)), ()
    )


def is_private_place(root: object, place: Path) -> bool:
    """Return whether a path leads to an exposed collection, or into one."""
    return bool(find_private_field(root, place))


def is_too_large(value: object, parts: Any) -> bool:
    """Return whether an object is so large that a change to it can go unnoticed."""
    return is_sampled(value) if parts is OPAQUE else type(parts) is int


@functools.lru_cache(maxsize=1_024)
def is_library(module: str) -> bool:
    package = str(module).partition(".")[0]
    file = getattr(sys.modules.get(package), "__file__", None) or ""
    return package in sys.stdlib_module_names or "site-packages" in file


def list_parts(parts: Any) -> Iterable[tuple[Any, Any]]:
    """Return the keys and values in a result of `read_parts`."""
    if type(parts) is dict:
        return parts.items()
    return enumerate(parts) if type(parts) is list else ()


def is_same(before: object, now: object) -> bool:
    """Compare scalars by value, and everything else by identity."""
    if before is now:
        return True
    return type(before) in SCALARS and type(before) is type(now) and before == now


def has_same_parts(before: Any, now: Any) -> bool:
    """Compare two results of `read_parts` quickly. An equal copy of a part counts as another part."""
    if type(before) is not type(now):
        return False
    if type(now) is list:
        return len(before) == len(now) and all(map(operator.is_, before, now))
    if type(now) is dict:
        return list(before) == list(now) and all(map(operator.is_, before.values(), now.values()))
    return bool(before == now)


def is_client(value: object) -> bool:
    """Return whether a value is a client, a lock or other machinery, as opposed to data."""
    cls: type = type(value)
    if cls in SCALARS or cls is list or cls is dict:
        return False
    if mark := find_mark(cls):
        return mark is Kind.RESOURCE
    verdict = _is_client_class(cls)
    return holds_access(value) if verdict is None else verdict


def is_ignored_client(value: object) -> bool:
    """Like `is_client`, but False for a session and an in-memory file, whose changes can be detected."""
    return is_client(value) and find_session(value) is None and not issubclass(type(value), MEMORY_FILES)


def is_connection(value: object) -> bool:
    """Like `is_client`, but False for a wrapped secret such as a ``SecretStr``."""
    return is_client(value) and not has(type(value), "get_secret_value")


@functools.lru_cache(maxsize=1_024)
def _is_client_class(cls: type) -> bool | None:
    """Return whether all instances of a class are clients, or None if that depends on the instance."""
    if str(cls.__module__).partition(".")[0] in _MACHINERY or stored_module(str(cls.__module__)) == "tenure.run":
        return True
    if derives(cls, "sqlalchemy.engine.base", "Engine") or derives(cls, "sqlalchemy.ext.asyncio.engine", "AsyncEngine"):
        return True
    if has(cls, "execute") and has(cls, "fetchone"):  # a database cursor
        return True
    if has(cls, "_sa_class_manager"):  # A row may well have a method ``close``, or a column ``api_key``.
        return False
    if cls in BY_CLASS or declares_fields(cls):
        return False
    return None


def is_secret(name: object, value: object) -> bool:
    """Return whether a part is a credential. A number never is, even with a name such as ``cookies``."""
    return isinstance(name, str) and is_credential(name) and not issubclass(type(value), int | float | NoneType)


def write_part(target: Any, key: Any, value: object) -> None:
    """Set an item, an attribute or an extra field of a pydantic model, bypassing any override in its class."""
    cls: type = type(target)
    layout = layout_of(cls)
    if isinstance(target, dict | list | deque):
        base: Any = layout.base.cls
        base.__setitem__(target, key, value)
        return
    attributes = layout.read(target)
    is_extra_field = key not in attributes and attributes.get(_EXTRA) is not None
    if key[:1] == "_" and attributes.get(_PRIVATE) is not None:
        attributes[_PRIVATE][key] = value
    elif is_extra_field:
        attributes[_EXTRA][key] = value
    else:
        layout.write(target, {key: value})


def delete_part(target: Any, key: Any) -> None:
    """Remove a key, an attribute or an extra field of a pydantic model, if it exists."""
    if isinstance(target, dict):
        base: Any = base_of(type(target)).cls
        base.pop(target, key, None)
        return
    cls: type = type(target)
    extra = layout_of(cls).read(target).get(_EXTRA)
    if extra:
        extra.pop(key, None)
    with suppress(AttributeError):
        object.__delattr__(target, key)


def follow(root: object, path: Path) -> list[Any]:
    """Return the objects along a path, starting with the root, as far as they exist."""
    found: list[Any] = [root]
    with suppress(LookupError, TypeError):
        for key in path:
            last = found[-1]
            parts = last if type(last) in (list, dict) else read_parts(last)
            found.append(parts[key])
    return found


class Walk(NamedTuple):
    # Each object with its path and its parts, by its id.
    found: dict[int, tuple[Any, Path, Any]]
    is_complete: bool


def _has_inner_objects(parts: Any) -> bool:
    """Return whether a result of `read_parts` has anything to walk into. Most messages of a conversation do not."""
    if type(parts) is dict:
        return not SCALARS.issuperset(map(type, parts.values()))
    return type(parts) is list


def walk(root: object, limit: int, read: Callable[[Any], Any] = read_parts) -> Walk:
    """Find up to ``limit`` objects that can change.

    Large collections come last, so that they cannot use up the limit before the small objects beside them are found.
    """
    found: dict[int, tuple[Any, Path, Any]] = {}
    order = itertools.count()
    # A heap of (fan-out, tiebreaker, an object's path, its parts). The fan-out is the product of the sizes of the
    # collections on that path. The first entry only wraps the root, so it has no path.
    pending: list[tuple[int, int, Path | None, Any]] = [(1, next(order), None, [root])]
    while pending:
        fan_out, _, parent_path, siblings = heapq.heappop(pending)
        is_root = parent_path is None
        for key, value in list_parts(siblings):
            if type(value) in SCALARS or id(value) in found:
                continue
            # The root itself is watched even if it looks like a client.
            if not is_root and (is_secret(key, value) or is_ignored_client(value)):
                continue
            parts = read(value)
            if parts is None:
                continue
            if len(found) >= limit:
                return Walk(found, is_complete=False)
            path = () if parent_path is None else (*parent_path, key)
            found[id(value)] = (value, path, parts)
            if _has_inner_objects(parts):
                heapq.heappush(pending, (fan_out * len(parts), next(order), path, parts))
    return Walk(found, is_complete=True)
