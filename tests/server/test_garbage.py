"""A state that is built beside the current one, and the freeing of the state that it replaces."""

from __future__ import annotations

import gc
import itertools
import sys

import pytest

from bench.snapshots.state import build_state
from sidecar.core.machine import Machine
from sidecar.proposer.proposer import decode_snapshot
from sidecar.server.garbage import collect_gradually

RECORDS = 20_000


@pytest.fixture(scope="module")
def large():
    return decode_snapshot(b"".join(build_state(RECORDS, 0))).machine


@pytest.fixture
def machine(large):
    """A machine with a large state. Only the test's own calls collect garbage, and they skip older objects."""
    gc.disable()
    gc.freeze()
    machine = Machine()
    machine.restore(large)
    yield machine
    gc.unfreeze()
    gc.enable()


def empty(machine):
    machine.restore(b"".join(Machine().capture().encode()))


@pytest.mark.gate
def test_load_gives_way_and_changes_nothing_before_swap(large):
    machine = Machine()
    seen = []
    swap = machine.load(large, lambda: seen.append(machine.counts()["records"]))
    assert len(seen) >= RECORDS // 1_000 and not any(seen)
    assert machine.digest() == Machine().digest()
    swap()
    assert b"".join(machine.capture().encode()) == large


@pytest.mark.gate
def test_replaced_state_is_freed_in_small_steps(machine):
    empty(machine)
    blocks = [sys.getallocatedblocks()]
    collect_gradually(lambda: blocks.append(sys.getallocatedblocks()))
    blocks.append(sys.getallocatedblocks())
    freed = blocks[0] - blocks[-1]
    assert freed > 5 * RECORDS
    assert max(before - after for before, after in itertools.pairwise(blocks)) < freed / 3
    assert not gc.garbage and not gc.get_debug()


def test_part_that_a_reader_holds_stays_intact(machine):
    part = machine._records
    empty(machine)
    collect_gradually()
    assert [len(rows) for rows in part.collect_state().values()] == [RECORDS]
