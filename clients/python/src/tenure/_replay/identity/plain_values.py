"""Reduces an application's data to the values that say which work it is about."""

from __future__ import annotations

import re
from collections.abc import Mapping
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import ModuleType
from uuid import UUID

from tenure._replay.identity.arguments import fields_of

__all__ = ["COLLECTIONS", "DEPTH_MAX", "plain_values"]

DEPTH_MAX = 4
COLLECTIONS = (list, tuple, set, frozenset)
# The attributes that count in a nested object, which may as well be a customer as a connection.
_NAMES = re.compile(r"(^|_)(id|uuid|name|email)$")


def plain_values(data: object, depth: int = DEPTH_MAX) -> object:
    """Return the names, numbers and IDs in ``data``. Omit clocks, and the changing state of clients and fakes."""
    if isinstance(data, str | int | UUID | Decimal | Enum | date):
        # A datetime is a date too, but usually comes from a clock.
        return None if isinstance(data, datetime) else data
    if not depth or isinstance(data, type | ModuleType):
        return None
    if isinstance(data, COLLECTIONS):
        reduced = (plain_values(each, depth - 1) for each in data)
        items = [each for each in reduced if each is not None]
        if isinstance(data, set | frozenset):
            items.sort(key=repr)
        return items or None
    fields = data if isinstance(data, Mapping) else fields_of(data)
    if fields is None:
        fields = _choose_attributes(data, is_nested=depth < DEPTH_MAX)
    found = {}
    for name, field in fields.items():
        is_public = name == "_id" or not str(name).startswith("_")
        value = plain_values(field, depth - 1) if is_public else None
        if value is not None:
            found[str(name)] = value
    return found or None


def _choose_attributes(data: object, *, is_nested: bool) -> dict[str, object]:
    """Return the attributes that count in an object that declares no fields."""
    chosen = {}
    for name, value in getattr(data, "__dict__", {}).items():
        # A nested object may be a connection, so only its IDs and names count.
        if is_nested and not _NAMES.search(name):
            continue
        # Clients and fakes collect their changing state in lists and sets.
        if name and not isinstance(value, list | set):
            chosen[name] = value
    return chosen
