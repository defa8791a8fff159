"""Triggers, backfills and one-shot jobs stay queued, or are held for review. They are never dropped."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.extensions.budgets.specification import BudgetSpec, Cap, WhenSpent, Window
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.occurrence_rows import progress_key
from sidecar.core.jobs.specification import (
    ApprovalCondition,
    ApprovalPolicy,
    Decision,
    HolderLoss,
    Overlap,
    Retry,
    Schedule,
    ScheduleKind,
)
from sidecar.core.kernel import results
from sidecar.core.kernel.costs import Unit
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO, World

DUE_MS = EPOCH_MS + 10_000
ONE_SHOT = Schedule(kind=ScheduleKind.ONCE, at_ms=DUE_MS)


def settle_one_shot(world, **outcome):
    world.wait(10_000)
    job = world.machine.job("t", "j")
    outcome = outcome or {"due": (c.Due(due_ms=DUE_MS),)}
    where = {"tenant": "t", "name": "j", "revision": job.revision, "settled_ms": job.settled_ms}
    world.do(c.SettleDue(settlements=(c.Settlement(**where, through_ms=DUE_MS, next_due_ms=0, **outcome),)))
    world.created = results.OccurrenceCreated(due_ms=DUE_MS, sequence=0, revision=0)


@pytest.fixture(params=["trigger", "payload", "backfill", "one-shot"])
def kind(request):
    return request.param


@pytest.fixture
def queued(kind):
    return queue(kind)


def queue(kind, **options):
    """Return a cluster with one accepted occurrence, and no worker."""
    world = World(starting_deadline_ms=5_000, schedule=ONE_SHOT, **options)
    world.leave()
    if kind == "one-shot":
        settle_one_shot(world)
    elif kind == "backfill":
        ((due_ms, sequence, _),) = world.do(c.BackfillJob(tenant="t", name="j", revision=1, due_ms=(5,), **WHO)).due
        world.created = results.OccurrenceCreated(due_ms=due_ms, sequence=sequence, revision=0)
    else:
        world.trigger(payload=b"order 7" if kind == "payload" else None)
    assert world.row.state is State.PENDING
    return world


@pytest.mark.gate
@pytest.mark.parametrize("mode", [c.SwitchMode.PAUSE, c.SwitchMode.DRAIN])
def test_queued_work_outlasts_any_switch(queued, mode):
    switch = queued.switch(mode)
    fleet = queued.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="", job="", **WHO)).switch
    queued.wait(100 * DAY_MS)
    queued.join()
    queued.clear(switch)
    assert queued.row.state is State.PENDING
    queued.clear(fleet, tenant="")
    assert queued.row.state is State.RUNNING


@pytest.mark.gate
def test_queued_work_outlasts_starting_deadline(queued):
    queued.wait(30 * DAY_MS)
    queued.join()
    assert queued.row.state is State.RUNNING


@pytest.mark.gate
def test_queued_work_is_held_after_31_days(queued):
    queued.wait(32 * DAY_MS)
    assert queued.outcome == (State.UNKNOWN, "starting_deadline: no worker", True)
    queued.join()
    queued.retry()
    assert queued.row.state is State.RUNNING


@pytest.mark.gate
@pytest.mark.parametrize("mode", [None, *c.SwitchMode])
def test_restore_holds_queued_work_and_stops_fleet(queued, mode):
    if mode is not None:
        queued.do(c.SetSwitch(mode=mode, tenant="", job="", expires_after_ms=15_000, **WHO))
    queued.restore()
    queued.wait(DAY_MS)
    killed = mode is c.SwitchMode.KILL
    assert queued.machine.effective_switch("t", "j").mode is (mode if killed else c.SwitchMode.PAUSE)
    assert killed or queued.outcome == (State.UNKNOWN, "restored", True)


def test_a_one_shot_that_is_due_during_a_pause_runs_afterwards():
    world = World(schedule=ONE_SHOT)
    switch = world.switch(c.SwitchMode.PAUSE)
    settle_one_shot(world)
    assert world.row.state is State.PENDING
    world.clear(switch)
    assert world.row.state is State.RUNNING


def test_a_one_shot_waits_for_a_manual_run_of_its_job():
    world = World(schedule=ONE_SHOT)
    world.trigger()
    manual = world.holder
    settle_one_shot(world)
    world.wait(5_000)
    world.do(c.CompleteRun(**manual))
    assert world.row.state is State.RUNNING


def test_a_one_shot_that_is_too_late_to_catch_up_on_is_held():
    world = World(schedule=ONE_SHOT)
    settle_one_shot(
        world, missed=(c.Missed(first_due_ms=DUE_MS, last_due_ms=DUE_MS, count=1, reason="catch_up_window"),)
    )
    assert world.outcome == (State.UNKNOWN, "catch_up_window", True)


def test_auto_pause_and_manual_trigger_keep_queued_work():
    world = World(pause_after_failures=1, retry=Retry(attempts_max=1))
    first, *rest = [world.trigger(payload=b"%d" % number) for number in range(4)]
    world.created = first
    world.fail()
    switch = world.machine.effective_switch("t", "j").switch
    world.trigger(despite_pause=True)
    world.complete()
    assert [world.machine.occurrence("t", "j", each.due_ms, each.sequence).state for each in rest] == [
        State.PENDING
    ] * 3
    world.clear(switch)
    for world.created in rest:
        world.complete()
        assert world.row.state is State.SUCCEEDED


def test_cancel_running_policy_spares_queued_work():
    world = World(overlap=Overlap.CANCEL_RUNNING)
    world.leave()
    first = world.trigger(payload=b"order 7")
    world.trigger()
    world.created = first
    assert world.row.state is State.PENDING


def test_one_shot_due_during_pause_does_not_cancel_run():
    world = World(schedule=ONE_SHOT, overlap=Overlap.CANCEL_RUNNING)
    world.trigger()
    run = world.row.run
    world.switch(c.SwitchMode.PAUSE)
    settle_one_shot(world)
    assert world.machine.run(run).interrupt_cause == ""


@pytest.mark.gate
@pytest.mark.parametrize("rollback", [False, True])
def test_queued_work_survives_schedule_change(queued, rollback):
    queued.switch(c.SwitchMode.PAUSE)
    later = Schedule(kind=ScheduleKind.ONCE, at_ms=DUE_MS + 9 * DAY_MS)
    if queued.row.sequence:
        created = queued.created
        settle_one_shot(queued)
        queued.created = created
    assert isinstance(queued.define(schedule=later, starting_deadline_ms=5_000), results.JobsApplied)
    if rollback:
        job = queued.machine.job("t", "j")
        where = {"tenant": "t", "name": "j", "revision": job.revision, "settled_ms": job.settled_ms}
        settlement = c.Settlement(**where, through_ms=job.settled_ms, next_due_ms=later.at_ms)
        queued.do(c.SettleDue(settlements=(settlement,)))
        assert isinstance(queued.do(c.RollbackJob(tenant="t", name="j", to_revision=1, **WHO)), results.JobRolledBack)
    drain = queued.switch(c.SwitchMode.DRAIN)
    queued.wait(DAY_MS)
    queued.clear(drain)
    queued.join()
    assert queued.row.state is State.RUNNING


@pytest.mark.gate
def test_an_upgrade_extends_the_deadline_of_queued_work(kind):
    world = queue(kind, level=2)
    world.upgrade()
    world.wait(30 * DAY_MS)
    world.join()
    assert world.row.state is State.RUNNING


def test_upgrade_queues_overlapping_one_shot():
    world = World(level=2, schedule=ONE_SHOT)
    world.trigger()
    manual = world.holder
    settle_one_shot(world)
    world.upgrade()
    world.wait(5_000)
    world.do(c.CompleteRun(**manual))
    assert world.row.state is State.RUNNING


def test_upgrade_accepts_one_shot_with_unknown_outcome():
    world = World(level=2, schedule=ONE_SHOT, on_holder_loss=HolderLoss.HOLD_FOR_PERSON, starting_deadline_ms=5_000)
    settle_one_shot(world)
    world.leave()
    assert world.row.state is State.UNKNOWN
    world.upgrade()
    world.resume()
    world.wait(30 * DAY_MS)
    world.join()
    assert world.row.state is State.RUNNING and world.row.one_shot


def test_full_occurrence_table_still_accepts_one_shot():
    world = World(c.Limits(occurrences_max=2), schedule=ONE_SHOT)
    world.leave()
    while isinstance(world.trigger(payload=b"order 7"), results.OccurrenceCreated):
        assert world.machine.counts()["occurrences"] <= 2
    settle_one_shot(world)
    assert world.row.state is State.PENDING


def test_a_job_with_a_held_one_shot_is_not_evicted_for_a_new_job():
    world = World(c.Limits(jobs_max=1), schedule=ONE_SHOT, remove_when_over=True)
    settle_one_shot(world, missed=(c.Missed(DUE_MS, DUE_MS, 1, "catch_up_window"),))
    assert world.define("other").reason is results.Reason.JOBS_FULL
    world.retry()
    world.complete()
    assert isinstance(world.define("other"), results.JobsApplied)


@pytest.mark.gate
def test_deferral_past_deadline_holds_queued_work(queued):
    queued.wait(31 * DAY_MS - 60_000)
    queued.join()
    queued.fail(not_now=True, retry_after_ms=120_000)
    assert (queued.row.state, queued.row.held) == (State.UNKNOWN, True)


# ---- budgets and approvals


def set_budget(world, amount, policy):
    spec = BudgetSpec(caps=(Cap(Unit.TOKENS, Window.DAY, amount),), when_spent=policy)
    world.do(c.SetBudget(tenant="t", name="b", spec=spec, actor="ann", offsets=((0, 0),)))


def queue_over_budget(kind, policy):
    world = queue(kind, budget="b", estimated_tokens=50)
    set_budget(world, 10, policy)
    world.session = world.join()
    assert world.row.state is State.PENDING
    return world


def decide(world, decision):
    world.do(c.DecideApproval(tenant="t", approval=world.row.question.approval, decision=decision, actor="ann"))


@pytest.mark.gate
@pytest.mark.parametrize("policy", [WhenSpent.SKIP, WhenSpent.WAIT])
def test_queued_work_waits_for_exhausted_budget(kind, policy):
    world = queue_over_budget(kind, policy)
    world.wait(20 * DAY_MS)
    world.join()
    assert world.row.state is State.PENDING
    set_budget(world, 100, policy)
    assert world.row.state is State.RUNNING


@pytest.mark.gate
@pytest.mark.parametrize("policy", list(WhenSpent))
def test_queued_work_is_held_if_budget_never_allows_it(kind, policy):
    world = queue_over_budget(kind, policy)
    world.wait(32 * DAY_MS)
    assert (world.row.state, world.row.held) == (State.UNKNOWN, True)
    world.join()
    world.retry()
    assert world.row.state is State.PENDING
    set_budget(world, 100, policy)
    assert world.row.state is State.RUNNING


@pytest.mark.gate
def test_operator_can_reject_request_to_exceed_budget(kind):
    world = queue_over_budget(kind, WhenSpent.ASK)
    decide(world, Decision.REJECT)
    assert world.outcome == (State.SKIPPED, "rejected: by ann", False)


@pytest.mark.gate
def test_budget_raise_during_pause_does_not_start_work(kind):
    world = queue_over_budget(kind, WhenSpent.SKIP)
    switch = world.switch(c.SwitchMode.PAUSE)
    set_budget(world, 100, WhenSpent.SKIP)
    assert world.row.state is State.PENDING
    world.clear(switch)
    assert world.row.state is State.RUNNING


@pytest.mark.gate
@pytest.mark.parametrize("by_default", [False, True])
def test_an_approval_during_a_pause_takes_effect_after_the_pause(kind, by_default):
    world = queue(
        kind, approval=ApprovalPolicy(required=ApprovalCondition.ALWAYS, within_ms=60_000, otherwise=Decision.APPROVE)
    )
    switch = world.switch(c.SwitchMode.PAUSE)
    if not by_default:
        decide(world, Decision.APPROVE)
    world.wait(60_000)
    world.wait(100 * DAY_MS)
    world.join()
    assert (world.row.state, world.row.question) == (State.PENDING, None)
    world.clear(switch)
    assert world.row.state is State.RUNNING


@pytest.mark.gate
def test_resume_neither_approves_nor_extends_approval_request(kind):
    world = queue(
        kind, approval=ApprovalPolicy(required=ApprovalCondition.ALWAYS, within_ms=60_000, otherwise=Decision.REJECT)
    )
    world.join()
    world.clear(world.switch(c.SwitchMode.PAUSE))
    assert world.row.question is not None
    world.wait(60_000)
    assert world.outcome == (State.MISSED, "not_approved", False)
    world.retry()
    assert world.row.question is not None


@pytest.mark.gate
def test_history_limit_keeps_killed_payloads_retryable():
    world = World(history_count=2)
    world.leave()
    queued = [world.trigger(payload=b"%d" % number) for number in range(5)]
    world.clear(world.switch(c.SwitchMode.KILL))
    world.join()
    for number, world.created in enumerate(queued):
        world.retry()
        assert (world.row.state, world.row.payload) == (State.RUNNING, b"%d" % number)
        world.complete()


@pytest.mark.parametrize(("level", "kept"), [(3, [b"2"]), (4, [b"0", b"1", b"2"])])
def test_history_limit_keeps_payloads_of_unknown_outcome(level, kept):
    world = World(level=level, history_count=1, timeout_ms=1_000, interrupt_grace_ms=100, retry=Retry(attempts_max=1))
    for number in range(3):
        world.trigger(payload=b"%d" % number)
        world.wait(1_000)
        world.wait(100)
        assert world.outcome == (State.UNKNOWN, "timeout: no acknowledgement", False)
    assert sorted(row.payload for row in world.machine.occurrences("t", "j", None, 10)) == kept


def test_queued_one_shot_keeps_payload_when_rescheduled():
    world = World(schedule=ONE_SHOT, payload=b"first")
    world.leave()
    settle_one_shot(world)
    later = replace(world.machine.job("t", "j").spec, schedule=replace(ONE_SHOT, at_ms=DUE_MS * 2), payload=b"second")
    applied = world.do(c.ApplyJobs(jobs=(c.JobDefinition(tenant="t", name="j", spec=later),), actor="ann"))
    assert isinstance(applied, results.JobsApplied)
    world.join()
    assert (world.row.state, world.row.payload) == (State.RUNNING, b"first")


def test_steps_stay_until_their_last_row_is_removed():
    world = World(history_age_ms=DAY_MS)

    def backfill():
        ((due_ms, sequence, _),) = world.do(c.BackfillJob(tenant="t", name="j", revision=1, due_ms=(5,), **WHO)).due
        world.created = results.OccurrenceCreated(due_ms=due_ms, sequence=sequence, revision=0)

    backfill()
    first = world.created
    shared = progress_key(world.row)
    world.step("draft", b"paid for")
    world.fail(retryable=False)
    world.leave()
    backfill()
    world.wait(DAY_MS)
    assert world.machine.occurrence("t", "j", first.due_ms, first.sequence) is None
    assert world.machine._steps.of(shared)["draft"].result == b"paid for"
    world.join()
    world.fail(retryable=False)
    world.wait(DAY_MS)
    assert world.machine.counts()["occurrences"] == 0 and not world.machine._steps.of(shared)
