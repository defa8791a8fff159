"""Selects the elections and leases for the overview. One member stands for a large family."""

from __future__ import annotations

import heapq
from collections.abc import Iterable, Iterator, Sequence
from itertools import chain, islice

from sidecar.core.coordination.election_index import Troubles
from sidecar.core.coordination.elections import Election
from sidecar.core.kernel.ordering import Key
from sidecar.core.kernel.round_robin import round_robin
from sidecar.core.machine import Machine

EXAMPLES_MAX = 5
QUEUES_MAX = 100


def walk_examples(troubles: Iterable[Troubles]) -> Iterator[Key]:
    return (row.key for each in troubles for row in pick_examples(each, EXAMPLES_MAX))


def walk_led(machine: Machine, tenants: Sequence[str]) -> Iterator[Key]:
    return chain.from_iterable(map(machine.election_index.walk_led, tenants))


def walk_notable(machine: Machine, tenants: Sequence[str]) -> Iterator[Key]:
    """Yield the leases with the longest queues, then elections, then other leases."""
    index = machine.election_index
    others = (index.skim(order, tenant) for order in (index.order, machine.lease_order) for tenant in tenants)
    seen = set()
    for key in chain(machine.longest_queues(tenants, QUEUES_MAX), *others):
        if (label := (key[0], index.label(key))) not in seen:
            seen.add(label)
            yield key


def pick_examples(troubles: Troubles, limit: int) -> list[Election]:
    """Return some rows of each kind, the most urgent first. Thousands of departed customers then hide no stall."""
    kinds = sorted(troubles, key=lambda kind: (kind[1], kind[0]), reverse=True)
    firsts = (map(troubles[kind].__getitem__, heapq.nsmallest(limit, troubles[kind])) for kind in kinds)
    return list(islice(round_robin(firsts), limit))
