"""Very many records whose retention ends at one time, as after a while without a leader."""

from __future__ import annotations

import pytest

from sidecar.core.commands import BeginRecord, CompleteRecord, Limits, OpenSession, Request, Stamp, Tick
from sidecar.core.coordination.records import FORGOTTEN_PER_REQUEST_MAX, FORGOTTEN_PER_TICK_MAX
from sidecar.core.kernel.results import BeginOutcome, RecordBegun, SessionOpened
from sidecar.core.machine import Machine
from tests.core.derived import check_derived

COUNT = 2 * FORGOTTEN_PER_TICK_MAX
RETENTION_MS = 60_000
OVER = Stamp(RETENTION_MS, RETENTION_MS)


def begin(session: str, number: int) -> Request:
    key = f"key/{number:06}"
    return Request(command=BeginRecord(tenant="t", key=key, session=session, retention_ms=RETENTION_MS))


@pytest.fixture
def filled() -> tuple[Machine, str]:
    """As many completed records as there is room for, and the session that made them."""
    machine = Machine(Limits(records_max=COUNT))
    opened, _ = machine.apply(
        Stamp(0, 0), Request(command=OpenSession(tenant="t", suffix="a", ttl_ms=3_600_000, disconnect_grace_ms=0))
    )
    assert isinstance(opened, SessionOpened)
    for number in range(COUNT):
        machine.apply(Stamp(0, 0), begin(opened.session, number))
        complete = CompleteRecord(tenant="t", key=f"key/{number:06}", session=opened.session, attempt=1, result=b"r")
        machine.apply(Stamp(0, 0), Request(command=complete))
    return machine, opened.session


@pytest.mark.gate
def test_all_records_expire_at_exact_retention_time(filled: tuple[Machine, str]) -> None:
    machine, session = filled
    before, _ = machine.apply(Stamp(RETENTION_MS - 1, 0), begin(session, COUNT - 1))
    assert isinstance(before, RecordBegun) and before.outcome is BeginOutcome.COMPLETED
    after, events = machine.apply(OVER, begin(session, COUNT - 1))
    assert isinstance(after, RecordBegun) and (after.outcome, after.attempt) == (BeginOutcome.NEW, 1)
    assert len(events) == FORGOTTEN_PER_REQUEST_MAX + 2, "those, the one in its way, and its own begin"
    assert machine.record("t", f"key/{COUNT - 2:06}") is None
    assert [record.key for record in machine._records.page("t", "", "", 10, None)] == [f"key/{COUNT - 1:06}"]
    check_derived(machine)


@pytest.mark.gate
def test_expired_records_are_removed_incrementally(filled: tuple[Machine, str]) -> None:
    machine, _ = filled
    for left in (COUNT - FORGOTTEN_PER_TICK_MAX, 0):
        deadline_ms = machine.next_deadline_ms()
        assert deadline_ms is not None and deadline_ms <= RETENTION_MS, "the leader ticks on"
        machine.apply(OVER, Request(command=Tick()))
        assert machine.counts()["records"] == left
    assert machine.counts()["record_bytes"] == 0
