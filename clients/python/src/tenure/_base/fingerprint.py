"""Payload fingerprints: a hash that is equal for equal payloads, regardless of key order."""

from __future__ import annotations

import dataclasses
import hashlib
import inspect
import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, get_origin
from uuid import UUID

_EXACT_FLOAT_MAX = 2**53
# Types whose `str()` describes the value completely.
_AS_TEXT = (date, datetime, time, timedelta, Decimal, UUID, PurePath)
_COMPARED = (str, int, float, type(None), Mapping, Sequence, Enum, *_AS_TEXT)
_NOT_COMPARED = (bytes, bytearray, memoryview)
# The exact types whose values are their own canonical form.
OWN_FORM = frozenset({str, int, bool, type(None)})
dump_canonical = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False).encode


def fingerprint(payload: object, exclude: Iterable[str] = ()) -> bytes:
    """Return a 32-byte hash that is equal for equivalent payloads, and different otherwise.

    ``payload`` is JSON-like: None, bool, int, float, str, sequences, and mappings with string keys. Dates, times,
    Decimal, UUID and paths are hashed as text. Dataclasses and pydantic models are hashed by their fields.

    The order of keys is ignored, but the order of a sequence matters. ``1`` differs from ``"1"``, and null differs from
    a missing key. ``1.0`` equals ``1``, because JSON in other languages does not distinguish them.

    ``exclude`` names fields to ignore: ``"ts"`` at the top level, or ``"meta.ts"`` inside ``meta`` (even inside lists).

    Raises TypeError for any other type, and ValueError for NaN and infinities.
    """
    if isinstance(exclude, str):
        raise TypeError("exclude takes a list of field names, not one string")
    return hash_text(canonical_text(payload, exclude))


def canonical_text(payload: object, exclude: Iterable[str] = ()) -> str:
    return dump_canonical(canonical_data(payload, exclude))


def canonical_data(payload: object, exclude: Iterable[str] = ()) -> object:
    return _canonical(payload, frozenset(exclude), path="")


def hash_text(text: str) -> bytes:
    return start_hash(text).digest()


def start_hash(text: str) -> hashlib.blake2b:
    return hashlib.blake2b(text.encode(), digest_size=32, person=b"tenure-payload-1")


def incomparable(function: Callable[..., Any]) -> list[str]:
    """Return the required parameters whose annotated type cannot be fingerprinted, each as "ctx (Context)"."""
    # Imported here, because `import tenure` loads this module, and must not load gRPC.
    from tenure._base.serialization import type_hints

    hints = type_hints(function)
    found = []
    for name, parameter in inspect.signature(function).parameters.items():
        annotation = hints.get(name)
        kind = get_origin(annotation) or annotation  # `list` for `list[int]`
        is_variadic = parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        is_required = parameter.default is parameter.empty and not is_variadic
        if is_required and isinstance(kind, type) and not _can_be_compared(kind):
            found.append(f"{name} ({kind.__name__})")
    return found


def _can_be_compared(kind: type) -> bool:
    """Return whether instances of a class can be fingerprinted. Return True for abstract classes and protocols."""
    if issubclass(kind, _NOT_COMPARED):
        return False
    if kind in (object, Any) or inspect.isabstract(kind) or getattr(kind, "_is_protocol", False):
        return True  # The annotation does not reveal the argument's real class.
    return issubclass(kind, _COMPARED) or _has_fields(kind)


def _has_fields(kind: type) -> bool:
    """Return whether a class is a dataclass or a pydantic model."""
    return dataclasses.is_dataclass(kind) or callable(getattr(kind, "model_dump", None))


def _canonical(value: object, exclude: frozenset[str], path: str) -> object:
    """Convert a value to the JSON data that is hashed. ``path`` is its dotted position, for ``exclude`` and errors."""
    if type(value) is dict:
        return _canonical_mapping(value, exclude, path) if value else {}
    if type(value) is list:
        return [_canonical(item, exclude, path) for item in value] if value else []
    if value is None or isinstance(value, (bool, int, str)):
        return value
    if isinstance(value, float):
        is_exact_integer = value.is_integer() and abs(value) <= _EXACT_FLOAT_MAX
        return int(value) if is_exact_integer else value
    if isinstance(value, Mapping):
        return _canonical_mapping(value, exclude, path)
    if isinstance(value, Sequence) and not isinstance(value, _NOT_COMPARED):
        return [_canonical(item, exclude, path) for item in value]
    if isinstance(value, Enum):
        return _canonical(value.value, exclude, path)
    if isinstance(value, _AS_TEXT):
        return str(value)
    if _has_fields(type(value)):
        dataclass_names = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
        names = dataclass_names or list(getattr(type(value), "model_fields", ()))  # pydantic's fields
        return _canonical_mapping({name: getattr(value, name) for name in names}, exclude, path)
    raise TypeError(f"{path or 'payload'}: {type(value).__name__} has no canonical form; pass a JSON-like value")


def _canonical_mapping(value: Mapping[Any, object], exclude: frozenset[str], path: str) -> dict[str, object]:
    result: dict[str, object] = {}
    for key, item in value.items():
        if type(key) is str and type(item) in OWN_FORM and not exclude:
            result[key] = item
            continue
        if not isinstance(key, str):
            # JSON would turn the key 1 into "1", which would give two different payloads the same fingerprint.
            raise TypeError(f"{path or 'payload'}: keys must be strings, not {type(key).__name__}")
        item_path = f"{path}.{key}" if path else key
        if item_path not in exclude:
            result[key] = _canonical(item, exclude, item_path)
    return result


# ---- the fingerprint of an idempotent call ---------------------------------------------------------------------------
#
# It is the payload's hash, a marker, and a short digest each of the function's name, of its definition, and of its
# object. A digest that is missing on either side matches, so a bare payload hash matches any function.

_PAYLOAD_BYTES = 32
_MARKER = b"tenure:1"
_PART_BYTES = 8
_MISSING = bytes(_PART_BYTES)
# A deploy can change a definition. It thus tells two functions apart only if this process has both.
_definitions: set[bytes] = set()


def register_definition(definition: str) -> bytes:
    """Note that this process has an idempotent function, and return the digest of its definition."""
    digest = _digest_part(definition)
    _definitions.add(digest)
    return digest


def fingerprint_call(payload: object, name: str, definition: bytes, instance: object) -> bytes:
    """Return the fingerprint of a call. ``name`` and the data of its ``instance`` may be empty."""
    return fingerprint(payload) + _MARKER + _digest_part(name) + definition + _digest_part(instance)


def find_difference(stored: bytes, wanted: bytes) -> str:
    """Return what two fingerprints disagree on: "payload", "function" or "object", or "" if they match."""
    payload, name, definition, instance = _split(stored)
    own_payload, own_name, own_definition, own_instance = _split(wanted)
    if payload != own_payload:
        return "payload"
    if _differ(name, own_name) or (_differ(definition, own_definition) and definition in _definitions):
        return "function"
    return "object" if _differ(instance, own_instance) else ""


def _digest_part(value: object) -> bytes:
    return fingerprint(value)[:_PART_BYTES] if value else _MISSING


def _split(whole: bytes) -> list[bytes]:
    payload, rest = whole[:_PAYLOAD_BYTES], whole[_PAYLOAD_BYTES:]
    if not rest.startswith(_MARKER):
        return [whole, _MISSING, _MISSING, _MISSING]
    return [payload, *(rest[at * _PART_BYTES : (at + 1) * _PART_BYTES] for at in (1, 2, 3))]


def _differ(one: bytes, other: bytes) -> bool:
    return one != other and _MISSING not in (one, other)
