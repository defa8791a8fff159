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
        return None if isinstance(data, datetime) else data
    if not depth or isinstance(data, type | ModuleType):
        return None
    if isinstance(data, COLLECTIONS):
        items = [found for each in data if (found := plain_values(each, depth - 1)) is not None]
        return (sorted(items, key=repr) if isinstance(data, set | frozenset) else items) or None
    if (fields := data if isinstance(data, Mapping) else fields_of(data)) is None:
        attributes = getattr(data, "__dict__", {}).items()
        is_kept = _NAMES.search if depth < DEPTH_MAX else bool
        fields = {name: each for name, each in attributes if is_kept(name) and not isinstance(each, list | set)}
    public = (each for each in fields.items() if each[0] == "_id" or not str(each[0]).startswith("_"))
    return {str(name): found for name, each in public if (found := plain_values(each, depth - 1)) is not None} or None
