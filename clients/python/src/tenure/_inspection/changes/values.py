"""Encodes the values that a call has put into its state. An object that is in two places stays one object."""

from __future__ import annotations

import copy
import re
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

from tenure._base.credentials import has_secret
from tenure._inspection.changes.objects import (
    SCALARS,
    Path,
    has_same_parts,
    is_client,
    is_secret,
    list_parts,
    read_parts,
    write_part,
)
from tenure._inspection.codec import codec
from tenure._inspection.codec.object_state import layout_of, obstacle

# The only keys of the dicts that stand for an object that the state already had, and for an earlier part of the values.
LINK = "$tenure-link"
SAME = "$tenure-same"
HAS_SECRET = "it contains a password or a key, and stored data is not encrypted"
_ESCAPE = re.compile(r"\\(u00[01].|[bfnrt\\])")


class ValueEncoder:
    """``read`` returns an object's parts as they were seen last, because another thread may be changing them."""

    def __init__(self, read: Callable[[Any], Any], was_in_state: Callable[[Any], bool]) -> None:
        self._read = read
        self._was_in_state = was_in_state
        self._seen: dict[int, Path] = {}
        self.links: list[object] = []
        self.omitted: list[Path] = []  # Each starts with the index of its value.

    def encode(self, values: list[Any]) -> str:
        converted = self._convert(values, ())
        # Saving a model whose password or file was left out would erase that column.
        text = codec.encode(converted, database_objects=not self.omitted).decode(errors="surrogatepass")
        # The encoded form also shows keys, the members of sets, and the private attributes of new objects.
        if has_secret(_ESCAPE.sub(" ", text)):
            raise ValueError(HAS_SECRET)
        return text

    def _convert(self, value: Any, path: Path) -> Any:
        """Return a value without its credentials and clients, and with references in place of known objects."""
        if path and (is_secret(path[-1], value) or is_client(value)):
            self.omitted.append(path)
            return None
        if type(value) is bytes and value.isascii() and has_secret(value.decode()):
            raise ValueError(HAS_SECRET)
        if type(value) in SCALARS:
            return value
        parts = self._read(value)
        if parts is None:
            return value
        # A tuple cannot change, so its identity need not be kept.
        if not issubclass(type(value), tuple):
            if self._was_in_state(value):
                self.links.append(value)
                return {LINK: len(self.links) - 1}
            first_path = self._seen.setdefault(id(value), path)
            is_seen_before = first_path is not path
            if is_seen_before:
                return {SAME: first_path}
        if type(parts) is list:
            return _with_parts(value, [self._convert(each, (*path, at)) for at, each in enumerate(parts)])
        if type(parts) is dict:
            return _with_parts(value, {key: self._convert(each, (*path, key)) for key, each in parts.items()})
        return value


def _with_parts(value: Any, parts: Any) -> Any:
    """Return an object like ``value`` that has these parts."""
    cls: type = type(value)
    is_plain_collection = cls is type(parts)
    if is_plain_collection:
        return parts
    if has_same_parts(read_parts(value), parts):
        return value
    if isinstance(value, tuple):
        return tuple.__new__(cls, parts)

    # The user's object must not change, so the parts are written to a copy.
    layout = layout_of(cls)
    if layout.base.cls is not object or isinstance(value, SimpleNamespace):
        twin = copy.copy(value)
    elif obstacle(cls):
        return value  # The codec says why it cannot be stored.
    else:
        twin = object.__new__(cls)
        attributes = layout.read(value).items()
        # Dicts are copied too, because `write_part` writes pydantic's extra fields into one.
        layout.write(twin, {name: dict(each) if type(each) is dict else each for name, each in attributes})
    for key, each in list_parts(parts):
        write_part(twin, key, each)
    return twin


def decode_values(data: str, links: list[object]) -> list[Any]:
    values: list[Any] = _resolve(codec.decode(data.encode(errors="surrogatepass")), (), links, {})
    return values


def _resolve(value: Any, path: Path, links: list[object], seen: dict[Path, object]) -> Any:
    """Replace the LINK and SAME references in a decoded value with the objects that they stand for."""
    if type(value) in SCALARS:
        return value
    if type(value) is dict and value.keys() == {LINK}:
        return links[value[LINK]]
    if type(value) is dict and value.keys() == {SAME}:
        return seen[value[SAME]]
    seen[path] = value
    parts = read_parts(value)
    resolved = {key: _resolve(each, (*path, key), links, seen) for key, each in list_parts(parts)}
    # A tuple has to be built again. Any other object is changed in place, because ``seen`` already refers to it.
    if isinstance(value, tuple) and resolved:
        return _with_parts(value, list(resolved.values()))
    for key, each in resolved.items():
        if each is not parts[key]:
            write_part(value, key, each)
    return value
