"""Capture, encode, restore, digest: the picture is immutable, and the same bytes come from the same log everywhere."""

from __future__ import annotations

import random
import threading

import msgspec
import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.portions import PORTIONS, Booked, Portion
from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.jobs.specification import JobSpec, Schedule, ScheduleKind
from sidecar.core.kernel import snapshot
from sidecar.core.kernel.levels import LEVEL, FeatureLevel
from sidecar.core.kernel.results import Result
from sidecar.core.kernel.snapshot import SnapshotError
from sidecar.core.machine import Machine
from tests.core.derived import check_derived, restored
from tests.core.history import Step, random_history


def run(machine: Machine, steps: list[Step]) -> list[Result]:
    return [machine.apply(stamp, request)[0] for stamp, request in steps]


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.gate
def test_snapshot_restore_does_not_change_later_results(seed: int) -> None:
    chance = random.Random(seed)
    steps = random_history(seed, 600)
    direct = Machine()
    broken = Machine()
    results = run(direct, steps)
    cut = chance.randrange(len(steps))
    before = run(broken, steps[:cut])
    assert before + run(restored(broken), steps[cut:]) == results
    for _ in range(5):
        broken = Machine()
        for start in range(0, len(steps), 100):
            run(broken, steps[start : start + 100])
            broken = restored(broken)
    assert broken.digest() == direct.digest()
    assert b"".join(broken.capture().encode()) == b"".join(direct.capture().encode())
    check_derived(direct)


def test_capture_is_unaffected_by_later_commands() -> None:
    steps = random_history(3, 600)
    machine = Machine()
    run(machine, steps[:300])
    picture = machine.capture()
    digest = machine.digest()
    run(machine, steps[300:])
    assert machine.digest() != digest
    assert picture.digest() == digest


@pytest.mark.gate
def test_capture_encodes_on_another_thread_during_writes() -> None:
    steps = random_history(4, 2_000)
    machine = Machine()
    run(machine, steps[:1_000])
    picture = machine.capture()
    expected = machine.capture().encode()
    encoded: list[list[bytes]] = []
    thread = threading.Thread(target=lambda: encoded.extend(picture.encode() for _ in range(5)))
    thread.start()
    run(machine, steps[1_000:])
    thread.join()
    assert encoded == [expected] * 5


def test_large_encoding_yields_periodically() -> None:
    machine = Machine()
    rests = 0

    def give_way() -> None:
        nonlocal rests
        rests += 1

    machine.capture().encode(give_way)
    assert not rests  # with little to encode it would only take longer
    for number in range(2_500):
        machine.apply(c.Stamp(number, 0), c.Request(command=c.OpenSession(tenant="t", suffix=str(number))))
    assert machine.capture().encode(give_way) == machine.capture().encode()
    assert rests >= 2
    assert restored(machine).counts() == machine.counts(), "each part of a large table is there"


def test_digest_covers_every_table() -> None:
    machine = Machine()
    seen = [Machine().digest()]
    for stamp, request in random_history(5, 200):
        revision = machine.revision
        machine.apply(stamp, request)
        if machine.revision != revision:
            seen.append(machine.digest())
    assert len(set(seen)) == len(seen)


def test_unknown_snapshot_format_is_rejected() -> None:
    wire = msgspec.msgpack.decode(b"".join(Machine().capture().encode()))
    wire[0] = snapshot.FORMAT + 1
    with pytest.raises(SnapshotError, match="format 3, this version reads up to 2"):
        Machine().restore(msgspec.msgpack.encode(wire))


def test_damaged_snapshot_is_rejected_and_state_is_kept() -> None:
    machine = Machine()
    run(machine, random_history(6, 300))
    payload = b"".join(machine.capture().encode())
    digest = machine.digest()
    damaged = [b"", b"\x00", payload[:-1], payload + b"\x00", payload[: len(payload) // 2], b"\xff" * 64]
    for bad in damaged:
        with pytest.raises(SnapshotError):
            machine.restore(bad)
    assert machine.digest() == digest


def test_limits_are_stored_in_snapshot() -> None:
    machine = Machine()
    limits = c.Limits(sessions_max=7)
    machine.apply(c.Stamp(1, 1), c.Request(command=c.SetLimits(limits=limits)))
    assert restored(machine).limits == limits
    assert restored(machine).stamp == c.Stamp(1, 1)


def test_rows_are_immutable() -> None:
    machine = Machine()
    run(machine, random_history(7, 300))
    rows = [
        *machine.sessions("t", "", 10),
        *machine.leases("t", "", "", 10),
        *machine._records.page("t", "", "", 10, None),
        *machine.events_from(machine.first_revision(), 10),
    ]
    assert len({type(row) for row in rows}) == 4
    for row in rows:
        with pytest.raises(AttributeError):
            setattr(row, "tenant", "other")  # noqa: B010 - as an assignment it would not pass the type check


def test_a_specification_is_stored_once() -> None:
    machine = Machine()
    spec = JobSpec(owner="o", runbook_url="r", schedule=Schedule(kind=ScheduleKind.MANUAL), payload=b"x" * 60_000)
    earlier = replace(spec, payload=b"y" * 10_000)
    raised = c.SetLevel(level=2, release="0.2.0", actor="ann")
    applied = [
        c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="j", spec=each),), actor="ann") for each in (earlier, spec)
    ]
    for command in (raised, *applied):
        machine.apply(c.Stamp(1, 1), c.Request(command=command))
    assert 70_000 < sum(map(len, machine.capture().encode())) < 72_000
    again = restored(machine)
    job = again.job("t", "j")
    latest, first = again.job_revisions("t", "j")
    assert job is not None and job.spec == spec
    assert latest.spec is job.spec
    assert first.spec == earlier


@pytest.mark.parametrize("level", range(3, LEVEL + 1))
def test_portions_have_the_bytes_of_their_levels_release(level: int) -> None:
    empty = dict(Machine().collect_state()) | {snapshot.FEATURE: FeatureLevel(level=level)}
    row = ("run", Portion(("t", "team"), Window.DAY, Booked()))
    booked = [[0, 0], [0, 0]] if level == 3 else [[0, 0], [0, 0], []]
    released = ["run", [["t", "team"], Window.DAY, booked]]
    captured = snapshot.Captured(empty | {PORTIONS: [row]})
    assert captured.digest() == snapshot.Captured(empty | {PORTIONS: [released]}).digest()
    assert snapshot.Stored(b"".join(captured.encode())).rows(PORTIONS) == [row]
