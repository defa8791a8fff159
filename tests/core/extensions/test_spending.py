"""The charge for an attempt that reports no cost."""

import pytest

from sidecar.core import commands as c
from tests.core.cost_world import CostWorld, usd


def budgeted(level):
    world = CostWorld(level=level)
    world.budget("a", 100)
    return world


def next_attempt(world):
    world.wait(60_000)
    return world.start(trigger=False)


@pytest.mark.gate
@pytest.mark.parametrize("ending", [{}, {"worker_stopped": True}, {"actions": (c.ActionRequest("k", "send", "{}"),)}])
@pytest.mark.parametrize(("level", "dollars"), [(4, 6), (5, 5)])
def test_replay_is_free_however_it_ends(level, dollars, ending):
    world = budgeted(level)
    world.do(c.FailRun(**world.start(), error="no", retryable=True, spent=usd(5)))
    world.do(c.FailRun(**next_attempt(world), error="no", retryable=True, **ending))
    assert world.account().spent == usd(dollars)


@pytest.mark.gate
@pytest.mark.parametrize(("level", "dollars"), [(4, 6), (5, 5)])
def test_replay_after_a_late_report_is_free(level, dollars):
    world = budgeted(level)
    lost = world.start()
    world.lose(lost)
    world.do(c.SettleRun(tenant="a", run=lost["run"], session=lost["session"], spent=usd(5)))
    world.do(c.CompleteRun(**next_attempt(world)))
    assert world.account().spent == usd(dollars)


@pytest.mark.gate
@pytest.mark.parametrize(("earlier", "dollars"), [(usd(1), 2), (None, 3)])
def test_replay_after_a_kill_is_free_if_the_job_reports(earlier, dollars):
    world = budgeted(5)
    world.spend(earlier)
    world.lose(world.start())
    world.do(c.CompleteRun(**next_attempt(world)))
    assert world.account().spent == usd(dollars)
