"""Effects in doubt, steps, at-most-once runs and key formats, in the state machine."""

import random

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.coordination.restored import Restored
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause, Waiting
from sidecar.core.jobs.specification import Delivery, HolderLoss, Retry
from sidecar.core.kernel import results
from tests.core.job_world import DAY_MS, WHO, World

HELD = (State.UNKNOWN, "effect_in_doubt", True)


def in_doubt(**spec):
    world = World(**spec)
    world.trigger()
    world.effect("ann", in_doubt=True)
    return world


def time_out(world):
    world.wait(world.machine.run(world.row.run).timeout_ms)
    world.do(c.AcknowledgeInterrupt(**world.holder))


@pytest.mark.gate
@pytest.mark.parametrize("end", [World.complete, World.fail, lambda world: world.fail(retryable=False), time_out])
def test_a_doubt_holds_the_occurrence_and_uses_no_attempt(end):
    world = in_doubt(retry=Retry(attempts_max=1), timeout_ms=60_000, pause_after_failures=1)
    world.effect("bob", in_doubt=True)
    end(world)
    assert (world.outcome, world.row.attempts_counted) == (HELD, 0)
    world.settle("ann", c.Resolution.COMPLETED)
    assert world.outcome == HELD
    world.settle("bob")
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 2)
    assert [world.begin(name).outcome for name in ("ann", "bob")] == [
        results.BeginOutcome.COMPLETED,
        results.BeginOutcome.NEW,
    ]


def test_deferred_occurrence_still_waits_after_its_effect_is_resolved():
    world = World()
    world.leave()
    world.trigger()
    world.wait(31 * DAY_MS - 10_000)  # the deferral will end after the starting deadline
    world.session = world.join()
    world.effect("ann", in_doubt=True)
    world.fail(not_now=True, retry_after_ms=60_000)
    assert world.outcome == HELD
    world.settle("ann")
    assert world.machine.waits_for(world.row) == Waiting(WaitCause.TIME)
    world.wait(60_000)
    assert world.row.state is State.RUNNING


def test_later_occurrences_run_while_one_is_held():
    world = in_doubt()
    world.complete()
    world.trigger()
    world.complete()
    assert world.row.state is State.SUCCEEDED


def test_next_attempt_continues_past_crashed_effect():
    world = World()
    world.trigger()
    world.begin("ann")
    world.leave()
    world.session = world.join()
    assert world.begin("ann").outcome is results.BeginOutcome.UNKNOWN
    world.effect("bob")
    world.complete()
    assert world.outcome == HELD


@pytest.mark.slow
@pytest.mark.parametrize(("progresses", "attempts"), [(False, 10), (True, 100)])
def test_repeated_worker_loss_fails_sooner_without_progress(progresses, attempts):
    world = World()
    world.trigger()
    while world.row.state is State.RUNNING:
        world.step(str(world.row.attempt if progresses else 0), b"")
        world.leave()
        world.session = world.join()
        world.wait(120_000)
    assert (world.row.reason, world.row.attempt) == ("holder_lost: workers lost too often", attempts)


def test_effect_resolved_during_run_causes_another_attempt():
    world = in_doubt()
    world.settle("ann")
    world.complete()
    assert (world.row.state, world.row.attempt, world.row.attempts_counted) == (State.RUNNING, 2, 1)
    world.effect("ann")
    world.complete()
    assert world.row.state is State.SUCCEEDED


def test_doubt_in_release_0_2_0_format_holds_occurrence():
    world = World()
    world.trigger()
    world.effect("ann", error="interrupted (CancelledError)")
    world.fail()
    assert world.outcome == HELD


def test_killed_occurrence_is_cancelled_once_its_effect_is_resolved():
    world = in_doubt()
    switch = world.switch(c.SwitchMode.KILL)
    world.do(c.AcknowledgeInterrupt(**world.holder))
    assert world.outcome == (State.UNKNOWN, "effect_in_doubt: cancelled", True)
    world.do(c.ClearSwitch(tenant="t", switch=switch, **WHO))
    world.settle("ann")
    assert world.outcome == (State.CANCELLED, "killed", False)


def test_resolved_occurrence_does_not_start_under_pause_or_kill():
    paused = in_doubt()
    killed = in_doubt()
    for world, mode in ((paused, c.SwitchMode.PAUSE), (killed, c.SwitchMode.KILL)):
        world.complete()
        switch = world.switch(mode)
        world.settle("ann")
        assert not world.row.run
        world.do(c.ClearSwitch(tenant="t", switch=switch, **WHO))
    assert paused.row.state is State.RUNNING
    assert killed.outcome == (State.UNKNOWN, "effects_settled: killed", True)


def test_a_restored_occurrence_does_not_continue_by_itself():
    world = in_doubt()
    world.complete()
    world.machine.mark_restored(Restored("ann", "restored"))
    world.wait(1)
    world.settle("ann")
    assert world.outcome == (State.UNKNOWN, "restored", True)


ONCE = {"delivery": Delivery.AT_MOST_ONCE, "on_holder_loss": HolderLoss.HOLD_FOR_PERSON, "retry": Retry(attempts_max=1)}


@pytest.mark.parametrize(("how", "word"), [("not_now", "deferred"), ("worker_stopped", "stopped")])
def test_at_most_once_reruns_only_if_nothing_done_or_on_request(how, word):
    world = World(**ONCE)
    world.trigger()
    world.fail(**{how: True}, nothing_done=True)
    world.wait(5_000)
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 2)
    world.fail(**{how: True})
    world.wait(60_000)
    assert world.outcome == (State.UNKNOWN, f"at most once: {word}", True)
    world.resume()
    assert world.row.state is State.RUNNING


def test_at_most_once_does_not_continue_when_its_doubts_are_settled():
    world = in_doubt(**ONCE)
    world.complete()
    world.settle("ann")
    assert world.outcome == (State.UNKNOWN, "effects_settled: at most once", True)


def test_held_occurrence_keeps_steps_and_effects_past_retention():
    world = in_doubt()
    world.effect("bob")
    world.step("draft", b"text")
    world.complete()
    world.wait(400 * DAY_MS)
    world.session = world.join()
    world.settle("ann", c.Resolution.COMPLETED)
    assert world.begin("bob").outcome is results.BeginOutcome.COMPLETED
    assert world.machine.steps_of(world.row)["draft"].result == b"text"
    world.complete()
    assert world.machine.steps_of(world.row)["draft"].result is None
    world.wait(31 * DAY_MS)
    assert [world.machine.counts()[kind] for kind in ("records", "record_bytes", "step_bytes")] == [0, 0, 0]


def test_full_step_store_evicts_only_finished_steps():
    world = World(replace(c.Limits(), step_bytes_max=2_000))
    world.trigger()
    world.step("old", b"x" * 1_000)
    world.complete()
    finished = world.row
    world.trigger()
    assert isinstance(world.step("first", b"x" * 1_600), results.Done)
    assert not world.machine.steps_of(finished)
    assert world.step("second", b"x" * 1_600).reason is results.Reason.STEPS_FULL
    assert world.begin("ann").outcome is results.BeginOutcome.NEW
    world.step("first", b"other")
    assert world.machine.steps_of(world.row)["first"].result == b"x" * 1_600


def test_legacy_key_format_is_used_while_old_client_serves_job():
    world = World()
    world.join(plain_keys=False)
    world.trigger()
    assert (world.holder["session"], world.row.slash_keys) == (world.session, True)


@pytest.mark.parametrize("new_client_returns", [True, False])
def test_old_client_never_continues_occurrence_with_new_key_format(new_client_returns):
    world = World(starting_deadline_ms=60_000)
    world.trigger()
    world.join(plain_keys=False)
    world.leave()
    assert world.machine.waits_for(world.row) == Waiting(WaitCause.NEWER_CLIENT)
    if new_client_returns:
        session = world.join()
        assert (world.holder["session"], world.row.slash_keys) == (session, False)
    else:
        world.wait(60_000)
        assert world.outcome == (State.UNKNOWN, "key_format", True)


@pytest.mark.parametrize("seed", range(8))
@pytest.mark.gate
def test_occurrence_succeeds_only_if_each_effect_happened_once(seed):
    chance = random.Random(seed)
    world = World(retry=Retry(attempts_max=20))
    happened = []
    world.trigger()

    def settle_one():
        doubts = [each.key[-1] for each in world.machine.effects_of(world.row) if each.state.name == "UNKNOWN"]
        if doubts:
            name = chance.choice(doubts)
            world.settle(name, c.Resolution.COMPLETED if name in happened else c.Resolution.RETRY)

    def attempt():
        for name in "abcde":
            if chance.random() < 0.2:
                settle_one()
            begun = world.begin(name)
            if begun.outcome is not results.BeginOutcome.NEW:
                continue
            about = {"tenant": "t", "key": world.key(name), "session": world.session, "attempt": begun.attempt}
            fate = chance.choice(["done", "done", "late", "lost", "crash", "deferred"])
            happened.extend([name] if fate in ("done", "late", "crash") else [])
            if fate == "crash":
                world.leave()
                world.session = world.join()
                return
            if fate == "deferred":
                world.do(c.FailRecord(**about, retryable=True))
                world.fail(not_now=True)
                return
            doubt = c.FailRecord(**about, retryable=False, in_doubt=True)
            world.do(c.CompleteRecord(**about) if fate == "done" else doubt)
        world.complete()

    for _ in range(200):
        if world.row.state is State.RUNNING:
            attempt()
        elif world.row.held:
            settle_one()
        elif world.row.state is State.RETRYING:
            world.wait(5_000)
    assert (world.row.state, sorted(happened)) == (State.SUCCEEDED, list("abcde"))


@pytest.mark.parametrize(("nothing_done", "state"), [(True, State.RUNNING), (False, State.FAILED)])
def test_a_run_that_timed_out_before_its_start_uses_no_attempt(nothing_done, state):
    world = World(**ONCE, timeout_ms=60_000)
    world.trigger()
    world.wait(60_000)
    world.fail(worker_stopped=True, nothing_done=nothing_done)
    assert world.row.state is state


def test_timeout_before_start_fails_run_of_deleted_job():
    world = World(timeout_ms=1_000)
    world.trigger()
    world.wait(1_000)
    since_ms = world.machine.job("t", "j").settled_ms
    never_due = c.Settlement(tenant="t", name="j", revision=1, settled_ms=since_ms, through_ms=since_ms, next_due_ms=0)
    world.do(c.SettleDue(settlements=(never_due,)))
    world.do(c.DeleteJob(tenant="t", name="j", actor="ann", reason="not needed"))
    assert world.machine.job("t", "j") is None
    world.fail(worker_stopped=True, nothing_done=True)
    assert (world.row.state, world.row.reason) == (State.FAILED, "timeout")
