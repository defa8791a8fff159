"""The recorded scenarios of each release lead to the same state after every entry. scenarios.py records them."""

from __future__ import annotations

import functools
from collections.abc import Iterator
from typing import Any, get_type_hints

import msgspec
import pytest

from scripts.releases import RELEASES, level_of
from sidecar.core import commands as c
from sidecar.core.kernel.levels import Since
from sidecar.core.kernel.snapshot import Table
from sidecar.core.machine import Machine
from tests.core.derived import check_derived
from tests.core.invariants import check_occurrences
from tests.core.scenarios import Scenario, find_difference, read_scenarios, restore

# Earlier releases have only the logs of history.py.
pytestmark = pytest.mark.parametrize("release", [name for name in RELEASES if level_of(name) >= 4])


def read(release: str) -> list[Scenario]:
    scenarios = read_scenarios("_".join(release.split(".")[:2]))
    assert scenarios
    return scenarios


@pytest.mark.gate
def test_scenarios_replay_to_recorded_digests(release: str) -> None:
    assert [found for each in read(release) if (found := find_difference(each))] == []


@pytest.mark.gate
def test_occurrences_keep_their_invariants_after_every_entry(release: str) -> None:
    for scenario in read(release):
        machine = restore(scenario.before)
        for entry in scenario.entries:
            machine.apply(entry.stamp, entry.request)
            check_occurrences(machine)


@pytest.mark.gate
def test_snapshots_restore_to_recorded_digests(release: str) -> None:
    for scenario in read(release):
        machine = restore(scenario.after)
        assert machine.digest().startswith(scenario.entries[-1].digest), scenario.name
        check_derived(machine)


@pytest.mark.slow
def test_scenarios_use_every_addition_of_their_level(release: str) -> None:
    level = level_of(release)
    structs = set(list_core_structs(msgspec.Struct))
    unused: set[Any] = {(kind, name) for kind in structs for name in find_added_fields(kind, level)}
    unused |= {kind for kind in structs if issubclass(kind, c.Command) and level == kind.LEVEL}
    unused |= {(type(each), each.place) for each in Machine().collect_state() if each.since == level}
    assert unused
    for scenario in read(release):
        machine = restore(scenario.before)
        for entry in scenario.entries:
            outcome = machine.apply(entry.stamp, entry.request)
            unused -= set(list_uses([entry.request, outcome], level))
            for part, content in machine.collect_state().items():
                is_table = isinstance(part, Table)
                if len(content) if is_table else content != part.default:
                    unused -= {(type(part), part.place), *list_uses(list(content) if is_table else content, level)}
    assert not unused


def list_core_structs(base: type) -> Iterator[type]:
    for kind in base.__subclasses__():
        if kind.__module__.startswith("sidecar.core."):
            yield kind
            yield from list_core_structs(kind)


@functools.cache
def find_added_fields(kind: type, level: int) -> dict[str, object]:
    """Return the fields that a level has added to a struct, with their defaults."""
    hints = get_type_hints(kind, include_extras=True)
    fields = msgspec.structs.fields(kind)
    return {each.name: each.default for each in fields if Since(level) in getattr(hints[each.name], "__metadata__", ())}


def list_uses(value: object, level: int) -> Iterator[object]:
    """Yield the classes of the structs in a value, and their fields of this level that differ from the default."""
    if isinstance(value, msgspec.Struct):
        yield type(value)
        added = find_added_fields(type(value), level)
        yield from ((type(value), name) for name, default in added.items() if getattr(value, name) != default)
        value = msgspec.structs.astuple(value)
    if isinstance(value, list | tuple):
        for each in value:
            yield from list_uses(each, level)
