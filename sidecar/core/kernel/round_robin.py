"""Fair order among the items of several owners, such as tenants."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import TypeVar

Item = TypeVar("Item")


def round_robin(iterators: Iterable[Iterator[Item]]) -> Iterator[Item]:
    """Yield items round-robin: the first item of each iterator, then the second item of each, and so on."""
    active = list(iterators)
    while active:
        iterators = active
        active = []
        for iterator in iterators:
            # Take one item. An iterator that has none left drops out of the next round.
            for item in iterator:
                yield item
                active.append(iterator)
                break
