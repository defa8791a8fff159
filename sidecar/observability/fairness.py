"""Cuts a list to a maximum length without letting one tenant crowd out the others."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import chain, islice, zip_longest
from typing import TypeVar

Item = TypeVar("Item")


def take_fairly(items: Iterable[Item], tenant_of: Callable[[Item], str], limit: int) -> list[Item]:
    """Return up to ``limit`` items: the first of each tenant, then the second of each, and so on."""
    by_tenant: dict[str, list[Item]] = {}
    for item in items:
        by_tenant.setdefault(tenant_of(item), []).append(item)
    rounds = chain.from_iterable(zip_longest(*by_tenant.values()))
    return list(islice((item for item in rounds if item is not None), limit))
