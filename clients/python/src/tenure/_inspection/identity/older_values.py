"""Reduces one input to the data that release 0.10.0 digests. Nothing here may change.

A plain argument is *exact*. Anywhere else, private fields and credentials are left out, and a large collection counts
by its size and a sample.
"""

from __future__ import annotations

import itertools
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import UTC, datetime
from enum import Enum
from functools import partial
from types import BuiltinMethodType, FunctionType, MethodType, ModuleType, SimpleNamespace
from typing import Any

from tenure._base.credentials import is_credential, mask_text, name_of_pair
from tenure._inspection.changes.checksums import MEMORY_FILES
from tenure._inspection.changes.objects import is_client, is_secret, read_attributes
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.codec.object_state import declares_fields
from tenure._inspection.databases.lazy_values import name_row
from tenure._inspection.identity.arguments import can_digest, digest, exactly, fields_of
from tenure._inspection.identity.captured import Variable, list_captured
from tenure._inspection.identity.instances import public_attributes
from tenure._inspection.identity.tool_contexts import data_of, is_context
from tenure._inspection.long_lived import LongLived
from tenure._jobs.proxies import is_proxy

IGNORED = object()
NOW = "$now"
DEPTH_MAX = 6
ITEMS_MAX = 200
SAMPLED_MAX = 20
CLOCK_MARGIN_S = 1.0
_COLLECTIONS = (Mapping, list, tuple, deque, set, frozenset)


class Reducer:
    """``age_s`` is the attempt's age. ``is_restored`` recognizes the objects of a loop's state."""

    def __init__(self, age_s: float, long_lived: LongLived, is_restored: Callable[[object], bool]) -> None:
        self._since = time.time() - age_s - CLOCK_MARGIN_S
        self.long_lived = long_lived
        self._is_restored = is_restored
        self._left = 0
        self._hides_clocks = False
        self.items_read = 0
        self.has_clock = False  # True if the last value has a time that this attempt may have read from a clock

    def reduce(self, value: object, *, is_exact: bool, hides_clocks: bool) -> object:
        """Return JSON data, or IGNORED."""
        self._left = ITEMS_MAX
        self._hides_clocks = hides_clocks
        self.has_clock = False
        return self._reduce(value, DEPTH_MAX, is_exact)

    def list_fields(self, value: Any, *, is_exact: bool, is_self: bool = False) -> dict[str, Any] | None:
        """Return the fields of an object that count, or None for any other value."""
        cls = type(value)
        is_own = self.long_lived.is_own
        if cls is partial or (cls is FunctionType and "<" in value.__qualname__ and is_own(str(value.__module__))):
            return read_present(list_captured(value))
        if cls.__module__ == "builtins" or is_proxy(value) or name_row(value) or self._is_restored(value):
            return None
        if is_context(value):
            return {"data": data_of(value)}
        fields = fields_of(value)
        is_foreign = not (is_self or cls is SimpleNamespace or is_own(str(cls.__module__)))
        if is_foreign and (fields is None or not can_digest(value)):
            return None
        if fields is not None and is_exact:
            return fields
        is_value = issubclass(cls, (*_COLLECTIONS, Enum, str, int, float, type)) and not is_self
        if is_value or str(cls.__module__).startswith("tenure."):
            return None
        return {name: each for name, each in public_attributes(value).items() if not is_secret(name, each)}

    def _reduce(self, value: Any, depth: int, is_exact: bool) -> object:
        cls = type(value)
        if (cls in (str, int, float) or issubclass(cls, datetime)) and self._is_clock(value):
            self.has_clock = True
            if self._hides_clocks:
                return NOW
        if cls is str:
            return value if is_exact else mask_text(value)
        if value is None or cls in (bool, int):
            return value
        if is_proxy(value) or self._is_restored(value):
            return IGNORED
        if row := name_row(value):
            return row
        if depth and issubclass(cls, _COLLECTIONS):
            return self._reduce_collection(value, depth - 1, is_exact)
        if depth and (fields := self.list_fields(value, is_exact=is_exact)) is not None:
            return self._reduce_collection(fields, depth - 1, is_exact and fields_of(value) is not None)
        if cls in (MethodType, BuiltinMethodType) and not isinstance(value.__self__, ModuleType):
            return self._reduce(value.__self__, depth - 1, is_exact=False) if depth else IGNORED
        if (is_exact or cls is not FunctionType) and can_digest(value):
            is_hashed = isinstance(value, (bytes, bytearray, *_COLLECTIONS))
            return {"$digest": digest(value)} if is_hashed else exactly(value)
        content = _read_content(value) if depth else IGNORED
        return content if content is IGNORED else self._reduce(content, depth - 1, is_exact=False)

    def _reduce_collection(self, value: Any, depth: int, is_exact: bool) -> object:
        is_mapping = isinstance(value, Mapping)
        is_set = isinstance(value, set | frozenset)
        if not is_exact and is_credential(name_of_pair(value)):
            return IGNORED
        is_whole = len(value) <= self._left
        if is_exact and not is_whole:
            with suppress(TypeError, ValueError, RecursionError):
                return {"$digest": digest(value, may_load=False)}
        count = len(value) if is_whole else 0 if is_set else min(SAMPLED_MAX, self._left)
        self._left -= count
        self.items_read += count
        parts = {}
        for key, each in list(itertools.islice(value.items() if is_mapping else enumerate(value), count)):
            part = IGNORED if not is_exact and is_secret(key, each) else self._reduce(each, depth, is_exact)
            if part is not IGNORED:
                parts[key if type(key) is str or not is_mapping else digest(key)] = part
        reduced = parts if is_mapping else sorted(parts.values(), key=repr) if is_set else list(parts.values())
        return reduced if is_whole else {"$size": len(value), "$sample": reduced}

    def _is_clock(self, value: Any) -> bool:
        """Return whether a value is a time of this attempt: a datetime, its ISO text, or seconds or milliseconds."""
        if type(value) is str:
            if len(value) in range(19, 36) and value[4] + value[13] == "-:":
                with suppress(ValueError):
                    return self._is_clock(datetime.fromisoformat(value))
            return False
        now = time.time()
        if isinstance(value, datetime):
            is_near = abs(value.year - time.gmtime(now).tm_year) <= 1
            stamps = [value.timestamp(), value.replace(tzinfo=value.tzinfo or UTC).timestamp()] if is_near else []
            return any(self._since <= each <= now for each in stamps)
        if type(value) is float and 0 <= time.monotonic() - value <= now - self._since and round(value, 4) != value:
            return True
        return bool(self._since <= value <= now or self._since * 1000 <= value <= now * 1000)


def read_present(variables: Mapping[str, Variable]) -> dict[str, object]:
    """Return the present values of captured variables, other than functions."""
    values = {}
    for name, variable in variables.items():
        with suppress(ValueError):  # It is not assigned yet.
            if type(value := variable.cell.cell_contents) not in (FunctionType, partial):
                values[name] = value.__self__ if type(value) is MethodType else value
    return values


def _read_content(value: Any) -> object:
    """Return the data of a library's buffer, container or value, such as an array, an email or a URL, or IGNORED."""
    cls: type = type(value)
    if issubclass(cls, MEMORY_FILES):
        return IGNORED if value.closed else value.getvalue()
    if derives(cls, "numpy", "ndarray"):
        return value.tolist() if value.dtype.hasobject else value.tobytes()
    is_data = any(name in vars(each) for each in cls.__mro__[:-1] for name in ("__eq__", "__getitem__"))
    is_machinery = callable(value) or declares_fields(cls) or is_client(value)
    return read_attributes(value) if is_data and not is_machinery else IGNORED
