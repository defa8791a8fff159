"""Selects the elections and leases for the overview. One member stands for a large family."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from itertools import chain

from sidecar.core.coordination.election_index import Troubles, pick_examples
from sidecar.core.kernel.ordering import Key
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
