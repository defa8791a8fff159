"""Erasure. Every field of content carries a marker, which must then be nowhere in the state."""

import pytest
from msgspec.structs import replace

from chaos.sim import thresholds
from sidecar.core import commands as c
from sidecar.core.coordination.ledger import UNWRITTEN
from sidecar.core.jobs import erasure, sweeps
from sidecar.core.jobs.runs.commands import Call, CallState, HolderCommand, Notice
from sidecar.core.jobs.specification import ApprovalCondition, ApprovalPolicy, Decision, Overlap
from sidecar.core.kernel.identity import Author, Role
from sidecar.core.kernel.results import Done, JobUnknown, Reason, Rejected
from tests.core.job_world import WHO, World
from tests.core.restart_walks import Walk
from tests.core.sealed_node import SealedNode

MARK = "MARKER"
DATA = MARK.encode()
OPERATOR = Author("ops", Role.OPERATOR, "unix:admin", "DeleteJob", "j")
AGENT = Author("bot", Role.AGENT, "unix:agent", "SetSwitch", "j")
PAGER = "https://events.pagerduty.com/v2/enqueue#routing_key=k"


def marked_tables(machine, mark=MARK):
    # Removed rows leave with the next write. test_sealed_space.py checks the database.
    saved = (machine.collect_state() | {UNWRITTEN: machine.sealed.latest.values()}).items()
    return [slot for slot, rows in saved if mark in repr(list(rows) if hasattr(rows, "__iter__") else rows)]


class Marked(World):
    def __init__(self, level=8, **spec):
        policy = ApprovalPolicy(required=ApprovalCondition.OVER_BUDGET, notify="https://hooks.example/a")
        content = {"payload": DATA, "description": MARK, "labels": (("a", MARK),), "approval": policy}
        super().__init__(level=level, on_failure=PAGER, on_recovery="https://hooks.example/b", **content | spec)
        job = self.machine.job("t", "j")
        at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": job.settled_ms}
        self.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=0, **at),)))

    def do(self, command, by=None, key=None):
        result = super().do(command, by, key or c.RequestKey(tenant="t", origin="", name=f"call-{self.now_ms}"))
        assert getattr(result, "reason", None) is not Reason.INVALID_COMMAND, result
        return result

    def work(self):
        self.trigger(payload=DATA, key=f"key-{self.now_ms}")
        self.do(c.SaveStep(**self.holder, key="draft", detail=MARK, result=DATA))
        self.do(c.SaveStep(**self.holder, key="page", journal_page=1, result=DATA))
        self.do(c.CheckpointRun(**self.holder, state=DATA))
        texts = dict.fromkeys(("detail", "error", "arguments", "traceback"), MARK)
        call = Call(number=1, kind=1, state=CallState.DONE, notice=Notice.OTHER_ARGUMENTS, **texts)
        self.do(c.ReportCalls(**self.holder, calls=(call,)))
        about = {"tenant": "t", "key": self.key("send"), "session": self.session}
        self.do(c.BeginRecord(**about, owner_loss=c.OwnerLoss.UNKNOWN, detail=MARK))
        self.do(c.CompleteRecord(**about, attempt=1, result=DATA))

    def succeed(self):
        self.do(c.CompleteRun(**self.holder, result=DATA))

    def give_up(self):
        self.do(c.FailRun(**self.holder, error=MARK, retryable=False))

    def defer(self):
        self.do(c.FailRun(**self.holder, error=MARK, retryable=True, not_now=True, retry_after_ms=60_000))

    def await_retry(self):
        self.do(c.FailRun(**self.holder, error=MARK, retryable=True))

    def ask(self):
        self.fail(actions=(c.ActionRequest("pay", "pay", MARK, self.key("pay"), job_scope=True),))

    def approve(self, decision=Decision.APPROVE, about="j"):
        self.ask()
        command = c.DecideApproval(tenant="t", approval=self.row.question.approval, decision=decision, **WHO)
        self.do(command, replace(OPERATOR, call="DecideApproval", object=about))
        self.succeed()

    def reject_on_lagging_node(self):
        self.approve(Decision.REJECT, about="a1")

    def interrupt(self):
        self.do(c.InterruptRun(tenant="t", run=self.row.run, **WHO))
        self.do(c.AcknowledgeInterrupt(**self.holder, detail=MARK))

    def erase(self):
        return self.do(c.DeleteJob(tenant="t", name="j", erases=True, **WHO), OPERATOR)

    def finish_erasure(self):
        while self.machine.is_erasing("t", "j"):
            self.wait(self.machine.next_deadline_ms() - self.now_ms)

    def assert_erases(self):
        assert marked_tables(self.machine)
        assert not isinstance(self.erase(), Rejected)
        self.finish_erasure()
        assert marked_tables(self.machine) == []


@pytest.mark.parametrize("is_deleted", [False, True])
@pytest.mark.parametrize(
    "end", ["succeed", "give_up", "defer", "await_retry", "ask", "approve", "reject_on_lagging_node", "interrupt"]
)
def test_no_content_survives(end, is_deleted):
    world = Marked()
    world.work()
    getattr(world, end)()
    if is_deleted:
        world.delete()
    audited = len(list(world.machine.audit_entries(0)))
    world.assert_erases()
    newest, *older = world.machine.audit_entries(0)
    assert (newest.call, newest.detail, len(older)) == ("DeleteJob", "with erasure", audited)
    counts = world.machine.counts()
    assert [counts[kind] for kind in ("records", "record_bytes", "occurrences", "job_bytes")] == [0, 0, 0, 0]


def test_content_from_before_upgrade_is_erased():
    world = Marked(level=7)
    world.work()
    world.approve()
    world.upgrade(8)
    world.assert_erases()


def test_records_that_outlived_their_occurrence_are_erased():
    world = Marked(history_count=1)
    keys = []
    for _ in range(3):
        world.work()
        keys.append(("t", "j", world.created.due_ms, world.created.sequence))
        world.succeed()
    world.assert_erases()
    assert not any(world.machine._occurrences.trimmed.find(key, world.now_ms) for key in keys)


def test_automatic_pause_goes_and_pager_alert_ends():
    world = Marked(pause_after_failures=1)
    world.work()
    world.give_up()
    world.trigger()
    world.assert_erases()
    assert world.machine.switches(None, False, "", 10) == []
    assert [(row.target, row.ends) for row in world.machine.notifications.values()] == [(PAGER, "failed")]


@pytest.mark.parametrize(("by", "left"), [(AGENT, 0), (OPERATOR, 1)])
def test_only_operators_switch_stays(by, left):
    world = Marked()
    world.do(c.SetSwitch(mode=c.SwitchMode.KILL, tenant="t", job="j", actor="tenure", reason="why"), by)
    world.assert_erases()
    assert len(world.machine.switches(None, False, "", 10)) == left


def test_record_that_only_looks_like_an_effect_stays():
    world = Marked()
    world.work()
    world.succeed()
    key = world.key("own")
    world.effect("own")
    world.assert_erases()
    assert world.machine.record("t", key) is not None


def test_run_or_doubt_rejects_and_deletes_nothing():
    world = Marked()
    world.work()
    assert world.erase().reason is Reason.RUN_ACTIVE
    world.effect("pay", in_doubt=True, error=MARK)
    world.give_up()
    assert world.erase().reason is Reason.JOB_IN_DOUBT
    assert world.machine.job("t", "j") is not None
    world.delete()
    assert world.erase().reason is Reason.JOB_IN_DOUBT
    world.settle("pay", c.Resolution.COMPLETED, result=DATA)
    world.assert_erases()


def test_held_occurrence_rejects():
    world = Marked()
    world.trigger()
    world.restore()
    assert world.erase().reason is Reason.JOB_IN_DOUBT


def test_restored_approval_is_erased_once_given_up():
    world = Marked()
    world.trigger()
    world.fail(actions=(c.ActionRequest("k", "send", MARK),))
    world.restore()
    assert world.erase().reason is Reason.JOB_IN_DOUBT
    where = {"tenant": "t", "job": "j", "due_ms": world.row.due_ms, "sequence": world.row.sequence, "attempt": 1}
    world.do(c.ResolveOccurrence(**where, resolution=c.OccurrenceResolution.FAILED, **WHO))
    world.assert_erases()


def test_large_job_goes_in_slices_and_keeps_its_name(monkeypatch):
    monkeypatch.setattr(sweeps, "ROWS_PER_SLICE", 3)
    world = Marked(overlap=Overlap.BUFFER_ALL)
    world.leave()
    for number in range(10):
        world.trigger(payload=DATA, key=f"key-{number}")
    world.erase()
    sizes = [20]
    while world.machine.is_erasing("t", "j"):
        if sizes[-1] == 20:
            assert world.define().reason is Reason.JOB_BEHIND
        world.wait(sweeps.SLICE_MS - 1)
        sizes.append(sum(world.machine.counts()[kind] for kind in ("records", "occurrences")))
        assert sizes[-2] - sizes[-1] <= 3
    assert (sizes[-1], marked_tables(world.machine)) == (0, [])
    assert not isinstance(world.define(), Rejected)


def leave_keys(level):
    """Return a world in which events, the audit log and cached rejections quote keys, even those of removed records."""
    world = Marked(level=level)
    world.trigger()
    for name in (f"to {MARK} one", f"{MARK}-two"):
        world.effect(name, in_doubt=True, error=MARK)
        world.begin(name)
    world.give_up()
    assert MARK in world.erase().message
    for name in (f"to {MARK} one", f"{MARK}-two"):
        key = world.key(name)
        for resolution in (c.Resolution.FAILED, c.Resolution.FORGET, c.Resolution.FORGET):
            command = c.ResolveRecord(tenant="t", key=key, attempt=1, resolution=resolution, **WHO)
            world.do(command, replace(OPERATOR, call="ResolveRecord", object=key))
    world.give_up()
    return world


@pytest.mark.parametrize("level", [9, 10])
def test_keys_are_erased_from_level_10(level):
    world = leave_keys(level)
    if level == 9:
        world.erase()
        world.finish_erasure()
        assert len(marked_tables(world.machine)) == 3
        world.upgrade(10)
    world.assert_erases()


def test_events_are_blanked_in_slices(monkeypatch):
    monkeypatch.setattr(sweeps, "ROWS_PER_SLICE", 2)
    monkeypatch.setattr(erasure, "EVENTS_PER_ROW", 1)
    world = leave_keys(10)
    world.do(c.SetLimits(limits=replace(world.machine.limits, events_max=30)))
    for _ in range(20):  # Another tenant's events turn some of these into older ones.
        world.do(c.OpenSession(tenant="other", suffix="a" * 16, ttl_ms=600_000))

    def count_marked():
        return sum(MARK in event.subject for event in world.machine._context.history.events_for(["t"], 1, 1_000))

    world.erase()
    counts = [count_marked()]
    while world.machine.is_erasing("t", "j"):
        world.wait(sweeps.SLICE_MS - 1)
        counts.append(count_marked())
        assert counts[-2] - counts[-1] <= 2
    assert counts[0] > 2 and marked_tables(world.machine) == []


def test_similar_job_keeps_its_keys():
    world = Marked(level=10)
    world.trigger()
    world.effect(MARK)
    world.succeed()
    world.do(c.DeleteJob(tenant="t", name="j:", erases=True, **WHO), OPERATOR)
    while world.machine.is_erasing("t", "j:"):
        world.wait(sweeps.SLICE_MS)
    assert sum(MARK in each.subject for each in world.machine._context.history.events_from(1, 1_000)) == 2


class ErasingWalk(Walk):
    """Marks all content with its job, and erases jobs at random moments."""

    erased = 0

    def do(self, command):
        if isinstance(command, HolderCommand | c.TriggerJob):
            job = command.name if isinstance(command, c.TriggerJob) else self.machine.run(command.run).job
            mark = f"{MARK}-{command.tenant}-{job}"
            content = {"error": mark, "result": mark.encode(), "payload": mark.encode()}
            if getattr(command, "not_now", False):
                del content["error"]  # A shared limit quotes it until its backoff ends.
            command = replace(command, **{name: value for name, value in content.items() if hasattr(command, name)})
        return super().do(command)

    def claim(self, tenant, name):
        if self.machine.level < 8:
            return
        self.become_due(tenant, name)
        self.do(c.DeleteJob(tenant=tenant, name=name, **WHO))
        for _ in self.machine.runs(tenant, name, 0, 10):
            self.end_run(tenant, name)
        others = self.effects_beside(tenant, name)
        if isinstance(self.do(c.DeleteJob(tenant=tenant, name=name, erases=True, **WHO)), Rejected):
            return
        while self.machine.is_erasing(tenant, name):
            self.twins.restart()
            self.now_ms += sweeps.SLICE_MS
            self.do(c.Tick())
            self.lead()
        assert marked_tables(self.machine, f"{MARK}-{tenant}-{name}") == []
        assert self.effects_beside(tenant, name) == others
        self.erased += 1
        self.define(tenant, name)

    def lead(self):
        """Do the leader's part of an erasure."""
        node = SealedNode(self.machine, None)
        node.apply_entry = lambda stamp, commands: [(self.do(*commands), ())]
        node.run_duty()

    def effects_beside(self, *job):
        rows = self.machine._records.table.values()
        return [row for row in rows if row.effect is None or row.effect.occurrence[:2] != job]


@pytest.mark.slow
def test_random_histories_lose_only_the_erased_job():
    erased = 0
    for seed in range(20):
        with thresholds.applied(thresholds.draw(seed)):
            walk = ErasingWalk(seed)
            walk.run(7 + seed % 4)
        erased += walk.erased
    assert erased >= 20


@pytest.mark.parametrize(("level", "answer"), [(10, Done), (11, JobUnknown)])
def test_unknown_name_is_reported_but_its_quotes_are_erased(level, answer):
    world = Marked(level=level, history_age_ms=60_000)
    world.work()
    world.approve()
    world.delete()
    for _ in range(2):  # first the history expires, and then its key
        world.wait(100 * 86_400_000)
    assert marked_tables(world.machine)
    assert type(world.erase()) is answer
    assert type(world.erase()) is Done
    for job, serial in list(world.machine.erasures_on_disk.items()):  # the leader's report
        world.do(c.ShortenHistory(emptied=((*job, serial),)))
    world.finish_erasure()
    assert set(marked_tables(world.machine)) <= {UNWRITTEN}, "only expired rows, which a database would have purged"
