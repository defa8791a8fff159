"""Payload fingerprints: a hash that is equal for equal payloads, regardless of key order."""

from __future__ import annotations

import dataclasses
import hashlib
import json
from collections.abc import Iterable, Mapping, Sequence
from datetime import date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from pathlib import PurePath
from typing import Any, NamedTuple
from uuid import UUID

PAYLOAD_BYTES = 32
MARKER = b"tenure:1"
BYTES_MAX = 256
OLDER_BYTES_MAX = 64  # below feature level 11
_EXACT_FLOAT_MAX = 2**53
# Types whose `str()` describes the value completely.
_AS_TEXT = (date, datetime, time, timedelta, Decimal, UUID, PurePath)
_NOT_COMPARED = (bytes, bytearray, memoryview)
# The exact types whose values are their own canonical form.
OWN_FORM = frozenset({str, int, bool, type(None)})
dump_canonical = json.JSONEncoder(sort_keys=True, separators=(",", ":"), allow_nan=False).encode


class _Rules(NamedTuple):
    exclude: frozenset[str]
    has_extras: bool = True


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


def hash_declared_fields(payload: object, exclude: Iterable[str] = ()) -> bytes:
    """Like `fingerprint`, but without the extra fields of pydantic models, as in release 0.10.0."""
    return hash_text(dump_canonical(_canonical(payload, _Rules(frozenset(exclude), has_extras=False), path="")))


def canonical_text(payload: object, exclude: Iterable[str] = ()) -> str:
    return dump_canonical(canonical_data(payload, exclude))


def canonical_data(payload: object, exclude: Iterable[str] = ()) -> object:
    return _canonical(payload, _Rules(frozenset(exclude)), path="")


def hash_text(text: str) -> bytes:
    return start_hash(text).digest()


def start_hash(text: str) -> hashlib.blake2b:
    return hashlib.blake2b(text.encode(), digest_size=32, person=b"tenure-payload-1")


def _has_fields(kind: type) -> bool:
    """Return whether a class is a dataclass or a pydantic model."""
    return dataclasses.is_dataclass(kind) or callable(getattr(kind, "model_dump", None))


def _canonical(value: object, rules: _Rules, path: str) -> object:
    """Convert a value to the JSON data that is hashed. ``path`` is its dotted position, for ``exclude`` and errors."""
    if type(value) is dict:
        return _canonical_mapping(value, rules, path) if value else {}
    if type(value) is list:
        return [_canonical(item, rules, path) for item in value] if value else []
    if value is None or isinstance(value, (bool, int, str)):
        return value
    if isinstance(value, float):
        is_exact_integer = value.is_integer() and abs(value) <= _EXACT_FLOAT_MAX
        return int(value) if is_exact_integer else value
    if isinstance(value, Mapping):
        return _canonical_mapping(value, rules, path)
    if isinstance(value, Sequence) and not isinstance(value, _NOT_COMPARED):
        return [_canonical(item, rules, path) for item in value]
    if isinstance(value, Enum):
        return _canonical(value.value, rules, path)
    if isinstance(value, _AS_TEXT):
        return str(value)
    if _has_fields(type(value)):
        dataclass_names = [field.name for field in dataclasses.fields(value)] if dataclasses.is_dataclass(value) else []
        names = dataclass_names or list(getattr(type(value), "model_fields", ()))  # pydantic's fields
        extras = getattr(value, "__pydantic_extra__", None) if rules.has_extras else None
        return _canonical_mapping({name: getattr(value, name) for name in names} | (extras or {}), rules, path)
    raise TypeError(f"{path or 'payload'}: {type(value).__name__} has no canonical form; pass a JSON-like value")


def _canonical_mapping(value: Mapping[Any, object], rules: _Rules, path: str) -> dict[str, object]:
    result: dict[str, object] = {}
    for key, item in value.items():
        if type(key) is str and type(item) in OWN_FORM and not rules.exclude:
            result[key] = item
            continue
        if not isinstance(key, str):
            # JSON would turn the key 1 into "1", which would give two different payloads the same fingerprint.
            raise TypeError(f"{path or 'payload'}: keys must be strings, not {type(key).__name__}")
        item_path = f"{path}.{key}" if path else key
        if item_path not in rules.exclude:
            result[key] = _canonical(item, rules, item_path)
    return result


class Fingerprint(bytes):
    """The fingerprint of a key's work. The cluster compares all bytes, but other bytes can stand for the same work."""

    older = b""

    @classmethod
    def of_payload(cls, payload: object, exclude: Iterable[str]) -> Fingerprint:
        exclude = exclude if isinstance(exclude, str) else list(exclude)
        self = cls(fingerprint(payload, exclude))
        self.older = hash_declared_fields(payload, exclude)
        return self

    def explain_difference(self, key: str, stored: bytes) -> str:
        """Return why a key with the ``stored`` fingerprint belongs to other work, or "" if it does not."""
        if stored[PAYLOAD_BYTES:].startswith(MARKER):  # An idempotent function has added its own parts.
            stored = stored[:PAYLOAD_BYTES]
        if stored and stored in (self, self.older):
            return ""
        return (
            f"the key {key!r} was used before, with another payload. Give each piece of work its own key. If it is the "
            "same work, name the fields that may differ in exclude="
        )
