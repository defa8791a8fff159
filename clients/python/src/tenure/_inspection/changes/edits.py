"""Describes how one object has changed, and makes the same change to another.

An *edit* is one `Operation` on an object's parts (objects.py), with a key and a value.
"""

from __future__ import annotations

import itertools
from collections.abc import Collection, Container, Iterable, Iterator
from contextlib import suppress
from typing import Any, Literal, NamedTuple

from tenure._base.credentials import has_secret
from tenure._inspection.changes.objects import (
    Path,
    delete_part,
    is_client,
    is_connection,
    is_same,
    is_secret,
    read_parts,
    write_part,
)
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.databases.lazy_values import own_dict

# These names are the stored format.
Operation = Literal[
    "set",  # replaces a part
    "put",  # adds a key or an attribute
    "delete",
    "move",  # makes a key the last one
    "grow",  # replaces a part with a longer copy. The value is the old length and the addition.
    "count",  # adds to a number
    "append",  # The key is the old length.
    "splice",  # The key is the start, the end and the old length.
    "add",
    "discard",
    "omit",  # stands for a credential, a client or a private change that was left out. See `Edit.field`.
    "lost",  # stands for a change that cannot be stored. The key says why.
]
ON_ONE_PART = ("set", "put", "delete", "move", "grow")
# A shorter text may start with its predecessor by chance.
GROWING_TEXT_MIN = 200
NAME_LENGTH_MAX = 100

Found = tuple[Operation, Any, Any]  # with its key and its value


class Edit(NamedTuple):
    path: Path
    operation: Operation
    key: Any

    @property
    def place(self) -> Path:
        """The path of the part that the edit changes, or of the whole object if it affects several parts."""
        return (*self.path, self.key) if self.operation in ON_ONE_PART else self.path

    @property
    def field(self) -> Path:
        """Like `place`, but to name the edit. The key of an omission is the rest of its path, if that is known."""
        return trim_path((*self.path, *(self.key or ())) if self.operation == "omit" else self.place)


def trim_path(path: Iterable[object]) -> Path:
    """Cut a path before its first key that is long, contains a secret or is no plain data."""

    def is_name(key: object) -> bool:
        return type(key) is int or (type(key) is str and len(key) <= NAME_LENGTH_MAX and not has_secret(key))

    return tuple(itertools.takewhile(is_name, path))


class Footprint:
    """The places that some edits have changed or used."""

    def __init__(self) -> None:
        self._operations: dict[Path, set[str]] = {}
        self._above: set[Path] = set()  # the places that contain one of those

    def add(self, edits: Iterable[Edit], links: Iterable[Path] = ()) -> None:
        """Add the places of edits, and of the existing objects that their values refer to (``links``)."""
        for edit in edits:
            if edit.operation not in ("count", "omit"):
                self._add_use(edit.place, edit.operation)
        for link in links:
            self._add_use(link, "link")

    def _add_use(self, place: Path, operation: str) -> None:
        self._operations.setdefault(place, set()).add(operation)
        self._above.update(place[:end] for end in range(len(place)))

    def meets(self, edit: Edit) -> bool:
        """Return whether ``edit`` conflicts with the edits here, so that their order changes the outcome."""
        place = edit.place
        if edit.operation in ("count", "omit"):
            return False
        # Additions to one collection can come in any order, and do not disturb a reference to that collection.
        harmless = {"link", edit.operation} if edit.operation in ("append", "add") else set()
        contains_used_place = place in self._above
        if contains_used_place or self._has_other_use(place, harmless):
            return True
        # A change to an enclosing object matters too, unless it leaves the existing parts where they are.
        outer_places = (place[:end] for end in range(len(place)))
        return any(self._has_other_use(each, {"append", "link"}) for each in outer_places)

    def _has_other_use(self, place: Path, harmless: set[str]) -> bool:
        return not harmless.issuperset(self._operations.get(place, ()))


# ---- finding edits ---------------------------------------------------------------------------------------------------


def compare(target: object, before: Any, now: Any, changed: Container[int]) -> Iterator[Found]:
    """Compare two results of `read_parts`. ``changed`` has the ids of all objects that have changed meanwhile."""
    is_length = type(now) is int
    if type(before) is not type(now) or is_length:
        yield "lost", f"a change inside this {type(target).__name__} cannot be stored", None
    elif type(now) is set:
        if before - now:
            yield "discard", None, list(before - now)
        if now - before:
            yield "add", None, list(now - before)
    elif type(now) is list:
        yield from _compare_lists(before, now)
    else:
        is_dict = issubclass(type(target), dict)
        yield from _compare_fields(before, now, changed, is_dict=is_dict)
        if is_dict:
            yield from _compare_orders(before, now)


def count(before: Any, now: Any) -> Iterator[Found]:
    """Yield the edits of a counter. Numbers become increments, which can be repeated in any order."""
    if type(now) is list and len(now) > len(before):
        yield "append", len(before), now[len(before) :]
    if type(now) is not dict:
        return
    for key, value in now.items():
        old = before.get(key)
        if is_same(old, value):
            continue
        try:
            yield "count", key, value - (old or 0)
        except TypeError:
            # The value is no number, so it is assigned.
            yield "put", key, value


def _count_same(before: Iterable[object], now: Iterable[object]) -> int:
    """Return the length of the common prefix."""
    return sum(itertools.takewhile(bool, map(is_same, before, now)))


def _compare_lists(before: list[Any], now: list[Any]) -> Iterator[Found]:
    """Yield one edit: a splice between the common prefix and suffix, or an append if the list has only grown."""
    prefix_length = _count_same(before, now)
    old_rest = before[prefix_length:]
    new_rest = now[prefix_length:]
    if old_rest:
        suffix_length = _count_same(reversed(old_rest), reversed(new_rest))
        old_end = len(before) - suffix_length
        new_end = len(now) - suffix_length
        yield "splice", (prefix_length, old_end, len(before)), now[prefix_length:new_end]
    elif not all(map(is_client, new_rest)):
        yield "append", prefix_length, new_rest
    elif new_rest:
        yield "omit", None, None


def _compare_fields(
    before: dict[Any, Any], now: dict[Any, Any], changed: Container[int], *, is_dict: bool
) -> Iterator[Found]:
    """Yield the edits of a dict's items or an object's attributes. Clients and credentials are never stored."""
    for key, old in before.items():
        if key not in now and not is_client(old):
            # An exposed collection also leaves the parts if it is replaced with another kind of value.
            yield ("delete", key, None) if is_dict or key[:1] != "_" else ("omit", trim_path([key]), None)
    for key, value in now.items():
        old = before.get(key)
        if key in before and is_same(old, value):
            continue
        if value is None and is_connection(old):
            continue
        # It may be data with an unlucky name or a method ``close``, so a replay reports the gap.
        if is_client(value) or is_secret(key, value):
            if not _is_loaded_file(old, value):
                yield "omit", trim_path([key]), None
            continue
        # An old value that has itself changed is no reliable base for an addition.
        addition = None if id(old) in changed else _find_addition(old, value)
        if addition:
            yield "grow", key, [len(before[key]), addition]
        elif key in before:
            yield "set", key, value
        else:
            yield "put", key, value


def _is_loaded_file(old: object, new: object) -> bool:
    """Return whether Django has wrapped the name in a file column, as it does when that is first read."""
    return derives(type(new), "django.db.models.fields.files", "FieldFile") and is_same(old, own_dict(new).get("name"))


def _find_addition(old: Any, new: Any) -> Any:
    """Return what ``new`` adds to ``old``, or None if it does not start with ``old``.

    After ``items = [*items, item]``, that is ``[item]``. Storing the whole list each time would take quadratic space.
    """
    cls = type(old)
    if cls is not type(new):
        return None
    if cls is str:
        return _find_added_text(old, new)
    if cls in (list, tuple) and _starts_with(new, old):
        return new[len(old) :]
    if cls is dict and _starts_with(new, old):
        return _find_updates(old, new)
    return None


def _find_added_text(old: str, new: str) -> str | None:
    if len(old) >= GROWING_TEXT_MIN and new.startswith(old):
        return new[len(old) :]
    return None


def _starts_with(items: Collection[object], prefix: Collection[object]) -> bool:
    """Return whether ``items`` starts with a non-empty ``prefix``. Dicts are compared by their keys."""
    if not prefix:
        return False
    return _count_same(list(prefix), list(items)) >= len(prefix)


def _find_updates(old: dict[Any, Any], new: dict[Any, Any]) -> dict[Any, Any]:
    """Return the items of ``new`` that were added or replaced."""
    return {key: each for key, each in list(new.items()) if key not in old or not is_same(old[key], each)}


def _compare_orders(before: dict[Any, Any], now: dict[Any, Any]) -> Iterator[Found]:
    """Yield the moves that give a dict its new order of keys."""
    # Without any move, the old keys would keep their order, and the new keys would follow them.
    unmoved = iter(before | now)
    # Skip the leading keys that are in that order (``in`` consumes the iterator). Each other key moves to the end.
    for key in itertools.dropwhile(lambda each: each in unmoved, now):
        yield "move", key, None


# ---- repeating edits -------------------------------------------------------------------------------------------------


def apply(target: Any, edit: Edit, value: Any) -> None:
    """Repeat an edit. Raise if ``target`` lacks the key or the length that the original object had."""
    key = edit.key
    parts = target if isinstance(target, dict) else read_parts(target)
    match edit.operation:
        case "set" | "put":
            if not isinstance(parts, dict) or (edit.operation == "set" and key not in parts):
                raise LookupError(f"{key!r} is missing")
            _assign(target, key, value)
        case "delete":
            delete_part(target, key)
        case "move" if key in parts:
            moved = parts[key]
            delete_part(target, key)
            write_part(target, key, moved)
        case "grow" if not is_present(target, edit, value):
            length, addition = value
            _check_length(parts[key], length)
            grown = parts[key] | addition if type(addition) is dict else parts[key] + addition
            _assign(target, key, grown)
        case "count":
            write_part(target, key, (parts.get(key) or 0) + value)
        case "append":
            target.extend(value)
        case "splice" if not is_present(target, edit, value):
            start, end, length = key
            _check_length(parts, length)
            # A deque has no slice assignment, so the whole content is replaced.
            target.clear()
            target.extend([*parts[:start], *value, *parts[end:]])
        case "add":
            target.update(value)
        case "discard":
            target.difference_update(value)


def _assign(target: Any, key: Any, value: object) -> None:
    write_part(target, key, value)
    with suppress(AttributeError):  # pydantic's ``exclude_unset`` goes by this set.
        if not str(key).startswith("_"):
            object.__getattribute__(target, "__pydantic_fields_set__").add(key)


def _check_length(items: Any, length: int) -> None:
    if len(items) != length:
        raise ValueError(f"its length is {len(items)}, and was {length}")


def is_present(target: object, edit: Edit, value: Any) -> bool:
    """Return whether an object already looks as the edit would leave it."""
    key = edit.key
    parts = read_parts(target)
    with suppress(Exception):  # The user's objects may raise anything when they are compared.
        match edit.operation:
            case "set" | "put":
                return bool(parts[key] == value)
            case "delete":
                return key not in parts
            case "grow":
                length, addition = value
                if type(addition) is dict:
                    return bool(addition.items() <= parts[key].items())
                return bool(parts[key][length:] == addition)
            case "append":
                return bool(parts[key : key + len(value)] == value)
            case "splice":
                start, end, length = key
                has_new_length = len(parts) == length - (end - start) + len(value)
                return bool(has_new_length and parts[start : start + len(value)] == value)
            case "add":
                return bool(parts.issuperset(value))
            case "discard":
                return bool(parts.isdisjoint(value))
    # The object cannot show whether a move or an increment was made, so those count as present.
    return edit.operation in ("move", "count")
