"""The memory of long effects, on a clock that the test sets. The replica has 30 seconds left."""

import sqlite3
from contextlib import closing
from types import SimpleNamespace

import pytest
import tenure
from tenure import testing
from tenure._durable.attachment import find_run
from tenure._jobs import effect_durations
from tenure._jobs.effect_durations import CALLS_MAX, NAMES_MAX, EffectDurations


@pytest.fixture
def durations():
    return EffectDurations(lambda: 30)


@pytest.fixture
def perform(monkeypatch, durations):
    clock = SimpleNamespace(now=0, monotonic=lambda: clock.now)
    monkeypatch.setattr(effect_durations, "time", clock)

    def perform(name, seconds, *, ends=True):
        durations.start(call := object(), name)
        clock.now += seconds
        if ends:
            durations.end(call)

    return perform


@pytest.mark.parametrize("ends", [False, True])
@pytest.mark.parametrize("seconds", [27, 29])
def test_running_or_ended_call_counts_with_a_margin(durations, perform, seconds, ends):
    perform("export", seconds, ends=ends)
    assert durations.may_outlast_replica("export") == (seconds == 29)
    assert not durations.may_outlast_replica("mail")


@pytest.mark.parametrize(
    ("calls", "needed"), [([6, 6], 8), ([1, 2], 9), ([1, 6], 27), ([40, 1], 42), ([40] + [1] * CALLS_MAX, 3)]
)
def test_needed_time_grows_with_the_recent_spread(durations, perform, calls, needed):
    for seconds in calls:
        perform("export", seconds)
    durations._time_left = iter([needed, needed - 1]).__next__
    assert [durations.may_outlast_replica("export") for _ in range(2)] == [False, True]


def test_least_recent_effect_is_forgotten(durations, perform):
    perform("export", 40)
    for number in range(NAMES_MAX):
        assert durations.may_outlast_replica("export")
        perform(str(number), 1)
    assert not durations.may_outlast_replica("export")


@pytest.mark.parametrize("commits", [False, True])
def test_open_transaction_prevents_an_early_hand_over(commits):
    @tenure.effect
    def book(number):
        database.execute("insert into booking values (?)", [number])
        if commits:
            database.commit()

    @tenure.effect
    def book_and_commit(number):
        book(number)
        database.commit()

    def handler(run):
        book_and_commit(1)
        find_run().stopping.durations = EffectDurations(lambda: 0)
        book_and_commit(2)

    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as database:
        database.execute("create table booking (number)")
        testing.run(handler)
        assert database.execute("select count(*) from booking").fetchone() == (1 if commits else 2,)
