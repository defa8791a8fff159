"""Approvals of single actions. ``World`` checks snapshots at every step."""

import random

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.extensions.approvals import actions
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause, Why, parse
from sidecar.core.jobs.specification import (
    ApprovalCondition,
    ApprovalPolicy,
    Decision,
    Delivery,
    HolderLoss,
    Overlap,
    Retry,
    Schedule,
    ScheduleKind,
)
from sidecar.core.jobs.waits import ApprovalCause
from sidecar.core.kernel.results import Reason
from tests.core.job_world import DAY_MS, EPOCH_MS, WHO, World

APPROVE = Decision.APPROVE
REJECT = Decision.REJECT
CHAT = "https://hooks.slack.com/services/a"
ONLY_ACTIONS = ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET, notify=CHAT)
SCHEDULED = {"schedule": Schedule(kind=ScheduleKind.INTERVAL, interval_ms=1_000), "starting_deadline_ms": 5_000}


class Asking(World):
    """A world whose first occurrence is running. It is a scheduled one, so it is not accepted work from the start."""

    def __init__(self, **options):
        super().__init__(**{"level": 4} | SCHEDULED | options)
        self.created = self.come_due()

    def come_due(self):
        job = self.machine.job("t", "j")
        due_ms = EPOCH_MS + self.now_ms + 1
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=due_ms + 1_000, **at),)))
        return self.machine.occurrence("t", "j", due_ms, 0)

    def ask(self, *keys, arguments="{}", **how):
        self.fail(actions=tuple(c.ActionRequest(key, "refund", arguments) for key in keys), **how)
        return self.open

    def decide(self, name, decision=APPROVE, reason="why"):
        return self.do(c.DecideApproval(tenant="t", approval=name, decision=decision, actor="bob", reason=reason))

    def finish(self, row):
        run = self.machine.run(self.now(row).run)
        self.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token))

    def now(self, row):
        return self.machine.occurrence("t", "j", row.due_ms, row.sequence)

    def rejoin(self):
        self.session = self.join(follows_paths=True)

    @property
    def open(self):
        return [row.question.approval for row in self.machine.approvals({"t"})]

    @property
    def decisions(self):
        found = self.machine.decisions(self.machine.run(self.row.run))
        return {each.key: (each.approved, each.actor, each.reason) for each in found}

    @property
    def stored_bytes(self):
        return self.machine.counts()["job_bytes"]

    @property
    def notified(self):
        return [row.approval for row in self.machine.notifications.values()]


def test_occurrence_continues_after_its_last_decision():
    world = Asking(retry=Retry(attempts_max=1))
    empty = world.stored_bytes
    first, second = world.ask("ann", "bob", "ann", arguments="x" * 1_000)
    assert world.stored_bytes > empty + 2_000
    world.decide(second, REJECT, "too much")
    assert (world.row.state, world.open) == (State.RETRYING, [first])
    assert world.decide(second).reason is Reason.APPROVAL_NOT_FOUND
    world.decide(first)
    assert world.decisions == {"ann": (True, "", ""), "bob": (False, "bob", "too much")}
    assert (world.row.attempt, world.row.attempts_counted) == (2, 1)
    assert world.stored_bytes < empty + 100
    world.complete()
    assert world.stored_bytes == empty


def test_expiry_rejects_whatever_the_policy_says():
    policy = ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE, within_ms=60_000, otherwise=APPROVE)
    world = Asking(approval=policy)
    world.decide(world.ask("ann", "bob")[0])
    world.wait(59_000)
    assert len(world.open) == 1
    world.wait(1_000)
    assert world.decisions == {"ann": (True, "", ""), "bob": (False, "", "")}


def test_deploy_can_shorten_the_time_to_decide():
    world = Asking()
    world.define(**SCHEDULED, approval=replace(ONLY_ACTIONS, within_ms=1_000))
    world.ask("ann")
    world.wait(1_000)
    assert world.decisions == {"ann": (False, "", "")}


def test_retry_asks_again_only_for_expired_requests():
    world = Asking(approval=replace(ONLY_ACTIONS, within_ms=1_000))
    approved, rejected, _ = world.ask("ann", "bob", "cy")
    world.decide(approved)
    world.decide(rejected, REJECT)
    world.wait(1_000)
    world.effect("mail", in_doubt=True)
    world.fail()
    world.settle("mail")
    assert list(world.decisions) == ["ann", "bob", "cy"], "continuing after a doubt forgets nothing"
    world.fail(retryable=False)
    world.retry()
    assert list(world.decisions) == ["ann", "bob"]
    assert len(world.ask("ann", "bob", "cy")) == 1


def test_asking_only_for_decided_actions_uses_up_attempts():
    world = Asking(retry=Retry(attempts_max=2, initial_ms=1_000))
    world.decide(*world.ask("ann"))
    assert not world.ask("ann")
    assert world.machine.waits_for(world.row).cause is WaitCause.TIME
    world.wait(5_000)
    world.ask("ann")
    assert world.outcome == (State.FAILED, Why.ATTEMPTS_USED, False)


@pytest.mark.gate
@pytest.mark.parametrize("overlap", Overlap)
def test_waiting_occurrence_neither_blocks_nor_is_replaced(overlap):
    world = Asking(overlap=overlap, history_count=1)
    world.serve(world.session, slots=5, plain_keys=True, follows_paths=True)
    (name,) = world.ask("ann")
    for _ in range(3):
        later = world.come_due()
        assert later.state is State.RUNNING
        world.finish(later)
    later = world.come_due()
    world.decide(name)
    assert world.machine.waits_for(world.row).cause is WaitCause.OVERLAP
    world.finish(later)
    world.come_due()
    assert world.row.state is State.RUNNING and not world.machine.run(world.row.run).interrupt_cause


def test_overlapping_occurrence_awaits_report_beside_waiting_one():
    world = Asking()
    world.ask("ann")
    running = world.come_due()
    next_one = world.come_due()
    world.finish(running)
    assert world.now(next_one).state is State.RUNNING


def test_days_of_waiting_miss_neither_start_nor_deferral():
    world = Asking(approval=replace(ONLY_ACTIONS, within_ms=30 * DAY_MS))
    (name,) = world.ask("ann")
    world.wait(20 * DAY_MS)
    world.decide(name)
    world.wait(40 * DAY_MS)
    world.rejoin()
    world.fail(not_now=True, retry_after_ms=60_000)
    world.wait(120_000)
    assert (world.row.state, world.row.attempt) == (State.RUNNING, 3)


def test_deploy_keeps_requests_and_needs_its_own_approval():
    policy = ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE)
    world = Asking(approval=policy)
    (name,) = world.ask("ann")
    world.define(**SCHEDULED, approval=policy, description="new")
    assert world.open == [name]
    assert not world.machine.approval_facts(world.machine.approval(name)).changes
    world.decide(name)
    assert world.row.question.cause is ApprovalCause.CHANGE
    world.decide(*world.open)
    assert world.decisions == {"ann": (True, "", "")}


def test_approved_revision_approves_no_action():
    policy = ApprovalPolicy(required=ApprovalCondition.AFTER_CHANGE)
    world = Asking(approval=policy)
    (name,) = world.ask("ann")
    world.define(**SCHEDULED, approval=policy, description="new")
    world.decide(world.come_due().question.approval)
    assert world.open == [name] and world.row.awaits_actions


def test_decision_during_pause_continues_after_resume():
    world = Asking()
    (name,) = world.ask("ann")
    pause = world.switch(c.SwitchMode.PAUSE)
    world.decide(name)
    assert world.machine.waits_for(world.row).cause is WaitCause.PAUSED
    world.clear(pause)
    assert world.row.state is State.RUNNING


def test_kill_withdraws_requests_and_keeps_decisions():
    world = Asking()
    first, second = world.ask("ann", "bob")
    world.decide(first)
    world.clear(world.switch(c.SwitchMode.KILL))
    assert (world.row.state, world.open) == (State.CANCELLED, [])
    assert world.decide(second).reason is Reason.APPROVAL_NOT_FOUND
    world.retry()
    assert list(world.decisions) == ["ann"]


def test_deleted_job_leaves_no_actions_behind():
    world = Asking()
    world.decide(world.ask("ann", "bob")[0])
    world.delete()
    assert (world.row.state, world.open) == (State.CANCELLED, [])
    world.wait(40 * DAY_MS)
    assert (world.row, world.stored_bytes) == (None, 0)


@pytest.mark.parametrize("level", [8, 9])
@pytest.mark.parametrize("effect", ["send", ""])
def test_rejection_is_marked_from_level_9(level, effect):
    world = Asking(level=level, pause_after_failures=1)
    world.fail(actions=(c.ActionRequest("k", "send", "{}", effect),))
    world.decide(world.open[0], REJECT)
    call = c.Call(number=1, kind=2, state=c.CallState.FAILED, key="send", error="no", fatal=True)
    world.do(c.ReportCalls(**world.holder, calls=(call,)))
    world.fail(retryable=False)
    assert world.machine.is_rejected(world.row)
    assert world.row.is_rejected == (level == 9) == (world.machine.effective_switch("t", "j") is None)


def test_restore_holds_occurrence_and_retry_asks_again():
    world = Asking()
    before = world.ask("ann")
    world.restore()
    assert (world.outcome, world.open) == ((State.UNKNOWN, Why.RESTORED, True), [])
    world.clear(world.machine.effective_switch("t", "j").switch, tenant="")
    world.serve(world.session, plain_keys=True, follows_paths=True)
    world.retry()
    assert world.decisions == {}
    assert world.ask("ann") not in ([], before)


def test_older_client_never_continues_after_decision():
    world = Asking()
    (name,) = world.ask("ann")
    world.serve(world.session, plain_keys=True)
    world.decide(name)
    assert world.machine.waits_for(world.row).cause is WaitCause.NEWER_CLIENT
    world.rejoin()
    assert world.machine.has_path(world.machine.run(world.row.run))


def test_doubt_holds_occurrence_before_anything_is_asked():
    world = Asking()
    world.effect("mail", in_doubt=True)
    assert not world.ask("ann")
    assert world.outcome == (State.UNKNOWN, Why.IN_DOUBT, True)
    world.settle("mail")
    assert world.ask("ann")


@pytest.mark.gate
@pytest.mark.parametrize("how", [{}, {"worker_stopped": True, "nothing_done": True}])
def test_interrupted_run_asks_for_nothing(how):
    world = Asking(timeout_ms=1_000)
    world.wait(1_000)
    assert not world.ask("ann", **how)
    world = Asking()
    world.do(c.InterruptRun(tenant="t", run=world.row.run, **WHO))
    assert not world.ask("ann", **how)
    assert world.row.state is State.CANCELLED


@pytest.mark.parametrize(
    ("options", "remedy"),
    [
        (
            {
                "delivery": Delivery.AT_MOST_ONCE,
                "on_holder_loss": HolderLoss.HOLD_FOR_PERSON,
                "retry": Retry(attempts_max=1),
            },
            "at_least_once",
        ),
        ({"limits": c.Limits(job_bytes_max=50_000)}, "job_bytes_max"),
    ],
)
def test_impossible_request_fails_with_remedy_and_is_retryable(options, remedy):
    world = Asking(**options)
    assert not world.ask("ann", arguments="x" * 60_000)
    reason = parse(world.row.reason)
    assert (world.row.state, reason.why) == (State.FAILED, Why.NOT_ASKED) and remedy in reason.detail
    world.do(c.SetLimits(limits=c.Limits()))
    world.define(**SCHEDULED)
    world.retry()
    assert world.ask("ann", arguments="x" * 60_000)


def test_decisions_of_one_occurrence_are_bounded(monkeypatch):
    monkeypatch.setattr(actions, "ACTIONS_MAX", 3)
    monkeypatch.setattr(actions, "FULL_REASONS_MAX", 1)
    world = Asking()
    for name in world.ask("ann", "bob"):
        world.decide(name, REJECT, "é" * 500)
    assert [reason for _, _, reason in world.decisions.values()] == ["é" * 500, "é" * 50 + "…"]
    assert not world.ask("cy", "di")
    assert parse(world.row.reason).why is Why.NOT_ASKED


def test_each_decision_notifies_the_next_request():
    world = Asking(approval=ONLY_ACTIONS)
    names = world.ask(*map(str, range(30)))
    assert world.notified == names[:20]
    world.decide(names[25])
    assert world.notified == names[:20]
    world.decide(names[3])
    assert world.notified == names[:3] + names[4:21]


def test_pager_alert_ends_with_last_decision():
    world = Asking(approval=replace(ONLY_ACTIONS, notify="https://events.pagerduty.com/v2/enqueue#routing_key=k"))
    first, second = world.ask("ann", "bob")
    world.decide(first)
    assert world.machine.open_alerts
    world.decide(second)
    assert not world.machine.open_alerts
    assert [row.what for row in world.machine.notifications.values()] == ["recovered"]


def test_audit_entry_has_the_decided_arguments():
    world = Asking()
    (name,) = world.ask("a", arguments='{"order": 2}')
    author = c.Author("bob", c.Role.ADMIN, "local", "DecideApproval")
    world.do(c.DecideApproval(tenant="t", approval=name, decision=APPROVE, **WHO), author)
    assert next(world.machine.audit_entries()).arguments == '{"order": 2}'


class Editing(Asking):
    def __init__(self, level=8, **options):
        self.options = {"schedule": Schedule(kind=ScheduleKind.INTERVAL, interval_ms=1_000), **options}
        super().__init__(level=level, payload=b"old", **self.options)

    def edit(self, payload):
        self.define(payload=payload, **self.options)

    def approve(self):
        """Approve the open request, and return the payload that it showed."""
        (name,) = self.open
        shown = self.machine.approval_facts(self.machine.approval(name)).payload
        self.decide(name)
        return shown

    @property
    def payload(self):
        fixed = self.row.fixed_payload
        return self.machine.job("t", "j").spec.payload if fixed is None else fixed


@pytest.mark.parametrize(("level", "payload"), [(7, b"newest"), (8, b"old")])
def test_payload_of_the_asking_run_is_kept_until_a_retry(level, payload):
    world = Editing(level)
    world.edit(b"new")
    world.ask("ann")
    world.edit(b"newest")
    assert world.approve() == world.payload == payload
    world.effect("mail", in_doubt=True)
    world.fail()
    world.settle("mail")
    assert (world.row.attempt, world.payload) == (3, payload)
    world.fail(retryable=False)
    world.retry()
    assert world.payload == b"newest"


def test_retry_keeps_the_payload_of_a_trigger():
    world = Editing()
    world.complete()
    world.trigger(payload=b"own")
    world.ask("ann")
    world.cancel()
    world.retry()
    assert world.payload == b"own"


def test_kept_payload_must_fit():
    world = Asking(level=8, payload=b"x" * 60_000, limits=c.Limits(job_bytes_max=100_000))
    assert not world.ask("ann")
    assert parse(world.row.reason).why is Why.NOT_ASKED


@pytest.mark.parametrize("seed", range(8))
def test_every_run_has_the_payload_that_its_approver_saw(seed):
    chance = random.Random(seed)
    world = Editing(approval=ApprovalPolicy(), on_holder_loss=HolderLoss.HOLD_FOR_PERSON)
    shown = None
    for number in range(7):
        if chance.random() < 0.5 and not world.row.run:
            world.edit(b"%d" % number)
        while world.open:
            shown = world.approve()
        assert (world.row.state, world.payload) == (State.RUNNING, shown)
        if chance.random() < 0.5:
            world.ask(str(number))
        elif chance.random() < 0.5:
            world.fail(retryable=False)
            world.retry()
        else:
            world.leave()
            world.rejoin()
            chance.choice([world.retry, world.resume])()
            assert world.row.kept_payload is None
