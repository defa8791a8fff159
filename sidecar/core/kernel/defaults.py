"""The defaults of a struct's fields at each feature level (levels.py)."""

from __future__ import annotations

from collections.abc import Container
from functools import cache
from typing import get_type_hints

import msgspec

from sidecar.core.kernel.levels import (
    Becomes,
    T,
    layout_of,
)


def as_of_level(level: int, value: T, explicit: Container[str] = ()) -> T:
    """Return a copy of a struct as it would be at an older feature level.

    Fields that were added after ``level`` are reset to their defaults. If a field's default changed after ``level`` and
    the field holds the new default, the field gets the old default, unless ``explicit`` names the field.
    """
    kind = type(value)
    layout = layout_of(kind)
    names = kind.__struct_fields__
    added = layout.fields if layout else ()
    changed = {names[position]: default for position, since, default in added if since > level}

    for name, changes in _changed_defaults(kind).items():
        if name not in changed and name not in explicit and getattr(value, name) == changes[-1].default:
            # The struct itself keeps the first default. Its defaults belong to its last fields.
            first = kind.__struct_defaults__[names.index(name) - len(names)]
            changed[name] = [first, *(each.default for each in changes if each.level <= level)][-1]
    return msgspec.structs.replace(value, **changed) if changed else value


def latest_defaults(kind: type[T]) -> T:
    """Return a struct with the defaults of the highest feature level."""
    return kind(**{name: changes[-1].default for name, changes in _changed_defaults(kind).items()})


@cache
def _changed_defaults(kind: type) -> dict[str, list[Becomes]]:
    changed: dict[str, list[Becomes]] = {}
    for name, hint in get_type_hints(kind, include_extras=True).items():
        for extra in getattr(hint, "__metadata__", ()):
            if isinstance(extra, Becomes):
                changed.setdefault(name, []).append(extra)
    return changed
