"""The stored form of leases, and loading it. The golden scenarios in testdata cover their rules."""

import msgspec
import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.lease_rows import Holder, Lease, Waiter, WaiterRow
from sidecar.core.coordination.leases import WAITERS
from sidecar.core.extensions.budgets.portions import PORTIONS
from sidecar.core.kernel.levels import _structs_in, has_added_fields
from sidecar.core.kernel.snapshot import Captured, Table
from sidecar.core.machine import Machine
from tests.core.derived import restored
from tests.core.job_world import World


@pytest.mark.parametrize("row", [Holder, Waiter, Lease])
def test_rows_are_frozen_and_not_gc_tracked(row):
    """A snapshot shares the rows with the live state, and is encoded on another thread."""
    assert (row.__struct_config__.frozen, row.__struct_config__.gc) == (True, False)


def test_waiter_keeps_its_released_storage_format():
    stored = msgspec.msgpack.encode(["s", "w", 1, 2, 3, 4, 5, "note", None])
    times = {"queued_ms": 2, "deadline_ms": 3, "lock_delay_ms": 5}
    waiter = Waiter(session="s", waiter="w", priority=1, order=4, metadata="note", **times)
    assert msgspec.msgpack.decode(stored, type=Waiter) == waiter
    empty = dict(Machine().collect_state())
    released = Captured(empty | {WAITERS: [("t", "x", msgspec.Raw(stored))]})
    assert Captured(empty | {WAITERS: [WaiterRow("t", "x", waiter)]}).digest() == released.digest()


def test_no_tuple_row_gains_added_fields():
    """Snapshots encode such rows in full, which changes the digests of older levels. PORTIONS was released that way."""
    tables = [each for each in Machine().collect_state() if isinstance(each, Table)]
    of_tuples = [each for each in tables if not isinstance(each.rows.__args__[0], type)]
    assert [each for each in of_tuples if any(map(has_added_fields, _structs_in(each.rows)))] == [PORTIONS]


def test_a_lock_delay_ends_on_a_node_that_started_from_a_snapshot():
    world = World()
    session = world.do(c.OpenSession(tenant="t", suffix="y", ttl_ms=1_000)).session
    world.do(c.AcquireLease(tenant="t", name="a", session=session, lock_delay_ms=5_000))
    world.wait(1_000)
    world.machine = restored(world.machine)
    assert world.machine.lease("t", "a").delays
    world.wait(5_000)
    assert world.machine.lease("t", "a") is None
