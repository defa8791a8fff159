"""The coverage of the checksum of outcomes. Logs contain it, so never change a recorded value."""

from __future__ import annotations

import msgspec
import pytest
from msgspec.structs import replace

from sidecar.core.commands import Stamp
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.results import BeginOutcome, Done, LeaseGranted, Reason, RecordBegun, reject
from sidecar.core.machine import Machine
from sidecar.proposer.batches import BATCH_OVERHEAD_BYTES, encode_batch
from sidecar.proposer.checksums import Checksum, Checksums
from tests.core.history import DATA, Batch

EVENT = Event(7, Kind.LEASE_GRANTED, "tenant", "lease", 1, 1)


def compute(results=(), events=()):
    checksums = Checksums()
    checksums.add(2, results, events)
    return checksums.value


@pytest.mark.gate
@pytest.mark.parametrize(
    ("log", "recorded"), [("0_5", 553882363), ("0_5_budgets", 349051527), ("0_5_effects", 3789928055)]
)
def test_checksum_of_level_6_is_frozen(log, recorded):
    machine, checksums = Machine(), Checksums()
    for index, entry in enumerate(msgspec.msgpack.decode((DATA / f"history_{log}.bin").read_bytes())):
        batch = msgspec.msgpack.decode(entry, type=Batch)
        outcomes = [machine.apply(batch.stamp, request) for request in batch.requests]
        checksums.add(index, [result for result, _ in outcomes], [each for _, events in outcomes for each in events])
    assert checksums.value == recorded


def test_wording_is_not_covered():
    assert compute([reject(Reason.LEASE_HELD, "held", by="a")]) == compute([reject(Reason.LEASE_HELD, "taken")])
    assert compute(events=[EVENT]) == compute(events=[replace(EVENT, reason="reworded", actor="the cluster")])


def test_other_decisions_give_other_checksums():
    results = [
        *(Done(revision=revision) for revision in (1, 2)),
        *(reject(reason, "") for reason in Reason),
        *(LeaseGranted(token=token, already_held=False, ttl_ms=1, revision=1) for token in (1, 2)),
        *(RecordBegun(outcome=outcome, attempt=attempt) for outcome in BeginOutcome for attempt in (1, 2)),
    ]
    events = [
        EVENT,
        *(replace(EVENT, **{name: "x"}) for name in ("tenant", "subject", "session", "cause", "run")),
        *(replace(EVENT, **{name: 3}) for name in ("revision", "kind", "token", "attempt", "due_ms", "sequence")),
    ]
    found = [compute([each]) for each in results] + [compute(events=[each]) for each in events]
    assert len(set(found)) == len(found)


def test_checksum_fits_into_the_overhead_of_a_batch():
    items = [b"\x00"] * 70_000
    encoded = encode_batch(Stamp(2**63, 2**63), items, Checksum(2**63, 2**32 - 1), compare=True)
    assert len(encoded) - len(items) <= BATCH_OVERHEAD_BYTES
