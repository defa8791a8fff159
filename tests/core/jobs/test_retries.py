"""A retry continues the same occurrence, or is rejected with the cause."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Delivery, HolderLoss, Retry
from sidecar.core.kernel import results
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import BeginOutcome, Reason
from tests.core.job_world import DAY_MS, WHO, World

AGENT = Author("agent", Role.AGENT, "", "RetryOccurrence", "j")


def failed(**spec):
    world = World(**spec)
    world.trigger(payload=b"order 7")
    world.effect("ann")
    world.step("draft", b"text")
    world.do(c.CheckpointRun(**world.holder, state=b"after ann"))
    world.fail(retryable=False)
    assert world.row.state is State.FAILED
    return world


def cause(refused):
    assert refused.reason is Reason.OCCURRENCE_NOT_RETRYABLE
    return dict(refused.facts)["cause"]


def test_a_retry_keeps_the_key_payload_checkpoint_steps_and_effects():
    world = failed()
    key = world.key("ann")
    world.wait(20 * DAY_MS)
    world.session = world.join()
    world.retry()
    row = world.row
    assert (row.state, row.attempt, row.payload, row.checkpoint) == (State.RUNNING, 2, b"order 7", b"after ann")
    assert world.key("ann") == key
    assert world.machine.steps_of(row)["draft"].result == b"text"
    assert [world.begin(name).outcome for name in ("ann", "bob")] == [BeginOutcome.COMPLETED, BeginOutcome.NEW]


def test_manual_retry_resets_attempt_budget():
    world = World(retry=Retry(attempts_max=2, initial_ms=100))
    world.trigger()
    for last_attempt in (2, 4, 6):
        world.fail()
        world.wait(1_000)
        world.fail()
        assert (world.row.state, world.row.attempt) == (State.FAILED, last_attempt)
        world.retry()


@pytest.mark.gate
@pytest.mark.parametrize("mode", [c.SwitchMode.PAUSE, c.SwitchMode.DRAIN])
def test_a_retry_waits_for_the_end_of_a_pause(mode):
    world = failed()
    switch = world.switch(mode)
    world.retry()
    assert world.row.state is State.PENDING
    world.clear(switch)
    assert world.row.state is State.RUNNING


def test_operator_can_retry_killed_work_after_kill_is_cleared():
    world = World()
    world.leave()
    world.trigger(payload=b"order 7")
    switch = world.switch(c.SwitchMode.KILL)
    assert world.machine.effective_switch("t", "j").cancelled == 1
    assert world.retry().reason is Reason.SWITCHED_OFF
    world.clear(switch)
    world.join()
    assert world.retry(AGENT).reason is Reason.OCCURRENCE_PROTECTED
    world.retry()
    assert (world.row.state, world.row.payload) == (State.RUNNING, b"order 7")


def test_an_agent_may_retry_a_failure_once():
    world = failed()
    assert world.retry(AGENT, attempt=2).reason is Reason.ATTEMPT_STALE
    assert isinstance(world.retry(AGENT, attempt=1), results.Done)
    assert cause(world.retry(AGENT)) == "state"
    world.complete()
    assert cause(world.retry()) == "state"
    assert (world.row.payload, world.row.checkpoint) == (None, b"")


def test_at_most_once_retry_needs_operator_confirmation():
    world = failed(delivery=Delivery.AT_MOST_ONCE, on_holder_loss=HolderLoss.SKIP, retry=Retry(attempts_max=1))
    assert cause(world.retry()) == "at_most_once"
    assert world.retry(AGENT, repeat_at_most_once=True).reason is Reason.OCCURRENCE_PROTECTED
    world.retry(repeat_at_most_once=True)
    assert world.row.state is State.RUNNING


def test_retry_is_rejected_while_effects_are_in_doubt():
    world = World()
    world.trigger()
    world.effect("ann", in_doubt=True)
    world.complete()
    assert cause(world.retry()) == "effect_in_doubt"


def test_evicted_payload_makes_retry_fail():
    world = World(limits=c.Limits(job_bytes_max=10_000))
    first = world.trigger(payload=b"x" * 3_000)
    for _ in range(5):
        world.fail(retryable=False)
        assert isinstance(world.trigger(payload=b"x" * 3_000), results.OccurrenceCreated)
    world.created = first
    assert cause(world.retry()) == "records_gone"


def test_an_occurrence_that_has_left_the_history_is_not_found():
    world = failed(history_age_ms=DAY_MS)
    world.wait(DAY_MS)
    assert world.retry().reason is Reason.OCCURRENCE_NOT_FOUND


def test_a_backfill_of_the_same_due_time_supersedes_a_retry():
    world = World()
    backfill = c.BackfillJob(tenant="t", name="j", revision=1, due_ms=(5_000,), **WHO)
    first = world.do(backfill).due[0][1]
    world.created = results.OccurrenceCreated(due_ms=5_000, sequence=first, revision=0)
    world.fail(retryable=False)
    world.do(backfill)
    assert cause(world.retry()) == "superseded"


@pytest.mark.gate
@pytest.mark.parametrize("nothing_since_backup", [False, True])
def test_after_a_restore_unrecorded_effects_are_in_doubt(nothing_since_backup):
    world = failed()
    world.restore()
    world.retry(nothing_since_backup=nothing_since_backup)
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")
    assert world.begin("ann").outcome is BeginOutcome.COMPLETED
    assert world.begin("bob").outcome is (BeginOutcome.NEW if nothing_since_backup else BeginOutcome.UNKNOWN)
    if not nothing_since_backup:
        world.complete()
        assert world.outcome == (State.UNKNOWN, "effect_in_doubt", True)
        world.settle("bob")
        assert world.begin("bob").outcome is BeginOutcome.NEW


def test_work_that_is_accepted_after_a_restore_has_no_doubts():
    world = failed()
    world.restore()
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")
    world.trigger()
    assert world.begin("ann").outcome is BeginOutcome.NEW


@pytest.mark.parametrize(("level", "failures"), [(9, 1), (10, 0)])
def test_retried_occurrence_counts_once(level, failures):
    world = failed(level=level)
    world.retry()
    world.do(c.CompleteRun(**world.holder))
    job = world.machine.job("t", "j")
    assert (job.succeeded, job.failed) == (1, failures)


def test_retry_withdraws_a_failure_that_ended_while_the_clock_was_behind():
    world = World(level=10)
    world.trigger()
    world.clock_error_ms = -5_000
    world.fail(retryable=False)
    world.retry()
    assert world.machine.job("t", "j").failed == 0


@pytest.mark.parametrize(("level", "clock_error_ms"), [(9, 0), (10, 0), (10, -5_000)])
def test_retry_of_a_deleted_jobs_failure_keeps_its_successors(level, clock_error_ms):
    world = failed(level=level)
    old = world.row
    world.delete()
    world.clock_error_ms = clock_error_ms
    world.define()
    if level < 10:
        world.upgrade(10)
    world.clock_error_ms = 0
    world.trigger()
    world.fail(retryable=False)
    result = world.do(c.RetryOccurrence(tenant="t", job="j", due_ms=old.due_ms, sequence=old.sequence, **WHO))
    assert isinstance(result, results.Done)
    assert world.machine.job("t", "j").failed == 1
