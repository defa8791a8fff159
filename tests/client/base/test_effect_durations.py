"""The memory of long effects, on a clock that the test sets. The replica has 30 seconds left."""

from types import SimpleNamespace

import pytest
from tenure._base import effect_durations
from tenure._base.effect_durations import NAMES_MAX, EffectDurations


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


@pytest.mark.parametrize("seconds", [1, 20])
def test_only_long_effects_evict_the_longest_call(durations, perform, seconds):
    perform("export", 40)
    perform("export", 11)
    for number in range(NAMES_MAX):
        perform(str(number), seconds)
    assert durations.may_outlast_replica("export") == (seconds == 1)
