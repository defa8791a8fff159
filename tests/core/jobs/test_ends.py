"""Attempts that only replayed, hand-overs, and successes with effects not done."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import EndCause
from sidecar.core.jobs.runs import ends
from sidecar.core.jobs.specification import Decision, Delivery, HolderLoss, Retry, Schedule, ScheduleKind
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Reason, TriggerRepeated
from tests.core.job_world import EPOCH_MS, WHO
from tests.core.replay_world import REJECTED, ReplayWorld

ONE_TRY = Retry(attempts_max=1, on_failure=False, on_timeout=False)


@pytest.mark.parametrize("how", [{}, {"retryable": False}, {"not_now": True, "retry_after_ms": 60_000}])
def test_replayed_errors_restart_at_no_cost(how):
    world = ReplayWorld(retry=ONE_TRY)
    world.fail(replayed_errors=True, **how)
    assert (world.row.state, world.row.attempt, world.row.attempts_counted) == (State.RUNNING, 2, 1)
    assert EndCause.REPLAYED in [each.cause for each in world.row.steps]


def test_only_consecutive_restarts_are_limited(monkeypatch):
    monkeypatch.setattr(ends, "RESTARTS_MAX", 2)
    world = ReplayWorld(retry=ONE_TRY)
    for attempts in (3, 6):
        for _ in range(3):
            world.step(str(world.row.attempt), b"")
            world.fail(replayed_errors=True)
        assert (world.row.state, world.row.attempt) == (State.FAILED, attempts)
        world.retry()


def test_doubt_holds_despite_replayed_errors():
    world = ReplayWorld()
    world.effect("pay", in_doubt=True)
    world.fail(replayed_errors=True)
    assert (world.row.held, world.row.attempts_counted) == (True, 0)


def test_at_most_once_restarts_only_after_an_operator():
    world = ReplayWorld(delivery=Delivery.AT_MOST_ONCE, on_holder_loss=HolderLoss.HOLD_FOR_PERSON, retry=ONE_TRY)
    world.fail(replayed_errors=True)
    assert world.row.state is State.FAILED
    world.retry(repeat_at_most_once=True)
    world.fail(replayed_errors=True)
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 3)


@pytest.mark.gate
@pytest.mark.parametrize("mode", c.SwitchMode)
def test_restart_obeys_switches_like_a_retry(mode):
    def state_after(**how):
        world = ReplayWorld()
        world.switch(mode)
        world.fail(**how)
        world.wait(60_000)
        return world.row.state

    assert state_after(replayed_errors=True) is state_after()


# ---- hand-overs


def hand_over(world, slots=0):
    world.serve(world.session, slots=slots, plain_keys=True)
    return world.do(
        c.FailRun(**world.holder, error="before pay", retryable=True, worker_stopped=True, handed_over=True)
    )


def test_hand_overs_count_against_no_limit(monkeypatch):
    for limit in ("RESTARTS_MAX", "DISTURBED_MAX", "DISTURBED_TOTAL_MAX"):
        monkeypatch.setattr(ends, limit, 1)
    world = ReplayWorld(retry=ONE_TRY)
    for _ in range(3):
        successor = world.join()
        result = hand_over(world)
        assert (result.retrying, result.retry_in_ms, world.holder["session"]) == (True, 0, successor)
        world.session = successor
    assert (world.row.attempt, world.row.attempts_counted, world.row.error) == (4, 1, "")


def test_handed_over_run_precedes_its_backlog():
    world = ReplayWorld()
    world.serve(world.session, slots=0)
    world.trigger(payload=b"later")
    world.created = world.first
    hand_over(world)
    world.serve(world.session, plain_keys=True)
    assert world.row.state is State.RUNNING


def test_worker_that_takes_runs_cannot_hand_over():
    world = ReplayWorld()
    hand_over(world, slots=1)
    assert (world.row.handed_over, world.row.disturbed) == (0, 1)


def test_at_most_once_run_is_not_handed_over():
    world = ReplayWorld(delivery=Delivery.AT_MOST_ONCE, on_holder_loss=HolderLoss.HOLD_FOR_PERSON, retry=ONE_TRY)
    hand_over(world)
    assert world.outcome == (State.UNKNOWN, "at most once: stopped", True)


@pytest.mark.gate
@pytest.mark.parametrize(("mode", "state"), [("PAUSE", "RETRYING"), ("DRAIN", "RUNNING"), ("KILL", "CANCELLED")])
def test_hand_over_obeys_switches(mode, state):
    world = ReplayWorld()
    world.join()
    world.switch(c.SwitchMode[mode])
    hand_over(world)
    assert world.row.state is State[state]


# ---- successes with effects not done


def succeed_partly(world):
    world.step("draft", b"text")
    world.page(1, b"errors")
    world.begin("pay")
    world.end("pay", **REJECTED)
    world.do(c.CompleteRun(**world.holder, result=b"1 of 2"))
    assert world.outcome == (State.SUCCEEDED, "effects_not_done: 1", False)
    return world


def test_operator_retries_a_partial_success():
    world = ReplayWorld()
    token = world.holder["token"]
    succeed_partly(world)
    assert (
        world.retry(Author(identity="bot", role=Role.AGENT, address="", call="RetryOccurrence")).reason
        is Reason.OCCURRENCE_PROTECTED
    )
    pause = world.switch(c.SwitchMode.PAUSE)
    world.retry()
    assert world.row.parked
    world.clear(pause)
    assert (world.row.payload, world.row.result, world.row.succeeded_token) == (b"input", b"", token)
    assert (world.pages, world.machine.steps_of(world.row)["draft"].result) == ([b"errors"], b"text")
    world.perform("pay")
    world.complete()
    assert (world.row.reason, world.row.payload, world.pages) == ("", None, [])
    assert world.machine.job("t", "j").succeeded == 1
    assert world.retry().reason is Reason.OCCURRENCE_NOT_RETRYABLE


def test_success_of_level_4_stays_final():
    world = ReplayWorld(level=4)
    world.effect("pay", error="no")
    world.complete()
    world.upgrade(5)
    assert world.retry().reason is Reason.OCCURRENCE_NOT_RETRYABLE


def test_eviction_of_the_payload_keeps_the_result():
    world = succeed_partly(ReplayWorld())
    world.do(c.SetQuotas(tenant="t", most=(("job_bytes", world.machine.counts()["job_bytes"]),), **WHO))
    world.trigger(payload=b"new")
    world.created = world.first
    assert (world.row.result, world.pages) == (b"1 of 2", [])
    assert dict(world.retry().facts)["cause"] == "records_gone"


def test_trigger_key_does_not_restart_a_partial_success():
    world = ReplayWorld()
    world.trigger(key="order")
    succeed_partly(world)
    assert isinstance(world.trigger(key="order"), TriggerRepeated)
    assert world.row.state is State.SUCCEEDED


def test_partial_success_is_retried_but_not_backfilled():
    world = ReplayWorld(schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=1_000))
    backfill = c.BackfillJob(tenant="t", name="j", revision=1, due_ms=(EPOCH_MS,), **WHO)
    ((_, sequence, _),) = world.do(backfill).due
    world.created = world.machine.occurrence("t", "j", EPOCH_MS, sequence)
    succeed_partly(world)
    assert world.do(backfill).due == ((EPOCH_MS, 0, "succeeded"),)
    world.retry()
    assert world.row.state is State.RUNNING


def test_retry_after_a_restore_doubts_the_undone_effect():
    world = succeed_partly(ReplayWorld())
    world.restore()
    world.retry()
    world.begin("pay")
    assert world.machine.effect_counts(world.row) == (1, 1)


def test_approved_call_that_never_happened_is_not_done():
    world = ReplayWorld()
    world.ask("rejected", "done", "tried", "forgotten")
    world.decide(Decision.REJECT)
    for _ in range(3):
        world.decide()
    world.perform("done")
    world.effect("tried", error="no")
    world.complete()
    assert world.row.reason == "effects_not_done: 2"
    assert [each.function for each in world.machine.unused_approvals(world.row)] == ["forgotten"]
    world.retry()
    assert len(world.machine.actions_of(world.row)) == 4
