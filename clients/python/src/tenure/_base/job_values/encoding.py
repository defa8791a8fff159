"""Encodes the payload or the result of a job.

Rules
  * A value that `encode_value` accepts has the same bytes here.
  * Models, dataclasses, enums, times, UUIDs and decimals become plain JSON, and are read back as that. Checkpoints and
    records do not accept them, because their readers expect the value that they stored.
  * The bytes are the same in every process, because a repeated trigger must have the same payload.
  * A secret is what a step's result cannot hold either. An error names its place, and never quotes a value.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator
from contextlib import suppress
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from uuid import UUID

from tenure._base import errors
from tenure._base.job_values import parts
from tenure._base.job_values.models import dump_model, set_order
from tenure._base.job_values.parts import Path, Unencodable
from tenure._base.serialization import JsonSerializer, encode_value

# More values than any result can hold. A text counts as one value for every TEXT_UNIT characters.
VALUES_MAX = 500_000
TEXT_UNIT = 32
PATH_SHOWN_MAX = 100


def encode_job_value(value: object, what: str) -> bytes:
    """Encode a payload or a result, as ``what`` says. Raises UnsupportedType or TooLarge."""
    with suppress(Exception):  # The conversion meets the same problem, and names its place.
        return encode_value(value, what)
    try:
        if _count_values(value, (), {}) <= VALUES_MAX:
            return JsonSerializer().dumps(_convert(value, (), set(), in_object=False))
    except Unencodable as error:
        message = f"{what}{_format_path(error.path)} {error.problem}"
    except RecursionError:
        message = f"the {what} is nested too deeply for JSON. Flatten it"
    except Exception as error:  # noqa: BLE001  properties are the user's code
        message = f"converting the {what} to JSON raised {type(error).__name__}. Convert it to plain data yourself"
    else:
        message = f"the {what} is too large. Store it elsewhere, and pass a reference"
        raise errors.TooLarge(message, facts={"field": what})
    raise errors.UnsupportedType(message, facts={"field": what})


def _count_values(value: object, path: Path, counts: dict[int, tuple[object, int]]) -> int:
    """Count the values that would be written, until they exceed the limit.

    This comes first, because pydantic cannot be stopped in an endless iterator, or in shared objects that multiply.
    """
    if isinstance(value, str | bytes):
        return 1 + len(value) // TEXT_UNIT
    if type(value) in parts.SCALARS:
        return 1
    if isinstance(value, Iterator):
        raise Unencodable(path, "is an iterator, which JSON cannot hold. Collect its items in a list")
    if id(value) not in counts:
        count = 1
        counts[id(value)] = (value, count)  # This ends a cycle, and keeps the ID from being reused.
        for part in parts.stored_parts(value):
            count += _count_values(part.value, (*path, part.name), counts)
            if count > VALUES_MAX:
                break
        counts[id(value)] = (value, count)
    return counts[id(value)][1]


def _convert(value: object, path: Path, enclosing: set[int], *, in_object: bool) -> object:
    """Return plain data. A set is accepted only ``in_object``, whose class tells a reader what the list stands for."""
    cls = type(value)
    if cls in parts.SCALARS and cls is not float:
        return value
    if parts.is_secret_class(cls):
        raise parts.secret_error(path)
    if isinstance(value, float) and not math.isfinite(value):
        raise Unencodable(path, "is NaN or infinite, which JSON cannot hold. Use None or text")
    if isinstance(value, str | int | float):
        return value
    if isinstance(value, Enum):
        return _convert(value.value, path, enclosing, in_object=True)
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, timedelta):
        return _format_duration(value)
    if isinstance(value, UUID | Decimal):
        return str(value)
    if parts.is_model(cls):
        return _convert(dump_model(value, path), path, enclosing, in_object=True)
    in_object = in_object or parts.has_fields(cls)
    if parts.has_fields(cls) or isinstance(value, (dict, *parts.COLLECTIONS) if in_object else (dict, list, tuple)):
        return _convert_parts(value, path, enclosing, in_object=in_object)
    raise Unencodable(path, f"is not JSON-serializable ({cls.__name__}). Convert it to text, numbers, lists and dicts")


def _convert_parts(value: object, path: Path, enclosing: set[int], *, in_object: bool) -> object:
    if id(value) in enclosing:
        raise Unencodable(path, "refers back to an object that contains it. Remove the cycle")
    enclosing.add(id(value))
    is_list = isinstance(value, parts.COLLECTIONS)
    items = {}
    for part in parts.stored_parts(value):
        place = (*path, part.name)
        parts.check_field(part, place)
        key = part.key if is_list else _convert_key(part.key, place)
        if key in items:
            raise Unencodable(path, "has two keys that are equal in JSON. Use keys of one type")
        items[key] = _convert(part.value, place, enclosing, in_object=in_object)
    enclosing.remove(id(value))
    if isinstance(value, parts.SETS):
        return sorted(items.values(), key=set_order)
    return list(items.values()) if is_list else items


def _convert_key(key: object, path: Path) -> str:
    plain = _convert(key, path, set(), in_object=False)
    if isinstance(plain, str):
        return plain
    if isinstance(plain, dict | list):
        raise Unencodable(path, "is a key that JSON cannot hold. Convert it to text")
    return json.dumps(plain)


def _format_duration(duration: timedelta) -> str:
    """Return a duration in ISO 8601, such as "P1DT2H", which is also pydantic's format."""
    size = abs(duration)
    hours, rest = divmod(size.seconds, 3600)
    minutes, whole_seconds = divmod(rest, 60)
    seconds = f"{whole_seconds}.{size.microseconds:06}".rstrip("0").removesuffix(".")
    clock = "".join(each for each in (f"{hours}H", f"{minutes}M", f"{seconds}S") if each[:-1] != "0")
    text = (f"{size.days}D" if size.days else "") + (f"T{clock}" if clock else "")
    return f"{'-' if duration.days < 0 else ''}P{text or 'T0S'}"


def _format_path(path: Path) -> str:
    """Return a path such as ".users[0].password". A long one keeps its end, which names the field."""
    text = "".join(map(_format_name, path))
    return text if len(text) <= PATH_SHOWN_MAX else f"...{text[-PATH_SHOWN_MAX:]}"


def _format_name(name: object) -> str:
    if type(name) is str and name.isidentifier():
        return f".{name}"
    return f"[{name!r}]" if type(name) in parts.SCALARS else f"[<{type(name).__name__}>]"
