"""Sorted keys for prefix search and pagination. They are derived state: rebuilt on restore, never in a snapshot."""

from __future__ import annotations

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator
from heapq import merge
from itertools import chain
from typing import Any, Generic, TypeVar

Key = tuple[str, str]
Entry = TypeVar("Entry", bound=tuple[Any, ...])
Item = TypeVar("Item")
K = TypeVar("K")

_CHUNK_KEYS_MAX = 1_024
# No other thread runs during a call of ``sorted``, so the keys of a large snapshot are sorted in runs and then merged.
_RUN_KEYS_MAX = 20_000


class Sorted(Generic[Entry]):
    """A sorted list of distinct keys. It is stored in chunks, so that an insert or removal moves only a few keys."""

    def __init__(self, keys: Iterable[Entry] = ()) -> None:
        self._chunks: list[list[Entry]] = []
        self._lasts: list[Entry] = []  # the last key of each chunk, for finding a key's chunk by binary search
        ordered = list(keys)
        if not ordered:  # Most lists start empty, and many are created on hot paths.
            return
        # Sort in short runs and merge them, because one long ``sorted`` would block all other threads.
        runs = [sorted(ordered[start : start + _RUN_KEYS_MAX]) for start in range(0, len(ordered), _RUN_KEYS_MAX)]
        ordered = list(merge(*runs))
        size = _CHUNK_KEYS_MAX // 2  # Half-full chunks can grow before they split.
        self._chunks = [ordered[start : start + size] for start in range(0, len(ordered), size)]
        self._lasts = [chunk[-1] for chunk in self._chunks]

    def __len__(self) -> int:
        return sum(map(len, self._chunks))

    def __bool__(self) -> bool:
        return bool(self._chunks)

    def __iter__(self) -> Iterator[Entry]:
        return chain.from_iterable(self._chunks)

    def first(self) -> Entry:
        return self._chunks[0][0]

    def starting_at(self, start: tuple[Any, ...]) -> Iterator[Entry]:
        """Yield, in order, the keys that are at least ``start``, which may be a key's first fields."""
        index = bisect_left(self._lasts, start)
        for chunk in self._chunks[index:]:
            yield from chunk[bisect_left(chunk, start) :]

    def add(self, key: Entry) -> None:
        if not self._chunks:
            self._chunks = [[key]]
            self._lasts = [key]
            return
        # The upper bound puts a key that is larger than all others into the last chunk.
        index = bisect_left(self._lasts, key, 0, len(self._lasts) - 1)
        chunk = self._chunks[index]
        insort(chunk, key)
        self._lasts[index] = chunk[-1]
        if len(chunk) > _CHUNK_KEYS_MAX:
            middle = len(chunk) // 2
            self._chunks[index : index + 1] = [chunk[:middle], chunk[middle:]]
            self._lasts[index : index + 1] = [chunk[middle - 1], chunk[-1]]

    def remove(self, key: Entry) -> None:
        index = bisect_left(self._lasts, key, 0, len(self._lasts) - 1)
        chunk = self._chunks[index]
        position = bisect_left(chunk, key)
        assert chunk[position] == key, f"{key!r} is not among the sorted keys"
        del chunk[position]
        if chunk:
            self._lasts[index] = chunk[-1]
        else:
            del self._chunks[index], self._lasts[index]


class SortedKeys(Sorted[Key]):
    """Sorted (tenant, name) keys."""

    def after(self, tenant: str, prefix: str, after: str) -> Iterator[Key]:
        """Yield, in order, a tenant's keys whose name starts with ``prefix`` and sorts after ``after``."""
        for key in self.starting_at((tenant, max(prefix, after))):
            owner, name = key
            if owner != tenant or not name.startswith(prefix):
                return
            # The search includes ``after`` itself, so skip it. An empty ``after`` means the first page.
            if not after or name != after:
                yield key


def unindex(index: dict[K, dict[Item, Any]], key: K, member: Item) -> None:
    """Remove a member of a nested index, and its group too if that is now empty."""
    members = index[key]
    del members[member]
    if not members:
        del index[key]
