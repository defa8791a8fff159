"""Identifies steps and effects by their arguments, and summarizes those arguments for operators."""

from __future__ import annotations

import dataclasses
import functools
import hashlib
import inspect
import json
import math
import re
from collections.abc import Callable, Container, Mapping, Sequence, Set
from contextlib import suppress
from enum import Enum
from itertools import islice
from types import NoneType
from typing import Any

from tenure import errors
from tenure._base.codec.credentials import MASK, is_credential, mask_text, name_of_pair
from tenure._base.text import shorten
from tenure.fingerprint import canonical_text, dump_canonical, fingerprint, hash_text

__all__ = [
    "DETAIL_BYTES_MAX",
    "NAME_BYTES_MAX",
    "captured_by",
    "comparable_fields",
    "describe_arguments",
    "digest",
    "digest_step",
    "exactly",
    "fields_of",
    "serialize",
    "summarize",
]

NAME_BYTES_MAX = 128
DETAIL_BYTES_MAX = 256
ARGUMENTS_BYTES_MAX = 4_096
TEXT_SHOWN_MAX = 80
ITEMS_SHOWN_MAX = 12
DEPTH_SHOWN_MAX = 3
# The depths and text lengths that `describe_arguments` tries, until the result fits.
_DETAIL_LEVELS = ((5, 3_000), (5, 400), (4, 80), (2, 80), (1, 80))
# A summary decides nothing, so it also masks the names that only resemble those of credentials.
_SECRET = re.compile(r"passw|secret|token|auth(?!or(?!i[sz]))|credential|cookie|api.?key|private.?key", re.IGNORECASE)
# A password that begins in the shown part of a text is recognized if it ends within this many characters after it.
MASK_MARGIN = 2_048


@functools.lru_cache
def _is_secret(name: str) -> bool:
    return bool(_SECRET.search(name)) or is_credential(name)


def summarize(arguments: object, key: object = None) -> str:
    """Describe a call for operators. Return ``key`` if given, or else the shortened arguments with secrets masked."""
    if key is not None:
        return shorten(mask_text(str(key)), DETAIL_BYTES_MAX)
    summary = _summary(arguments, DEPTH_SHOWN_MAX)
    text = summary if isinstance(summary, str) else json.dumps(summary, ensure_ascii=False)
    has_no_arguments = arguments is None or text in ("[]", "{}")
    return "" if has_no_arguments else shorten(text, DETAIL_BYTES_MAX)


def describe_arguments(arguments: object) -> str:
    """Like `summarize`, but with as much detail as fits into a call report. A partial stands for its arguments."""
    text = ""
    if arguments is None:
        return text
    with suppress(Exception):  # The user's objects can raise anything, and other threads can change them.
        if isinstance(arguments, functools.partial):
            arguments = _arguments_of(arguments)
        # Try less and less detail until the text fits.
        for depth, length in _DETAIL_LEVELS:
            text = json.dumps(_summary(arguments, depth, length, more="..."), ensure_ascii=False)
            if len(text.encode(errors="replace")) <= ARGUMENTS_BYTES_MAX:
                break
    return shorten(text, ARGUMENTS_BYTES_MAX)


def _arguments_of(call: functools.partial[Any]) -> object:
    """Return the arguments of a partial, by name if its function's signature allows that."""
    with suppress(TypeError, ValueError):
        return inspect.signature(call.func).bind_partial(*call.args, **call.keywords).arguments
    return [*call.args, call.keywords] if call.keywords else call.args


def _summary(value: object, depth: int, length: int = TEXT_SHOWN_MAX, more: str = "") -> object:
    """Return a value as short, masked JSON data. ``more`` marks a collection whose further items are left out."""
    if value is None or isinstance(value, (bool, float)):
        return value
    if isinstance(value, int) and value.bit_length() < 128:
        return value
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if depth == 0:
        return _summarize_as_text(value, length)
    if fields is not None:
        items = list(islice(fields.items(), ITEMS_SHOWN_MAX))
        shown: dict[str, object] = {}
        for key, each in items:
            shown[str(key)] = MASK if _is_secret(str(key)) else _summary(each, depth - 1, length, more)
        if more and len(fields) > len(items):
            shown[more] = more
        return shown
    name = name_of_pair(value)  # as in ("Authorization", "...")
    if is_credential(name):
        return [name, MASK]
    if isinstance(value, (list, tuple)):
        rest = [more] if more and len(value) > ITEMS_SHOWN_MAX else []
        return [_summary(each, depth - 1, length, more) for each in value[:ITEMS_SHOWN_MAX]] + rest
    return _summarize_as_text(value, length)


def _summarize_as_text(value: object, length: int) -> str:
    # Show only the type name of a non-standard object, because its `str()` may contain credentials.
    is_standard = isinstance(value, str) or type(value).__module__ in ("datetime", "decimal", "uuid", "pathlib")
    # The margin lets a credential that spans the cut be recognized and masked.
    text = mask_text(str(value)[: length + MASK_MARGIN]) if is_standard else f"<{type(value).__name__}>"
    return text if len(text) <= length else f"{text[:length]}..."


def exactly(value: object) -> object:
    """Convert a value that `digest` accepts to JSON data, without shortening or masking any part of it."""
    if isinstance(value, Enum):
        return exactly(value.value)
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is not None:
        return {str(name): exactly(each) for name, each in fields.items()}
    if isinstance(value, Set | Sequence) and not isinstance(value, str | bytes | bytearray | memoryview):
        # A set's order differs between processes.
        items = sorted(value, key=repr) if isinstance(value, Set) else value
        return [exactly(each) for each in items]
    if isinstance(value, bytes | bytearray | memoryview):
        return repr(bytes(value))
    comparable = _comparable(value)
    is_json = isinstance(comparable, str | int | float | dict | None)
    return comparable if is_json else str(comparable)


def fields_of(value: object) -> dict[str, object] | None:
    """Return the fields of a dataclass or pydantic model, and None for any other value."""
    if isinstance(value, type) or type(value) is str:
        return None
    if dataclasses.is_dataclass(value):
        return {field.name: getattr(value, field.name) for field in dataclasses.fields(value)}
    names = getattr(type(value), "model_fields", None)
    if not isinstance(names, dict):
        return None
    declared = {name: getattr(value, name, None) for name in names}
    extra = getattr(value, "__pydantic_extra__", None) or {}
    return declared | extra


def comparable_fields(instance: object) -> dict[str, object]:
    """Return the fields of a dataclass or pydantic model that can identify it. A client among them cannot."""
    declared = dataclasses.fields(instance) if dataclasses.is_dataclass(instance) else ()
    ignored = {field.name for field in declared if not field.compare}
    found = {}
    for name, value in (fields_of(instance) or {}).items():
        with suppress(TypeError, ValueError, RecursionError):
            if name not in ignored:
                digest(value)  # raises for a value that cannot be compared
                found[name] = value
    return found


def digest(value: object) -> str:
    """Return a hash that is equal for equal values in every process. Raises TypeError for other values."""
    return hash_text(serialize(value)).hex()


def serialize(value: object) -> str:
    """Return the text that `digest` hashes."""
    return dump_canonical(value) if _is_plain(value) else canonical_text(_comparable(value))


def _is_plain(value: Any) -> bool:
    """Return whether a value is its own canonical form, as most conversations are. Checking is cheaper than copying."""
    kind = type(value)
    if kind is dict:
        has_text_keys = {str}.issuperset(map(type, value))
        return has_text_keys and all(map(_is_plain, value.values()))
    if kind is list or kind is tuple:
        return all(map(_is_plain, value))
    return kind in (str, int, bool, NoneType)


def digest_step(name: str, source: str, serialized: str, parent: str, number: int) -> str:
    """Return ``digest([name, [source, value], parent, number])``, without serializing a long value again."""
    return hash_text(f"[{serialize(name)},[{serialize(source)},{serialized}],{serialize(parent)},{number}]").hex()


def step_identity(name: str, arguments: object, key: object) -> str:
    """Return an ID that is equal for calls of the same step in every process. Raises UnsupportedType."""
    try:
        return digest([name, ["arguments", arguments] if key is None else ["key", key]])[:32]
    except (TypeError, RecursionError) as error:
        message = f"the arguments of step {name!r} cannot identify it ({error}). Pass key=... to identify the step"
        raise errors.UnsupportedType(message, facts={"field": "key"}) from None


def _comparable(value: object) -> object:
    """Convert a value so that `fingerprint` accepts it.

    Model calls often take values that `fingerprint` rejects: bytes, sets, classes, and dicts with non-string keys.
    """
    if isinstance(value, str):
        return value
    if isinstance(value, float) and not math.isfinite(value):
        return {"$float": str(value)}
    if isinstance(value, (bytes, bytearray, memoryview)):
        return {"$bytes": hashlib.sha256(value).hexdigest()}
    # A name with "<lambda>" or "<locals>" does not identify a function.
    if isinstance(value, type) or (inspect.isfunction(value) and "<" not in value.__qualname__):
        return {"$name": value.__qualname__}
    if type(value).__module__ == "tenure.run":  # a run differs in every attempt, and does not distinguish calls
        return {"$name": "Run"}
    if isinstance(value, Set):
        return {"$set": sorted(fingerprint(_comparable(each)).hex() for each in value)}
    if isinstance(value, Sequence):
        return [_comparable(each) for each in value]
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is None:
        return value
    converted = {}
    for key, each in fields.items():
        text_key = key if isinstance(key, str) else f"${fingerprint(_comparable(key)).hex()}"
        converted[text_key] = _comparable(each)
    return converted


def captured_by(function: Callable[..., Any], without: Container[str] = ()) -> list[object]:
    """Return the values that a function carries besides its arguments: closure, defaults and bound object."""
    if isinstance(function, functools.partial):
        return [*captured_by(function.func), *function.args, *function.keywords.values()]
    defaults = getattr(function, "__defaults__", None) or ()
    values: list[object] = [getattr(function, "__self__", None), *defaults]
    for at, cell in enumerate(getattr(function, "__closure__", None) or ()):
        with suppress(ValueError):  # the variable is not assigned yet
            if function.__code__.co_freevars[at] not in without:
                values.append(cell.cell_contents)
    return values
