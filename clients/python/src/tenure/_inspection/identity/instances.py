"""The public plain data of an object, as stored keys and the digests of older releases have it. It must not change."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Iterator, Mapping
from contextlib import suppress
from decimal import Decimal
from enum import Enum
from itertools import chain, combinations, islice
from types import ModuleType
from typing import Any
from uuid import UUID

from tenure._base.credentials import MASK, is_credential, mask_text, name_of_pair
from tenure._inspection.codec.object_state import layout_of
from tenure._inspection.identity.arguments import digest, fields_of
from tenure._jobs.proxies import is_proxy

CHOICES_MAX = 2_000


def public_attributes(instance: Any) -> dict[str, object]:
    """Return an object's public attributes, without its caches."""
    if instance is None or isinstance(instance, type | ModuleType):
        return {}
    cls: type = type(instance)
    layout = layout_of(cls)
    attributes = layout.read(instance) | (fields_of(instance) or {})
    if isinstance(instance, tuple) and hasattr(instance, "_asdict"):
        attributes |= instance._asdict()
    elif layout.base.cls is not object:
        # The class derives from a standard type, such as str or dict, whose content no attribute shows.
        attributes["$value"] = layout.base.build(layout.base.cls, *layout.base.split(instance))
    declared = dataclasses.fields(cls) if dataclasses.is_dataclass(cls) else ()
    not_compared = {each.name for each in declared if not each.compare}
    ignored = not_compared | layout.cached
    return {name: each for name, each in attributes.items() if not name.startswith("_") and name not in ignored}


def naming_attributes(instance: object) -> dict[str, object]:
    """Return the texts, numbers and IDs among an object's public attributes.

    Other attributes, such as times and collections, are left out because they change between attempts.
    """
    attributes = [(name, each) for name, each in public_attributes(instance).items() if not is_proxy(each)]
    return plain_data({name: each for name, each in attributes if isinstance(each, str | int | Decimal | UUID | Enum)})


def plain_data(fields: Mapping[Any, object], enclosing: tuple[int, ...] = ()) -> dict[Any, object]:
    """Return the fields that are plain data, in full but with credentials masked."""
    found: dict[Any, object] = {}
    for name, value in list(fields.items()):
        with suppress(TypeError, ValueError, RecursionError):
            digest(name)  # raises for a key that is no plain data
            # A number is taken for a setting or a count, whatever its name.
            is_secret = isinstance(name, str) and is_credential(name) and not isinstance(value, int | float)
            found[name] = MASK if is_secret else _plain_value(value, enclosing)
    return found


def _plain_value(value: object, enclosing: tuple[int, ...]) -> object:
    """Return a masked copy, or raise if it is no plain data. ``enclosing`` has the ids of the values around it."""
    if id(value) in enclosing:
        raise ValueError("the value contains itself")
    enclosing = (*enclosing, id(value))
    if isinstance(value, str):
        return mask_text(value)
    if isinstance(value, Mapping):
        return plain_data(value, enclosing)
    if fields_of(value) is not None or (isinstance(value, tuple) and hasattr(value, "_asdict")):
        return plain_data(public_attributes(value), enclosing)
    name = name_of_pair(value)
    if is_credential(name):
        return [name, MASK]
    if isinstance(value, list | tuple):
        # Going through `plain_data` drops only the items that are no plain data, and not the whole list.
        return list(plain_data(dict(enumerate(value)), enclosing).values())
    digest(value)  # raises for a value that is no plain data
    return value


def list_without_tallies(fields: Mapping[str, object], further: Collection[str] = ()) -> Iterator[dict[str, object]]:
    """Yield what release 0.10.0 may have digested of some fields. It left out those that a class only counts up.

    The ``further`` fields may be missing too, together with their own fields.
    """
    tallies = [name for name, each in fields.items() if isinstance(each, int | float | Decimal | list)]
    groups = [{name for name in fields if name.partition(".")[0] == each} for each in further]
    groups += ({name} for name in tallies)
    choices = chain.from_iterable(combinations(groups, count) for count in range(len(groups) + 1))
    for left_out in islice(choices, CHOICES_MAX):
        yield {name: each for name, each in fields.items() if not any(name in group for group in left_out)}
