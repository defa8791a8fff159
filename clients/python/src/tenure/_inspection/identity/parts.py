"""Replaces parts of a value without changing the original."""

from __future__ import annotations

import copy
from collections.abc import Callable, Collection
from itertools import chain
from types import NoneType
from typing import Any

from tenure._inspection.class_marks import Kind, find_mark
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.databases.lazy_values import may_load
from tenure._inspection.identity.arguments import fields_of, is_plain

DESCEND = object()
DEPTH_MAX = 30
_SCALARS = frozenset({str, int, float, bool, NoneType})


def has_part(root: Any, is_wanted: Callable[[Any], bool], key: str) -> bool:
    """Return whether `replace_parts` can reach a wanted part, without looking inside rows and lazy objects.

    This is much faster than a replacement. Of plain data, only a dict with a collection under ``key`` can be wanted.
    """
    seen: dict[int, Any] = {}
    level = [root]
    for _ in range(DEPTH_MAX + 1):
        if _are_flat_dicts(level):
            break
        inner: list[Any] = []
        for value in level:
            kind = type(value)
            if (address := id(value)) in seen:
                continue
            seen[address] = value
            if kind is dict and key not in value:
                inner += value.values()
            elif kind is list or kind is tuple:
                inner += value
            elif is_wanted(value):
                return True
            elif not may_load(value):
                inner += [part for _, part in _list_parts(value)]
        level = [each for each in inner if type(each) not in _SCALARS]
    return False


def _are_flat_dicts(values: list[Any]) -> bool:
    """Return whether all values are dicts of scalars, as most messages are. No Python code runs for each of them."""
    fields = chain.from_iterable(map(dict.values, values))
    return {dict}.issuperset(map(type, values)) and _SCALARS.issuperset(map(type, fields))


def is_plain_list(values: list[Any]) -> bool:
    return _are_flat_dicts(values) or is_plain(values)


def replace_parts(root: Any, convert: Callable[[Any], Any], *, skips_scalars: bool = False) -> Any:
    """Return ``root``, or a copy if a part has changed. ``convert`` returns a part's replacement, or DESCEND.

    With ``skips_scalars``, it gets no scalars, and no dicts that have only those.
    """
    # Each original is kept with its replacement, so that its address is not used again.
    seen: dict[int, tuple[Any, Any]] = {}

    def visit(value: Any, depth: int) -> Any:
        kind = type(value)
        if skips_scalars and (kind in _SCALARS or (kind is dict and _SCALARS.issuperset(map(type, value.values())))):
            return value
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


def omit_exempt(value: Any, name: str, varies: Collection[str]) -> Any:
    """Return data with the digest of a value, but without the fields that ``varies`` names or that are resources."""
    if type(value) in (list, tuple):
        has_none = not varies and _are_flat_dicts(value)
        return value if has_none else [omit_exempt(each, name, varies) for each in value]
    if find_mark(type(value)) is Kind.RESOURCE:
        return None
    is_opaque = may_load(value) or type(value).__module__.startswith("tenure.")
    fields = value if type(value) is dict else None if is_opaque else fields_of(value)
    if fields is None:
        return value
    kept = {key: each for key, each in fields.items() if f"{name}.{key}" not in varies}
    return {key: omit_exempt(each, f"{name}.{key}", varies) for key, each in kept.items()}
