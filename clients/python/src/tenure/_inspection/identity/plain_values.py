"""Reduces an application's data to the values that say which work it is about."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from contextlib import suppress
from datetime import date, datetime
from decimal import Decimal
from enum import Enum
from types import ModuleType
from uuid import UUID

from tenure._inspection.databases.lazy_values import NotLoadable, name_row, row_state
from tenure._inspection.identity.arguments import fields_of, name_mapped_row
from tenure._jobs.proxies import is_proxy

DEPTH_MAX = 4
COLLECTIONS = (list, tuple, set, frozenset)
# The attributes that count in a nested object, which may as well be a customer as a connection.
_NAMES = re.compile(r"(^|_)(id|uuid|name|email)$")


def plain_values(data: object, depth: int = DEPTH_MAX, defer: Callable[[object, int], object] | None = None) -> object:
    """Return the names, numbers and IDs in ``data``. Omit clocks, and the changing state of clients and fakes.

    This loads lazy objects and the fields of mapped dataclasses, unless ``defer`` is given to replace those.
    """
    if defer is not None and (is_proxy(data) or (name_mapped_row(data) and row_state(data).unloaded)):
        return defer(data, depth)
    if is_proxy(data) and not _load(data):
        return None
    if isinstance(data, str | int | UUID | Decimal | Enum | date):
        # A datetime is a date too, but usually comes from a clock.
        return None if isinstance(data, datetime) else data
    if not depth or isinstance(data, type | ModuleType):
        return None
    if isinstance(data, COLLECTIONS):
        if isinstance(data, set | frozenset):
            defer = None  # The values decide the order.
        reduced = (plain_values(each, depth - 1, defer) for each in data)
        items = [each for each in reduced if each is not None]
        if isinstance(data, set | frozenset):
            items.sort(key=repr)
        return items or None
    try:
        fields = data if isinstance(data, Mapping) else fields_of(data)
    except NotLoadable:
        return name_row(data)
    if fields is None:
        fields = _choose_attributes(data, is_nested=depth < DEPTH_MAX, may_load=defer is None)
    found = {}
    for name, field in fields.items():
        is_public = name == "_id" or not str(name).startswith("_")
        value = plain_values(field, depth - 1, defer) if is_public else None
        if value is not None:
            found[str(name)] = value
    return found or None


def _load(proxy: object) -> bool:
    """Load a lazy object. Return False if that fails, as Django's queries do in an event loop."""
    with suppress(Exception):
        return proxy.__class__ is not None
    return False


def _choose_attributes(data: object, *, is_nested: bool, may_load: bool) -> dict[str, object]:
    """Return the attributes that count in an object that declares no fields."""
    chosen = {}
    for name, value in getattr(data, "__dict__", {}).items():
        # A nested object may be a connection, so only its IDs and names count.
        if is_nested and not _NAMES.search(name):
            continue
        # Clients and fakes collect their changing state in lists and sets.
        is_unread = is_proxy(value) and not (may_load and name[:1] != "_" and _load(value))
        if name and (is_unread or not isinstance(value, list | set)):
            chosen[name] = value
    return chosen
