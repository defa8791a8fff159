"""A wake ends the delay of a deferral, and does nothing else."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.commands import DelaySource as Source
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Delivery, HolderLoss, Retry
from sidecar.core.kernel import results
from sidecar.core.kernel.costs import Cost
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.levels import required_level
from tests.core.budget_world import BudgetWorld
from tests.core.job_world import AGENT, DAY_MS, WHO, World
from tests.core.jobs.test_deferrals import scheduled

OPERATOR = Author("ann", Role.OPERATOR, "", "RetryOccurrence", "j")


def running(kind=World, **spec):
    world = kind(level=9, retry=Retry(jitter_percent=0), **spec)
    world.trigger()
    return world


def defer(world, after_ms=DAY_MS, source=Source.HANDLER, **more):
    world.fail(not_now=True, retry_after_ms=after_ms, delay_source=source, **more)


def wake(world, by=AGENT):
    assert isinstance(world.retry(by, wake=True), results.Done)


def wakes(world):
    return [entry for entry in world.row.steps if entry.what == "woken"]


@pytest.mark.parametrize("source", [Source.HANDLER, Source.PROVIDER])
def test_agent_ends_the_delay_and_attempts_and_deadline_stay(source):
    world = running(protected=True)
    defer(world, source=source)
    before = world.row
    wake(world)
    row = world.row
    assert (row.state, row.attempt, row.attempts_counted, row.retries) == (State.RUNNING, 2, 1, 0)
    assert row.start_by_ms == before.start_by_ms
    assert [(entry.identity, entry.actor, entry.reason) for entry in wakes(world)] == [("bot", "ann", "test")]


def test_sweeper_of_plain_retries_does_not_end_a_cooling_off_period():
    world = running()
    defer(world)
    before = world.row
    assert world.retry(OPERATOR).reason is results.Reason.OCCURRENCE_NOT_RETRYABLE
    assert world.row == before


@pytest.mark.parametrize("source", [Source.HANDLER, Source.UNKNOWN])
@pytest.mark.parametrize("after_ms", [0, DAY_MS])
def test_wake_just_before_the_deferral_counts_once(source, after_ms):
    world = running()
    wake(world)
    defer(world, after_ms, source)
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 2)
    defer(world)
    assert world.row.ready_ms == world.now_ms + DAY_MS


@pytest.mark.parametrize(
    "end",
    [
        {"not_now": True, "delay_source": Source.PROVIDER},
        {"not_now": True, "delay_source": Source.HANDLER, "provider_failed": True},
        {"not_now": False},
    ],
)
def test_stored_wake_shortens_only_the_own_deferral(end):
    world = running()
    wake(world)
    world.fail(retry_after_ms=30_000, **end)
    assert world.row.ready_ms == world.now_ms + 30_000


def cancel_deferred(world):
    defer(world)
    world.cancel()


def kill_deferred(world):
    defer(world)
    world.clear(world.switch(c.SwitchMode.KILL))


def hold(world):
    world.effect("pay", in_doubt=True)
    world.complete()


def ask(world):
    world.fail(actions=(c.ActionRequest("k", "send", "{}"),))
    assert world.row.question is not None


ENDS = {
    "succeeded": (World.complete, State.SUCCEEDED),
    "failed": (lambda world: world.fail(retryable=False), State.FAILED),
    "backing off": (World.fail, State.RETRYING),
    "awaiting approval": (ask, State.RETRYING),
    "cancelled": (cancel_deferred, State.CANCELLED),
    "killed": (kill_deferred, State.CANCELLED),
    "held": (hold, State.UNKNOWN),
    "skipped": (World.trigger, State.SKIPPED),
    "pending": (lambda world: world.trigger(payload=b"next"), State.PENDING),
}


@pytest.mark.parametrize("by", [AGENT, OPERATOR], ids=["agent", "operator"])
@pytest.mark.parametrize("case", ENDS)
def test_late_wake_changes_nothing(case, by):
    reach, state = ENDS[case]
    world = running()
    reach(world)
    before = world.row
    assert before.state is state
    wake(world, by)
    assert world.row == before


def test_stored_wake_does_not_repeat_at_most_once_work():
    world = World(level=9, delivery=Delivery.AT_MOST_ONCE, on_holder_loss=HolderLoss.SKIP, retry=Retry(attempts_max=1))
    world.trigger()
    wake(world)
    defer(world)
    assert (world.row.state, world.row.attempt) == (State.UNKNOWN, 1)


def pause(world):
    world.switch(c.SwitchMode.PAUSE)


def hold_limit(world):
    world.do(c.SetSharedLimit(tenant="t", name="api", runs_max=1, **WHO))
    world.do(c.HoldSharedLimit(tenant="t", name="api", for_ms=60_000, held_by="ann"))


@pytest.mark.parametrize("block", [pause, hold_limit])
@pytest.mark.parametrize("is_early", [False, True])
def test_woken_occurrence_passes_no_obstacle(block, is_early):
    world = World(level=9)
    world.define(limits=("api",))
    world.do(c.SetSharedLimit(tenant="t", name="api", runs_max=1, **WHO))
    world.trigger()
    block(world)
    for act in (wake, defer) if is_early else (defer, wake):
        act(world)
    assert (world.row.state, world.row.attempt, len(wakes(world))) == (State.RETRYING, 1, 1)
    assert world.machine.waits_for(world.row) is not None


def test_stored_wake_passes_no_approval():
    world = running()
    wake(world)
    ask(world)
    world.wait(60_000)
    assert (world.row.attempt, world.row.awaits_actions) == (1, True)


def test_stored_wake_saves_a_deferral_beyond_the_deadline():
    world = scheduled(level=9)
    wake(world)
    defer(world)
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 2)
    defer(world)
    wake(world)
    assert world.row.state is State.MISSED


def test_woken_occurrence_waits_for_its_budget():
    world = running(BudgetWorld, caps=Cost(usd_micros=100))
    defer(world, spent=Cost(usd_micros=100))
    wake(world)
    assert (world.row.attempt, world.row.wait.budget) == (1, ("t", "team"))


def test_repeated_wakes_store_nothing():
    world = running()
    pause(world)
    for end_run in (lambda: None, lambda: defer(world, source=Source.PROVIDER)):
        end_run()
        wake(world)
        before = world.row
        wake(world)
        assert world.row == before
    assert len(wakes(world)) == 2


def test_only_a_wake_needs_level_9():
    retry = c.RetryOccurrence(tenant="t", job="j", due_ms=1, sequence=1, **WHO)
    assert (required_level(retry), required_level(replace(retry, wake=True))) == (1, 9)
