"""Reads and writes the parts of the user's objects, without calling their properties or validators.

An object's *parts* are its items or its public attributes. Where they cannot be listed, an int stands for them: a
checksum, or the length of a huge collection. None means that the object is not watched.
"""

from __future__ import annotations

import functools
import heapq
import itertools
import operator
import zlib
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import suppress
from enum import Enum
from types import ModuleType, NoneType, SimpleNamespace
from typing import Any, NamedTuple

from tenure._base.codec.credentials import is_credential
from tenure._base.codec.loaded_classes import derives, find_loaded
from tenure._base.codec.object_state import Layout, declares_fields, has, holds_access
from tenure._base.codec.standard_types import BY_CLASS, base_of

__all__ = [
    "SCALARS",
    "Path",
    "Walk",
    "delete_part",
    "follow",
    "has_same_parts",
    "is_client",
    "is_same",
    "is_secret",
    "layout_of",
    "list_parts",
    "read_parts",
    "walk",
    "write_part",
]

# The names, keys and indexes that lead from a root to an object.
Path = tuple[Any, ...]

SCALARS = frozenset({str, int, float, bool, bytes, NoneType})
# A larger collection counts by its length, and so does a larger array or table.
ITEMS_MAX = 100_000
BUFFER_BYTES_MAX = 4_000_000
_MACHINERY = {"asyncio", "_asyncio", "concurrent", "threading", "_thread", "logging", "unittest", "random"}
_EXTRA = "__pydantic_extra__"

layout_of: Callable[[type], Layout] = functools.lru_cache(maxsize=1_024)(Layout)


def read_parts(value: Any) -> Any:
    """Return a shallow copy of an object's public data, as a dict, a list or a set.

    For an object whose changes can only be detected, return a checksum. For any other, return None.
    """
    cls: type = type(value)
    if (cls is dict or cls is list) and len(value) <= ITEMS_MAX:  # a shortcut for the usual case
        return value.copy()
    try:
        return _reader_for(cls)(value)
    except Exception:  # noqa: BLE001  watching an object must never fail a run
        return None


@functools.lru_cache(maxsize=1_024)
def _reader_for(cls: type) -> Callable[[Any], Any]:
    """Return the function that does the work of `read_parts` for instances of a class."""
    base: Any = base_of(cls).cls
    if issubclass(cls, type | ModuleType | Enum) or str(cls.__module__).startswith("tenure."):
        return lambda _: None
    if issubclass(cls, dict):
        return lambda value: dict(base.items(value)) if len(value) <= ITEMS_MAX else len(value)
    if issubclass(cls, list | tuple | deque | set):
        copy = set if issubclass(cls, set) else list
        return lambda value: copy(value) if len(value) <= ITEMS_MAX else len(value)
    if issubclass(cls, bytearray) or derives(cls, "numpy", "ndarray") or derives(cls, "array", "array"):
        return _sum_buffer
    if derives(cls, "pandas.core.generic", "NDFrame"):
        return _sum_table
    if derives(cls, "google.protobuf.message", "Message"):
        return lambda value: hash(value.SerializePartialToString(deterministic=True))
    is_code = has(cls, "__call__") and not declares_fields(cls)
    is_standard_value = cls in BY_CLASS and cls is not SimpleNamespace
    if is_code or base is not object or is_standard_value:
        return lambda _: None
    return functools.partial(_read_attributes, layout_of(cls))


def _read_attributes(layout: Layout, value: object) -> dict[str, Any]:
    attributes = layout.read(value)
    attributes.update(attributes.get(_EXTRA) or {})
    return {name: each for name, each in attributes.items() if name[:1] != "_" and name not in layout.cached}


def _sum_buffer(value: Any) -> int:
    """Return a checksum of an array's bytes, or only its size if it is large."""
    with memoryview(value) as view:
        return zlib.crc32(view.tobytes()) if view.nbytes <= BUFFER_BYTES_MAX else view.nbytes


def _sum_table(table: Any) -> int:
    """Return a checksum of a pandas table. The cells count only if they are few enough and hashable."""
    rows = b""
    with suppress(TypeError):  # A cell may hold a list.
        if table.size <= ITEMS_MAX:
            rows = find_loaded("pandas.core.util.hashing", "hash_pandas_object")(table).to_numpy().tobytes()
    return hash((table.shape, tuple(getattr(table, "columns", ())), rows))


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
    verdict = _is_client_class(cls)
    return holds_access(value) if verdict is None else verdict


@functools.lru_cache(maxsize=1_024)
def _is_client_class(cls: type) -> bool | None:
    """Return whether all instances of a class are clients, or None if that depends on the instance."""
    if str(cls.__module__).partition(".")[0] in _MACHINERY or cls.__module__ == "tenure.run":
        return True
    if cls in BY_CLASS or declares_fields(cls):
        return False
    return None


def is_secret(name: object, value: object) -> bool:
    """Return whether a part is a credential. A number never is, even with a name such as ``cookies``."""
    return isinstance(name, str) and is_credential(name) and not isinstance(value, int | float | None)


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
    if is_extra_field:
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
            if not is_root and (is_secret(key, value) or is_client(value)):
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
