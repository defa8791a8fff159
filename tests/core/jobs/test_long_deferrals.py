"""An occurrence that has done an effect may defer itself until an hour before the next due time."""

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import DelaySource as Source
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import HOUR_MS
from tests.core.job_world import DAY_MS, EPOCH_MS
from tests.core.jobs.test_deferrals import come_due, scheduled


def defer(world, after_ms, source=Source.HANDLER):
    """Defer the run, and return whether another attempt starts."""
    world.fail(not_now=True, retry_after_ms=after_ms, delay_source=source)
    if world.row.state is not State.RETRYING:
        return False
    world.leave()
    world.wait(world.row.ready_ms - world.now_ms)
    world.session = world.join(follows_paths=True)
    return world.row.state is State.RUNNING


def bought(level=10, **spec):
    world = scheduled(level=level, **spec)
    world.effect("batch")
    return world


@pytest.mark.gate
def test_purchase_then_two_hours_succeeds():
    world = bought()
    assert defer(world, 2 * HOUR_MS)
    world.complete()
    assert world.row.state is State.SUCCEEDED


@pytest.mark.parametrize(
    ("start", "source"),
    [
        (lambda: bought(level=9), Source.HANDLER),
        (lambda: scheduled(level=10), Source.HANDLER),
        (lambda: bought(starting_deadline_ms=HOUR_MS // 2), Source.HANDLER),
        (bought, Source.PROVIDER),
    ],
    ids=["level 9", "no effect", "chosen deadline", "provider"],
)
def test_other_deferrals_keep_the_deadline(start, source):
    world = start()
    assert not defer(world, 2 * HOUR_MS, source) and world.row.state is State.MISSED


def test_rejected_effect_extends_nothing():
    world = scheduled(level=10)
    world.begin("batch")
    about = {"tenant": "t", "key": world.key("batch"), "session": world.session, "attempt": 1}
    world.do(c.FailRecord(**about, retryable=True, rejected=True))
    assert not defer(world, 2 * HOUR_MS)


def test_stuck_poll_ends_before_the_next_night():
    """The time spent running does not move the end, or slow polls would last into the next due time."""
    world = bought()
    while defer(world, 20 * 60_000):
        world.wait(4 * 60_000)
    waited_ms = EPOCH_MS + world.now_ms - world.row.due_ms
    assert world.row.state is State.MISSED and 22 * HOUR_MS < waited_ms < DAY_MS - HOUR_MS // 2


def test_overtaken_occurrence_gets_no_extension():
    world = bought()
    first = world.created
    come_due(world)
    world.created = first
    assert not defer(world, 2 * HOUR_MS)
