"""A long history uses only spare capacity, and shrinks in steps. `World` checks each command against a snapshot."""

import pytest
from msgspec.structs import replace

from chaos.sim import thresholds
from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.kernel.results import JobsApplied, OccurrenceCreated, Rejected
from sidecar.proposer.proposer import level_of
from tests.core.job_world import DAY_MS, WHO, World

LOWERED = {
    "jobs.long_histories.ORDINARY_ROWS": 2,
    "jobs.long_histories.REMOVED_PER_REQUEST_MAX": 1,
    "jobs.long_histories.REMOVED_PER_TICK_MAX": 2,
}


@pytest.fixture(autouse=True)
def short_steps():
    with thresholds.applied(LOWERED):
        yield


def succeed(world, count, result=b""):
    for _ in range(count):
        assert type(world.trigger(key=f"k{world.now_ms}", payload=result)) is OccurrenceCreated
        world.do(c.CompleteRun(**world.holder, result=result))


def size(world):
    return len(list(world.machine.walk_live("t", "j")))


def tick_until(world, wanted):
    """Apply only the ticks that the machine asks for."""
    for _ in range(size(world)):
        if (before := size(world)) > wanted:
            delay_ms = world.machine.next_deadline_ms() - world.now_ms
            assert 0 < delay_ms < 100
            world.wait(delay_ms)
            assert before - size(world) <= 5
    assert size(world) == wanted


@pytest.mark.gate
@pytest.mark.parametrize("how", ["count", "long count", "age", "deleted", "created again"])
def test_long_history_shrinks_in_steps(how):
    world = World(level=7, history_count=62_000)
    succeed(world, 12)
    world.wait(60_000)
    if how in ("deleted", "created again"):
        world.delete()
    wanted = {"count": 1, "long count": 4, "created again": 1}.get(how, 0)
    if how == "deleted":
        world.wait(31 * DAY_MS)
    else:
        world.define(history_count=wanted or 62_000, history_age_ms=DAY_MS if wanted else 60_000)
    assert size(world) >= 9
    tick_until(world, wanted)


@pytest.mark.gate
def test_lowered_count_applies_in_steps():
    with thresholds.applied(LOWERED):  # test_thresholds.py calls this without fixtures.
        world = World(level=7)
        succeed(world, 12)
        world.define(history_count=1)
        assert size(world) == 10
        world.wait(1)
        assert size(world) == 7


def test_level_6_shrinks_at_once():
    world = World(level=6)
    succeed(world, 8)
    world.define(history_count=1)
    assert size(world) == 1


@pytest.mark.gate
@pytest.mark.parametrize("is_quota", [False, True])
@pytest.mark.parametrize(("kind", "most"), [("occurrences", 10), ("job_bytes", 10_000)])
def test_long_history_gives_way_to_other_rows(kind, most, is_quota):
    world = World(level=7, history_count=62_000)
    world.define("other")
    world.do(c.TriggerJob(tenant="t", name="other", **WHO))
    world.do(c.SetSwitch(mode=c.SwitchMode.KILL, tenant="t", job="other", **WHO))
    failed = world.trigger(payload=b"work")
    world.fail(retryable=False)
    limits = c.Limits(**{f"{kind}_max": most})
    world.do(c.SetQuotas(tenant="t", most=((kind, most),), **WHO) if is_quota else c.SetLimits(limits=limits))
    succeed(world, 12, bytes(1_000))
    assert 5 < size(world) < 10
    assert world.machine.occurrences("t", "other", None, 1)
    assert world.machine.occurrence("t", "j", failed.due_ms, failed.sequence).payload == b"work"


@pytest.mark.gate
def test_sudden_large_request_takes_the_extra_bytes():
    world = World(c.Limits(job_bytes_max=12_000), level=7, history_count=62_000)
    succeed(world, 8, bytes(1_000))
    assert size(world) == 8
    assert type(world.define("large", payload=bytes(8_000))) is JobsApplied
    tick_until(world, 2)
    assert isinstance(world.trigger(payload=bytes(3_000)), Rejected)


def test_extra_rows_keep_no_key_past_its_retention():
    world = World(level=7, history_count=62_000, history_age_ms=90 * DAY_MS)
    succeed(world, 5)
    world.wait(31 * DAY_MS)
    assert (size(world), world.machine.counts()["records"]) == (5, 2)


@pytest.mark.gate
def test_retry_of_an_extra_row_keeps_the_counts():
    world = World(level=7, history_count=62_000)
    created = []
    for number in range(5):
        created.append(world.trigger())
        world.do(c.FailRun(**world.holder, error="x" * 2**number, retryable=False))
    for world.created in (created[1], created[4]):
        world.retry()
        world.complete()
    assert world.machine.usage["job_bytes"].extra == {"t": 1}
    succeed(world, 1)
    notable = [row.state for row in world.machine.walk_live("t", "j", notable=True)]
    assert len(notable) == 5 and notable.count(OccurrenceState.SUCCEEDED) == 2


def test_large_count_needs_level_7():
    world = World(level=7)
    spec = world.machine.job("t", "j").spec
    for count, level in ((1_000, 1), (1_001, 7)):
        definition = c.JobDefinition(tenant="t", name="j", spec=replace(spec, history_count=count))
        assert level_of(c.ApplyJobs(jobs=(definition,), actor="ann")) == level
    assert type(world.define(history_count=200_000)) is JobsApplied
    assert isinstance(world.define(history_count=200_001), Rejected)
