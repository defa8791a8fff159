"""Replaces parts of a value without changing the original."""

from __future__ import annotations

import copy
from collections.abc import Callable
from typing import Any

from tenure._durable.codec.loaded_classes import derives
from tenure._durable.identity.arguments import fields_of

__all__ = ["DESCEND", "replace_parts"]

DESCEND = object()
DEPTH_MAX = 30


def replace_parts(root: Any, convert: Callable[[Any], Any]) -> Any:
    """Return ``root``, or a copy if a part has changed. ``convert`` returns a part's replacement, or DESCEND."""
    # Each original is kept with its replacement, so that its address is not used again.
    seen: dict[int, tuple[Any, Any]] = {}

    def visit(value: Any, depth: int) -> Any:
        if id(value) in seen:
            _, replacement = seen[id(value)]
            return replacement
        replacement = convert(value)
        if replacement is not DESCEND:
            return replacement
        parts = _list_parts(value) if depth < DEPTH_MAX else None
        if not parts:
            return value
        seen[id(value)] = (value, value)  # A cycle ends at the original.
        changes = {}
        for name, part in parts:
            new_part = visit(part, depth + 1)
            if new_part is not part:
                changes[name] = new_part
        if not changes:
            return value
        replacement = _copy_with(value, changes)
        seen[id(value)] = (value, replacement)
        return replacement

    return visit(root, 0)


def _list_parts(value: Any) -> list[tuple[Any, Any]]:
    """Return the parts by their names, in an order that is the same in every process."""
    if isinstance(value, str | int | float | None):
        return []
    if isinstance(value, list | tuple):
        return list(enumerate(value))
    if isinstance(value, dict):
        return sorted(value.items(), key=lambda item: str(item[0]))
    if derives(type(value), "langgraph.types", "Send"):
        return [("arg", value.arg)]
    try:
        return list((fields_of(value) or {}).items())
    except AttributeError:  # A dataclass may set a field later.
        return []


def _copy_with(value: Any, changes: dict[Any, Any]) -> Any:
    if isinstance(value, tuple):
        # This also works for a named tuple, whose constructor takes its items one by one.
        return tuple.__new__(type(value), (changes.get(at, each) for at, each in enumerate(value)))
    result = copy.copy(value)
    for name, each in changes.items():
        if isinstance(result, list | dict):
            result[name] = each
        elif name in (getattr(result, "__pydantic_extra__", None) or ()):
            result.__pydantic_extra__[name] = each
        else:
            # This also works for a frozen dataclass or model.
            object.__setattr__(result, name, each)
    return result
