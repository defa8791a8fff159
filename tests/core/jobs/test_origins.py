"""A new interval counts from its start or from midnight, and only a changed start in the future moves it."""

from datetime import timedelta

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.specification import DAY_MS, HOUR_MS, Schedule, ScheduleKind
from sidecar.scheduling import zones
from sidecar.scheduling.schedules import compile_schedule, implied_anchor_ms
from tests.core.job_world import EPOCH_MS
from tests.core.jobs.test_definitions import OLD, Code

FORTNIGHT_MS = 14 * DAY_MS
START_MS = EPOCH_MS + 3 * DAY_MS + 7_000
ZONES = ("UTC", "Europe/Berlin", "Asia/Kolkata", "America/Santiago")


def every(interval_ms=FORTNIGHT_MS, **more):
    return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=interval_ms, **more)


class Author(Code):
    def __init__(self, way="file", level=10):
        super().__init__(level=level)
        self.way = way

    @property
    def wall_ms(self):
        return EPOCH_MS + self.now_ms

    def write(self, schedule, **options):
        """Define the job after the scheduler has caught up with it. Return its next due time."""
        if job := self.machine.job("t", "d"):
            at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
            self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="d", next_due_ms=0, **at),)))
        spec = replace(OLD, schedule=schedule, **options)
        if self.way == "file":
            self.edit(spec)
        else:
            self.send(spec, replaces=self.way == "replace")
        return compile_schedule(self.spec.schedule).next_after(self.wall_ms)


@pytest.fixture(params=["file", "code", "replace"])
def way(request):
    return request.param


@pytest.mark.gate
def test_only_a_changed_future_start_moves_the_interval(way):
    author = Author(way)
    assert author.write(every(start_ms=START_MS)) == START_MS
    author.wait(5 * DAY_MS)
    for start_ms in (START_MS, START_MS + HOUR_MS, author.wall_ms, author.wall_ms + 1_000, 0):
        assert author.write(every(start_ms=start_ms), owner="b") == START_MS + FORTNIGHT_MS
    moved_ms = author.wall_ms + HOUR_MS
    assert author.write(every(start_ms=moved_ms)) == moved_ms
    assert author.write(every(DAY_MS, start_ms=START_MS)) == START_MS + 2 * DAY_MS


@pytest.mark.gate
@pytest.mark.parametrize("schedule", [every(start_ms=START_MS), every(zone="Asia/Tokyo")])
def test_old_interval_keeps_its_due_times(way, schedule):
    author = Author(way, level=9)
    due_ms = author.write(schedule)
    assert due_ms % FORTNIGHT_MS == 0
    author.upgrade(10)
    assert (author.write(schedule), author.machine.job("t", "d").revision) == (due_ms, 1)
    assert author.write(schedule, owner="b") == due_ms
    assert author.write(replace(schedule, start_ms=START_MS + 1)) == START_MS + 1


@pytest.mark.gate
@pytest.mark.parametrize("zone", ZONES)
def test_interval_without_start_counts_from_local_midnight(zone):
    author = Author()
    at = zones.zone(zone)
    midnight = at.clock(author.wall_ms).replace(hour=0, minute=0, second=0)
    assert (author.write(every(7 * HOUR_MS, zone=zone)) - at.instant_ms(midnight)) % (7 * HOUR_MS) == 0
    assert at.clock(author.write(every(zone=zone))) == midnight + timedelta(days=14)
    author.wait(3 * DAY_MS)
    assert at.clock(author.write(every(zone=zone), owner="b")) == midnight + timedelta(days=14)


def test_midnight_follows_a_changed_zone():
    author = Author()
    for zone in ZONES:
        assert zones.zone(zone).clock(author.write(every(DAY_MS, zone=zone))).strftime("%H:%M") == "00:00"


def test_anchor_overrules_the_start():
    assert Author().write(every(anchor_ms=START_MS + HOUR_MS, start_ms=START_MS)) == START_MS + HOUR_MS


@pytest.mark.parametrize("zone", ZONES)
@pytest.mark.parametrize("interval_ms", [420_000, 6 * HOUR_MS, DAY_MS, FORTNIGHT_MS])
def test_implied_anchor_recreates_the_due_times(zone, interval_ms):
    later_ms = EPOCH_MS + 190 * DAY_MS
    for start_ms in (0, START_MS):
        written = every(interval_ms, zone=zone, start_ms=start_ms)
        for stored in (written, written.with_origin(None, EPOCH_MS), replace(written, origin_ms=EPOCH_MS + 5)):
            copy = replace(written, anchor_ms=implied_anchor_ms(stored)).with_origin(None, later_ms)
            assert compile_schedule(copy).next_after(later_ms) == compile_schedule(stored).next_after(later_ms)
