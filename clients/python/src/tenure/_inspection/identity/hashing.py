"""Hashes the arguments of a call. Of a conversation that grows from call to call, only the new messages are hashed.

The *conversation* of a value is its longest list. The *head* and the *tail* are the canonical text before and after
the items of that list.

Rules
  * The digests are those of `digest`, whatever is remembered.
  * A handler may edit any message, so each call compares all of them with a copy. That is cheap, because the copy
    shares their texts.
"""

from __future__ import annotations

import functools
import hashlib
import json
import math
import uuid
from collections.abc import Iterable
from dataclasses import dataclass, field
from itertools import chain
from typing import Any, NamedTuple

from tenure._base.fingerprint import dump_canonical, start_hash
from tenure._inspection.identity.arguments import canonicalize, serialize

# A remembered conversation keeps its texts alive, so a run has only a few, and no huge one.
REMEMBERED_MAX = 8
CHARACTERS_MAX = 4_000_000
# A shorter text is quick to hash again, and must not displace a conversation.
CHARACTERS_MIN = 2_000
# `copy_flat_dicts` is slower than a loop for fewer items.
FLAT_ITEMS_MIN = 4
# Stands for the messages while the head and the tail are serialized. No value contains it.
_GAP = uuid.uuid4().hex
_ONLY_TEXT = frozenset({str})
_SAME_AS_TEXT = frozenset({str, int, type(None)})  # Two of these values are equal only if their texts are.


class Hash(NamedTuple):
    """An unfinished hash of a value's text. It is never changed."""

    state: hashlib.blake2b | hashlib._Hash
    characters: int

    def with_text(self, text: str) -> Hash:
        state = self.state.copy()
        state.update(text.encode())
        return Hash(state, self.characters + len(text))

    def digest(self) -> str:
        """Return ``digest(value)`` after `EMPTY_HASH`. After another start, it only tells values apart."""
        return self.state.hexdigest()

    def digest_step(self, parent: str, number: int) -> str:
        """Return ``digest([name, [source, value], parent, number])`` after `start_step_hash`."""
        return self.with_text(f"],{dump_canonical(parent)},{number}]").digest()


EMPTY_HASH = Hash(start_hash(""), characters=0)


@functools.lru_cache(maxsize=1_024)
def start_step_hash(name: str, source: str) -> Hash:
    """Return the hash of a step's key up to its value. `Conversations` recognizes a function by this cached object."""
    return Hash(start_hash(f"[{serialize(name)},[{serialize(source)},"), characters=0)


class _Hashed(NamedTuple):
    """A conversation, with the hashes before its head and after its last message."""

    start: Hash
    head: str
    messages: list[object]
    end: Hash


class Conversations:
    """The conversations that one run has hashed last. A race between threads can only make it forget one."""

    def __init__(self) -> None:
        self._recent: list[_Hashed] = []  # newest first

    def clear(self) -> None:
        self._recent = []

    def hash(self, start: Hash, value: object) -> Hash:
        """Return ``start.with_text(serialize(value))``."""
        try:
            return self._hash_in_parts(start, value)
        except (TypeError, ValueError, RecursionError):
            # This way allows deeper nesting, and its errors name the part that is at fault.
            return start.with_text(serialize(value))

    def _hash_in_parts(self, start: Hash, value: object) -> Hash:
        copier = _Copier()
        copy = copier.copy(value)
        messages = copier.longest_list.copy()
        if not messages:
            return start.with_text(_dump_copy(copy))
        copier.longest_list[:] = [_GAP]
        head, tail = _dump_copy(copy).split(f'"{_GAP}"')

        earlier = self._find_beginning(start, head, messages)
        if earlier is None:
            end = start.with_text(head + _dump_items(messages))
        elif new_messages := messages[len(earlier.messages) :]:
            end = earlier.end.with_text("," + _dump_items(new_messages))
        else:
            end = earlier.end

        if CHARACTERS_MIN <= end.characters <= CHARACTERS_MAX:
            others = [each for each in self._recent if each is not earlier]
            self._recent = [_Hashed(start, head, messages, end), *others][:REMEMBERED_MAX]
        return end.with_text(tail)

    def _find_beginning(self, start: Hash, head: str, messages: list[object]) -> _Hashed | None:
        """Return a remembered conversation with which this one begins."""
        for each in self._recent:
            if each.start is start and each.head == head and each.messages == messages[: len(each.messages)]:
                return each
        return None


@dataclass(frozen=True, slots=True)
class _ByText:
    """A part that is compared by its text. To Python, True equals 1, but they have different digests."""

    text: str
    data: object = field(compare=False)


_BOOLEANS = {True: _ByText("true", data=True), False: _ByText("false", data=False)}
_dump_copy = json.JSONEncoder(sort_keys=True, separators=(",", ":"), default=lambda part: part.data).encode


def _dump_items(items: list[object]) -> str:
    """Serialize the items of a copied list, without its brackets."""
    return _dump_copy(items)[1:-1]


def copy_flat_dicts(items: Iterable[Any], value_types: frozenset[object]) -> list[Any]:
    """Copy dicts that have only texts as keys, and only such values, without a loop in Python. Return [] for others."""
    items = tuple(items)
    copies = list(map(dict.copy, items)) if {dict}.issuperset(map(type, items)) else []
    has_text_keys = _ONLY_TEXT.issuperset(map(type, chain.from_iterable(copies)))
    values = chain.from_iterable(map(dict.values, copies))
    return copies if has_text_keys and value_types.issuperset(map(type, values)) else []


class _Copier:
    """Copies a value as canonical data. Two copies are equal only if their texts are."""

    def __init__(self) -> None:
        self.longest_list: list[object] = []

    def copy(self, value: Any) -> object:
        kind = type(value)
        if (kind is dict or kind is list) and not value:
            return kind()
        if kind is dict:
            if not _ONLY_TEXT.issuperset(map(type, value)):
                return self._convert(value)
            fields = value.copy()
            for name, each in fields.items():
                if type(each) is not str and each is not None:
                    fields[name] = self.copy(each)
            return fields
        if kind is list or kind is tuple:
            items = copy_flat_dicts(value, _SAME_AS_TEXT) if len(value) >= FLAT_ITEMS_MIN else []
            items = items or [self.copy(each) for each in value]
            if len(items) > len(self.longest_list):
                self.longest_list = items
            return items
        if kind is str or kind is int or value is None:
            return value
        if kind is bool:
            return _BOOLEANS[value]
        is_fraction = kind is float and math.isfinite(value) and not value.is_integer()
        return value if is_fraction else self._convert(value)

    def _convert(self, value: object) -> object:
        """Copy a value that is not plain data, such as a pydantic model."""
        data = canonicalize(value)
        is_plain_dict = type(data) is dict and _ONLY_TEXT.issuperset(map(type, data))
        if is_plain_dict or type(data) is list:
            return self.copy(data)
        return _ByText(dump_canonical(data), data)
