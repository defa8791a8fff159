"""Cancelling one occurrence, in every state."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.coordination.record_rows import RecordState
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import ApprovalPolicy, Delivery, HolderLoss, Retry
from sidecar.core.kernel.results import Reason
from tests.core.job_world import AGENT, DAY_MS, WHO, World

CANCELLED = (State.CANCELLED, "cancelled", False)
IN_DOUBT = (State.UNKNOWN, "effect_in_doubt: cancelled", True)
ONCE = {"delivery": Delivery.AT_MOST_ONCE, "on_holder_loss": HolderLoss.HOLD_FOR_PERSON, "retry": Retry(attempts_max=1)}


def triggered(**spec):
    world = World(level=8, **spec)
    world.trigger(payload=b"first")
    return world


def acknowledge(world):
    world.do(c.AcknowledgeInterrupt(**world.holder))


def ask(world):
    world.fail(actions=(c.ActionRequest("a", "send", "{}"), c.ActionRequest("b", "send", "{}")))


def finish_effect(world):
    world.do(c.CompleteRecord(tenant="t", key=world.key("mail"), session=world.session, attempt=1))


WAITS = {
    "queued": ({}, lambda world: world.trigger(payload=b"second")),
    "deferred": ({}, lambda world: world.fail(not_now=True, retry_after_ms=60_000)),
    "retrying": ({}, World.fail),
    "lost worker": ({}, World.leave),
    "actions": ({}, ask),
    "approval": ({"approval": ApprovalPolicy()}, lambda world: None),
    "budget": ({"budget": "missing"}, lambda world: None),
    "held before its start": ({"budget": "missing"}, lambda world: world.wait(32 * DAY_MS)),
}


@pytest.mark.parametrize(("spec", "prepare"), WAITS.values(), ids=WAITS)
def test_waiting_occurrence_ends_at_once(spec, prepare):
    world = triggered(**spec)
    prepare(world)
    world.cancel()
    assert world.outcome == CANCELLED
    assert not world.machine.count_approvals({"t"})
    assert ("cancelled", "ann") in [(each.what, each.actor) for each in world.row.steps]
    assert world.retry(AGENT).reason is Reason.OCCURRENCE_PROTECTED


def test_cancelling_during_a_sweep_leaves_the_others_queued(monkeypatch):
    monkeypatch.setattr(sweeps, "ROWS_PER_SLICE", 1)
    world = triggered()
    for _ in range(3):
        world.trigger(payload=b"later")
    world.switch(c.SwitchMode.PAUSE)
    world.cancel()
    world.wait(1_000)
    states = [row.state for row in world.machine.recent_occurrences("t", "j", 9)]
    assert states == [State.CANCELLED, State.PENDING, State.PENDING, State.RUNNING]


def test_started_effect_may_finish():
    world = triggered()
    world.begin("mail")
    world.cancel()
    assert world.machine.run(world.row.run).interrupt_cause == "cancelled"
    finish_effect(world)
    acknowledge(world)
    assert world.outcome == CANCELLED


def test_effect_that_outlasts_the_grace_period_holds_until_it_ends():
    world = triggered()
    world.begin("mail")
    world.cancel()
    world.wait(10_000)
    assert world.outcome == (State.UNKNOWN, "cancelled: no acknowledgement", True)
    finish_effect(world)
    assert world.outcome == CANCELLED


def test_kill_counts_the_end_of_a_cancelled_run():
    world = triggered()
    world.cancel()
    kill = world.switch(c.SwitchMode.KILL)
    world.wait(10_000)
    switch = world.machine.switch("t", kill)
    assert (switch.runs_at_set, switch.runs_ended, switch.runs_unacknowledged) == (1, 1, 1)


def test_no_retry_follows_a_timeout():
    world = triggered(timeout_ms=1_000)
    world.wait(1_000)
    world.cancel()
    acknowledge(world)
    assert world.outcome == CANCELLED


@pytest.mark.parametrize("resolution", [c.Resolution.RETRY, c.Resolution.COMPLETED])
@pytest.mark.parametrize("end", [World.fail, World.leave])
@pytest.mark.parametrize("cancels_first", [True, False])
def test_doubt_is_held_and_then_cancelled(cancels_first, end, resolution):
    world = triggered()
    world.effect("mail", in_doubt=True)
    for action in (World.cancel, end) if cancels_first else (end, World.cancel):
        action(world)
    assert world.outcome == IN_DOUBT
    world.settle("mail", resolution)
    assert world.outcome == CANCELLED


@pytest.mark.parametrize("end", [World.complete, World.fail, World.leave, World.restore])
def test_outcome_and_hold_for_unrecorded_work_stay(end):
    world = triggered(**ONCE)
    world.do(c.DeliverRun(**world.holder))
    end(world)
    before = world.row
    world.cancel()
    assert world.row == before


def test_other_tenant_finds_no_occurrence():
    world = triggered()
    command = c.CancelOccurrence(tenant="u", job="j", due_ms=world.row.due_ms, sequence=world.row.sequence, **WHO)
    assert world.do(command).reason is Reason.OCCURRENCE_NOT_FOUND


def replace_worker(world):
    world.leave()
    world.session = world.join(follows_paths=True)


def take_random_step(world, chance):
    steps = [replace_worker, lambda world: world.wait(chance.choice([2_000, 11_000]))]
    record = world.machine.record("t", world.key("mail"))
    if world.row.run:
        steps += [World.fail, ask, acknowledge, lambda world: world.fail(not_now=True)]
        steps += [lambda world: world.begin("mail")] * 4
    if record is not None:
        steps.append(finish_effect if record.state is RecordState.IN_PROGRESS else lambda world: world.settle("mail"))
    chance.choice(steps)(world)


@pytest.mark.parametrize("seed", range(25))
def test_cancelled_occurrence_never_starts_again_or_hides_an_effect(seed):
    chance = random.Random(seed)
    world = triggered(timeout_ms=1_500, retry=Retry(attempts_max=100))
    for _ in range(chance.randrange(5)):
        take_random_step(world, chance)
    world.cancel()
    attempt = world.row.attempt
    for _ in range(5):
        take_random_step(world, chance)
        assert world.row.attempt == attempt
        assert world.row.state in (State.RUNNING, State.CANCELLED, State.UNKNOWN)
        states = {each.state for each in world.machine.effects_of(world.row)}
        assert world.row.run or world.row.held == bool(states & {RecordState.IN_PROGRESS, RecordState.UNKNOWN})
