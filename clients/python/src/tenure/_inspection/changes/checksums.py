"""Checksums of arrays, frames, in-memory files and protobuf messages. They are valid only within one process."""

from __future__ import annotations

import functools
import io
import zlib
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal
from types import NoneType
from typing import Any
from uuid import UUID

from tenure._inspection.codec.loaded_classes import derives, find_loaded

# Of a larger frame or array, only evenly spaced rows count.
CELLS_MAX = 1_000_000
BUFFER_BYTES_MAX = 32_000_000
DEPTH_MAX = 6
MEMORY_FILES = (io.StringIO, io.BytesIO)
_HASHED = frozenset({str, bytes, float, bool, NoneType, Decimal, UUID, date, datetime})


@functools.lru_cache(maxsize=1_024)
def checksum_for(cls: type) -> Callable[[Any], int] | None:
    """Return the function that sums up the instances of a class, if they have no parts that could be listed."""
    if issubclass(cls, bytearray) or derives(cls, "array", "array"):
        return _sum_buffer
    if issubclass(cls, MEMORY_FILES):
        return lambda value: 0 if value.closed else hash(value.getvalue())
    if derives(cls, "numpy", "ndarray"):
        return _sum_array
    if derives(cls, "pandas.core.generic", "NDFrame"):
        return _sum_frame
    if derives(cls, "google.protobuf.message", "Message"):
        return lambda value: hash(value.SerializePartialToString(deterministic=True))
    return None


def is_sampled(value: object) -> bool:
    """Return whether a value is so large that its checksum can miss a change."""
    return _stride(value) > 1


def _stride(value: Any) -> int:
    cls: type = type(value)
    checksum = checksum_for(cls)
    if checksum is _sum_frame or (checksum is _sum_array and value.dtype.kind in "OT"):
        return int(1 + (max(value.size, 1) - 1) // CELLS_MAX)
    if checksum is _sum_array:
        return int(1 + value.nbytes // BUFFER_BYTES_MAX)
    if checksum is _sum_buffer:
        return 1 + len(value) * int(getattr(value, "itemsize", 1)) // BUFFER_BYTES_MAX
    return 1


def sum_value(value: Any, depth: int = DEPTH_MAX) -> int:
    """Return a checksum of a cell or a column's value. An object that is no plain data counts by its identity."""
    cls: type = type(value)
    if cls is int:
        return hash((value, value < -1))  # -1 and -2 have the same hash.
    if cls in _HASHED:
        return hash(value)
    if checksum := checksum_for(cls):
        return checksum(value)
    if not depth or not issubclass(cls, list | tuple | set | dict):
        return id(value)
    items = (*value, *value.values()) if issubclass(cls, dict) else tuple(value)
    if _HASHED.issuperset(map(type, items)):  # This is fast, because a text remembers its hash.
        return hash(items)
    return hash(tuple(sum_value(each, depth - 1) for each in items))


def _sum_buffer(buffer: Any) -> int:
    # The slice is a copy. A view would keep another thread from resizing the buffer.
    return hash((len(buffer), zlib.crc32(buffer[:: _stride(buffer)])))


def _sum_array(array: Any) -> int:
    rows = array[:: _stride(array)] if array.ndim else array
    has_objects = array.dtype.kind in "OT"
    return hash((array.shape, sum_value(rows.ravel().tolist()) if has_objects else zlib.crc32(rows.tobytes())))


def _sum_frame(frame: Any) -> int:
    rows = frame.iloc[:: _stride(frame)] if is_sampled(frame) else frame
    columns = [rows] if frame.ndim == 1 else [column for _, column in rows.items()]
    names = (frame.name if frame.ndim == 1 else None, *(tuple(each.names) for each in frame.axes))
    return hash((frame.shape, names, sum_value(frame.attrs), *map(_sum_column, [*rows.axes, *columns])))


def _sum_column(column: Any) -> int:
    """Sum up a column or an index, from its memory where possible. pandas' own hash encodes every text."""
    storage = getattr(column.dtype, "storage", None)
    if storage == "pyarrow" and column.dtype.kind in "OU":
        buffers = (each for chunk in column.array.__arrow_array__().chunks for each in chunk.buffers())
        return hash(tuple(zlib.crc32(each) for each in buffers if each is not None))
    is_numpy = storage == "python" or derives(type(column.dtype), "numpy", "dtype")
    if not is_numpy or derives(type(column), "pandas", "MultiIndex"):
        column = find_loaded("pandas.core.util.hashing", "hash_pandas_object")(column, index=False)
    return _sum_array(column.array.__array__())
