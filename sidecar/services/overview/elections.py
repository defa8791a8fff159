"""Selects the elections and leases for the overview. One member stands for a large family."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from sidecar.core.coordination.election_index import Troubles, pick_examples
from sidecar.core.kernel.ordering import Key
from sidecar.core.machine import Machine

EXAMPLES_MAX = 5


def walk_examples(troubles: Iterable[Troubles]) -> Iterator[Key]:
    return (row.key for each in troubles for row in pick_examples(each, EXAMPLES_MAX))


def walk_led(machine: Machine, tenants: Sequence[str]) -> Iterator[Key]:
    index = machine.election_index
    return (key for tenant in tenants for key in index.skim(index.led, tenant))


def walk_notable(machine: Machine, tenants: Sequence[str]) -> Iterator[Key]:
    """Yield the leases with the longest queues, then elections, then other leases."""
    index = machine.election_index
    queues = (index.skim(machine.longest_queues, tenant) for tenant in tenants)
    longest = heapq.merge(*queues, key=lambda key: -len(lease.waiters) if (lease := machine.lease(*key)) else 0)
    others = (index.skim(order, tenant) for order in (index.order, machine.lease_order) for tenant in tenants)
    seen = set()
    for key in chain(longest, *others):
        if (label := (key[0], index.label(key))) not in seen:
            seen.add(label)
            yield key
