"""The triggers of one group run one at a time and in order, whatever happens to them (core/jobs/trigger_groups.py)."""

import random
from functools import partial

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import UNFINISHED
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.specification import (
    ApprovalPolicy,
    Canary,
    Decision,
    HolderLoss,
    Overlap,
    Retry,
    Schedule,
    ScheduleKind,
)
from sidecar.core.kernel.costs import MICROS, Cost
from sidecar.core.kernel.levels import required_level
from sidecar.core.kernel.results import Reason, Rejected
from tests.core.extensions.budget_helpers import budget
from tests.core.job_world import AGENT, DAY_MS, WHO
from tests.core.jobs.group_world import DRAIN, KILL, ONCE, PAUSE, Tickets

HOURLY = Schedule(kind=ScheduleKind.CRON, cron="@hourly")


@pytest.fixture(params=[250, 1], ids=["at once", "in sweeps"])
def any_slice(request, monkeypatch):
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", request.param)


def finish_sweeps(world):
    while world.machine.has_sweep("t", "j"):
        world.wait(25)


def test_groups_run_in_parallel_and_take_turns():
    assert Tickets("a1 a2 b1 c1").running() == "a1 b1 c1"
    world = Tickets("a1 a2 a3 a4 b1 b2 c1", slots=1)
    assert world.finish() == "a1 b1 c1 a2 b2 a3 a4"
    assert world.is_empty


@pytest.mark.parametrize(
    ("stop", "release", "rest"),
    [
        (Tickets.leave_in_doubt, lambda world: world.settle("pay"), "a1 a2"),
        (Tickets.leave_in_doubt, lambda world: world.resolve(c.OccurrenceResolution.SUCCEEDED), "a2"),
        (Tickets.ask, Tickets.decide, "a1 a2"),
        (Tickets.defer, lambda world: world.retry(wake=True), "a1 a2"),
        (Tickets.fail, Tickets.retry, "a1 a2"),
        (Tickets.fail, lambda world: world.retry(AGENT), "a1 a2"),
        (Tickets.fail, Tickets.resume, "a1 a2"),
        (Tickets.fail, Tickets.cancel, "a2"),
        (Tickets.fail, Tickets.give_up, "a2"),
        (Tickets.fail, lambda world: world.resolve(c.OccurrenceResolution.SUCCEEDED), "a2"),
        (lambda world: world.fail(retryable=False, stops_group=True), Tickets.retry, "a1 a2"),
    ],
)
def test_only_its_own_group_waits(stop, release, rest):
    world = Tickets("a1 a2 b1 b2", slots=1, retry=ONCE)
    stop(world["a1"])
    assert world.finish() == "b1 b2"
    assert world.machine.waits_for(world["a2"].row).cause is WaitCause.GROUP
    release(world["a1"])
    assert world.finish() == rest
    assert world.is_empty


def test_failure_that_stops_a_group_stays_a_failure():
    world = Tickets("a1 a2 a3 b1", retry=ONCE)
    world["a1"].fail()
    assert (world.outcome, world.row.error) == ((State.FAILED, "attempts used up", True), "no")
    assert world.stopped == (1, 2)
    assert world.machine.first_of_group(world["a3"].row) == (world["a1"].row, 2)

    world.give_up()
    assert (world.outcome, world.row.error) == ((State.FAILED, "resolved by ann", False), "no")
    job = world.machine.job("t", "j")
    assert (job.failed, job.unknown, world.stopped) == (1, 0, (0, 0))


def test_permanent_failure_is_passed_and_its_retry_goes_next():
    world = Tickets("a1 a2 a3")
    world["a1"].fail(retryable=False)
    world.retry()
    assert world.finish() == "a2 a1 a3"


@pytest.mark.parametrize(("policy", "running"), [(HolderLoss.SKIP, "a2"), (HolderLoss.HOLD_FOR_PERSON, "")])
def test_only_skip_passes_a_lost_holder(policy, running):
    world = Tickets("a1 a2", on_holder_loss=policy)
    world.rejoin()
    assert world.running() == running


def test_unacknowledged_cancellation_stops_the_group():
    world = Tickets("a1 a2", on_holder_loss=HolderLoss.SKIP)
    world["a1"].cancel()
    world.rejoin()
    assert (world.running(), world.stopped) == ("", (1, 1))


def test_hold_outlasts_the_history_and_the_deadline():
    world = Tickets("a1 a2", retry=ONCE, history_count=1, history_age_ms=60_000)
    world["a1"].fail()
    world.wait(400 * DAY_MS)
    world.session = world.join()
    world["a1"].retry()
    assert world.finish() == "a1 a2"


def test_waiting_retries_keep_no_slot():
    world = Tickets("a1 b1 c1 d1 e1", overlap=Overlap.ALLOW, concurrent_max=2)
    assert world.running() == "a1 b1"
    world["a1"].defer()
    world["b1"].defer()
    assert world.running() == "c1 d1"


@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.BUFFER_ONE, Overlap.BUFFER_ALL, Overlap.CANCEL_RUNNING])
def test_schedule_and_groups_ignore_each_other(overlap):
    world = Tickets("a1 a2 a3", overlap=overlap, buffer_max=1, schedule=HOURLY)
    assert world.become_due().state is State.RUNNING
    world.send("b1")
    second = world.become_due()
    assert (second.state, second.awaits_report) == (State.PENDING, overlap is Overlap.SKIP)
    assert world.running() == "a1 b1"
    assert not any(world.machine.run(world[name].row.run).interrupt_cause for name in ("a1", "b1"))


def test_other_triggers_keep_their_own_queue():
    assert Tickets("a1 _1 _2 b1").running() == "a1 _1 b1"


def test_priority_canary_and_clock_keep_the_order():
    world = Tickets("a1 a2")
    world.define(priority=5, canary=Canary(percent=50, label="x", value="y"))
    world.clock_error_ms = -3_600_000
    world.send("a3 a4 a5 a6")
    labels = (("x", "y"),)
    opened = world.do(c.OpenSession(tenant="t", suffix="y", ttl_ms=600_000, connection="d", node="n1", labels=labels))
    world.serve(opened.session, slots=4, plain_keys=True)
    tokens = []
    for name in list(world.accepted):
        assert world.running() == name
        tokens.append(world[name].holder["token"])
        world.complete()
    assert tokens == sorted(tokens)


def test_approvals_in_any_order_keep_the_order():
    world = Tickets("a1 a2 a3", approval=ApprovalPolicy())
    world["a3"].decide()
    world["a2"].decide()
    assert not world.running()
    world["a1"].decide(Decision.REJECT)
    assert world.finish() == "a2 a3"


def test_approval_that_nobody_decides_stops_the_group():
    world = Tickets("a1", approval=ApprovalPolicy(within_ms=60_000))
    world.wait(60_000)
    world.send("a2")
    world.decide()
    assert (world["a1"].outcome, world.running()) == ((State.MISSED, "not_approved", True), "")


def spend_budget(names, **spec):
    world = Tickets(slots=1, budget="team", estimated_cost_micros=1_000, **spec)
    world.do(budget("team"))
    world.send(names)
    world.do(c.CompleteRun(**world[names.split()[0]].holder, spent=Cost(MICROS)))
    return world


@pytest.mark.parametrize("names", ["a1 b1 c1 d1", "_1 _2 _3 _4"])
def test_spent_budget_sets_one_occurrence_aside(names):
    world = spend_budget(names)
    _, first, *others = names.split()
    assert [name for name in world.accepted if world[name].row.wait] == [first]
    assert world.machine.waits_for(world[others[-1]].row).cause is WaitCause.BUDGET
    assert world.machine.count_budget_waiters(("t", "team")) == 3
    world[first].cancel()
    world.do(budget("team", 100))
    assert world.finish().split() == others


def test_due_time_meets_the_budget_beside_a_blocked_queue():
    world = spend_budget("_1 _2 _3", schedule=HOURLY)
    due = world.become_due()
    assert due.wait is not None or due.reason.startswith("over_budget")


@pytest.mark.usefixtures("any_slice")
def test_pause_queues_keys_and_groups():
    world = Tickets()
    pause = world.switch(PAUSE)
    world.send("a1 a2 _1 b1")
    assert isinstance(world.trigger(payload=b"neither"), Rejected)
    assert not world.finish()
    world.clear(pause)
    finish_sweeps(world)
    assert world.finish() == "a1 _1 b1 a2"


@pytest.mark.parametrize(
    "stop", [partial(Tickets.switch, mode=DRAIN), partial(Tickets.switch, mode=KILL), Tickets.restore]
)
@pytest.mark.parametrize("is_paused_too", [False, True])
def test_drain_kill_and_restore_reject_triggers(stop, is_paused_too):
    world = Tickets("a1")
    if is_paused_too:
        world.do(c.SetSwitch(mode=PAUSE, tenant="t", job="", **WHO))
    stop(world)
    assert isinstance(world.send("b1"), Rejected)
    assert isinstance(world.send("_1"), Rejected)
    assert world.send("a1").sequence == world.accepted["a1"].sequence


@pytest.mark.usefixtures("any_slice")
def test_nothing_overtakes_killed_events():
    world = Tickets("a1 a2 a3 b1 b2", slots=1)
    kill = world.switch(KILL)
    world["a1"].fail()
    world.clear(kill)
    world.session = world.join(follows_paths=True)
    world.send("a4 b3")
    finish_sweeps(world)
    assert (world.finish(), world.stopped) == ("", (2, 5))
    assert [world[name].row.state for name in ("a1", "a2")] == [State.CANCELLED, State.SKIPPED]

    for name in ("a3", "a2", "a1"):
        world[name].retry()
    assert world.finish() == "a1 a2 a3 a4"
    world["b2"].give_up()
    assert not world.running()
    world["b1"].cancel()
    assert world.finish() == "b3"


def test_killed_event_stays_held_once_its_doubt_is_settled():
    world = Tickets("a1")
    world.effect("pay", in_doubt=True)
    kill = world.switch(KILL)
    world.fail()
    world.clear(kill)
    world.send("a2")
    world["a1"].settle("pay")
    assert (world.outcome, world.running()) == ((State.CANCELLED, "killed", True), "")


@pytest.mark.usefixtures("any_slice")
def test_restore_holds_all_and_retries_keep_the_order():
    world = Tickets("a1 a2 a3 _1 _2", schedule=HOURLY, overlap=Overlap.BUFFER_ALL)
    due = world.become_due()
    world.restore()
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")
    assert {world[name].outcome for name in world.accepted} == {(State.UNKNOWN, "restored", True)}
    assert world.machine.occurrence("t", "j", due.due_ms, 0).state is State.SKIPPED
    world.send("a4")
    world["a3"].retry()
    world["a2"].retry()
    finish_sweeps(world)
    assert not world.finish()
    assert world.machine.job("t", "j").unknown == 3
    world["a1"].retry()
    assert world.finish() == "a1 a2 a3 a4"


def test_poison_stops_only_its_group():
    world = Tickets("a1 a2", slots=1)
    for _ in range(10):
        world.rejoin()
        world.wait(100_000)
    world.send("b1")
    assert (world["a1"].row.held, world.finish()) == (True, "b1")


def test_outage_pauses_the_job_which_keeps_accepting():
    world = Tickets("a1 b1 c1 d1 a2", slots=1, retry=ONCE, pause_after_failures=2)
    world["a1"].fail()
    world["b1"].fail()
    world.send("e1")
    world["a1"].retry()
    world["b1"].retry()
    world.clear(world.machine.effective_switch("t", "j").switch)
    order = world.finish().split()
    assert sorted(order) == sorted(world.accepted)
    assert order.index("a1") < order.index("a2")


@pytest.mark.usefixtures("any_slice")
def test_deletion_cancels_the_queue_and_keeps_its_holds():
    world = Tickets("a1 a2 b1 b2", retry=ONCE)
    world["a1"].fail()
    world.delete()
    world["b1"].fail()
    world.define()
    world.send("a3 b3")
    finish_sweeps(world)
    assert world["a2"].outcome == (State.CANCELLED, "job_deleted", False)
    assert world.finish() == "b3"


def test_erasure_needs_the_holds_settled_and_leaves_no_name():
    world = Tickets(retry=ONCE)
    world.accepted = {name: world.trigger(key=name, group="SECRET") for name in ("a1", "a2")}
    world["a1"].fail()
    erase = c.DeleteJob(tenant="t", name="j", erases=True, **WHO)
    assert world.do(erase).reason is Reason.JOB_IN_DOUBT
    world.delete()
    world["a1"].cancel()
    world.do(erase)
    for _ in range(5):
        world.wait(100)
    assert "SECRET" not in repr(world.machine.collect_state())


def test_bare_triggers_share_the_waiting_occurrence():
    world = Tickets()
    first, second, *shared = (world.trigger(group="a").sequence for _ in range(4))
    assert first != second
    assert shared == [second, second]
    own = [world.trigger(group="a", **each).sequence for each in ({"key": "k"}, {"payload": b"p"}, {})]
    assert len({second, *own}) == 4


@pytest.mark.parametrize("group", ["a", "_"])
def test_waiting_triggers_leave_capacity_to_schedules(group):
    world = Tickets(limits=c.Limits(occurrences_max=20))
    world.switch(PAUSE)
    rejected = world.send(" ".join(f"{group}{number}" for number in range(20)))
    assert (len(world.accepted), rejected.reason) == (18, Reason.OCCURRENCES_FULL)


def test_groups_need_level_11():
    assert required_level(c.TriggerJob(tenant="t", name="j", group="a", **WHO)) == 11
    world = Tickets(level=10)
    world.switch(PAUSE)
    assert isinstance(world.trigger(key="k"), Rejected)


def test_agent_names_no_group_of_a_protected_job():
    world = Tickets(protected=True)
    assert world.do(c.TriggerJob(tenant="t", name="j", group="a", **WHO), AGENT).reason is Reason.JOB_PROTECTED


REPORTS = (
    Tickets.complete, Tickets.complete, Tickets.fail, Tickets.fail, Tickets.leave_in_doubt, Tickets.ask,
    partial(Tickets.fail, retryable=False), partial(Tickets.defer, delay_ms=5_000),
)  # fmt: skip
DECISIONS = (Tickets.retry, Tickets.retry, Tickets.cancel, Tickets.give_up, Tickets.resume)
PASSAGES = (Tickets.rejoin, partial(Tickets.wait, ms=30), partial(Tickets.wait, ms=3_000))


def take_random_step(world, dice, number):
    names = [name for name in world.accepted if world[name].row]
    running = world.running().split()
    switch = world.machine.effective_switch("t", "j")
    roll = dice.random()
    if roll < 0.3 or not names:
        world.send(f"{dice.choice('abc_')}{number}")
    elif roll < 0.6 and running:
        dice.choice(REPORTS)(world[dice.choice(running)])
    elif roll < 0.8:
        dice.choice(DECISIONS)(world[dice.choice(names)])
    elif roll < 0.84:
        world.do(c.SetSwitch(mode=dice.choice([PAUSE, DRAIN, KILL]), tenant="t", job="j", **WHO))
    elif roll < 0.85:
        world.restore()
    elif roll < 0.94 and switch:
        world.clear(switch.switch, switch.tenant)
    else:
        dice.choice(PASSAGES)(world)


def was_decided(row):
    """Return whether a handler or a person has ever let the row's group continue without it."""
    ends = [step.reason for step in row.steps if step.what == "ended"]
    is_given_up = any(step.what in ("cancelled", "resolved") and step.cause != "retry" for step in row.steps)
    return is_given_up or "not retryable" in ends or "cancelled" in ends


@pytest.mark.parametrize("seed", range(8))
def test_no_start_overtakes_and_no_group_stalls(seed, monkeypatch):
    monkeypatch.setattr("sidecar.core.jobs.sweeps.ROWS_PER_SLICE", 2)
    dice = random.Random(seed)
    world = Tickets(slots=2, retry=Retry(attempts_max=2), overlap=dice.choice(list(Overlap)), concurrent_max=2)
    succeeded = set()
    for number in range(120):
        take_random_step(world, dice, number)
        rows = list(world.machine._occurrences.table.values())
        succeeded |= {row.sequence for row in rows if row.state is State.SUCCEEDED}
        stopped = []
        for group in "abc":
            of_group = sorted((row for row in rows if row.group == group), key=lambda row: row.sequence)
            queue = [row for row in of_group if row.held or row.state in UNFINISHED]
            active = [row for row in queue if not row.held and not row.behind]
            assert len(active) <= 1
            for row in (each for each in of_group if each.run):
                older = (each for each in of_group if each.sequence < row.sequence)
                assert all(each.sequence in succeeded or was_decided(each) for each in older)
            if queue and not active and queue[0].held:
                stopped.append(len(queue) - 1)
            elif queue and not active:
                assert queue[0].parked or world.machine.has_sweep("t", "j")
        assert world.stopped == (len(stopped), sum(stopped))
