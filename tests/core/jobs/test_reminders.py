"""An edit of a one-shot job reaches an occurrence that has not started."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs import sweeps
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.specification import HOUR_MS, ApprovalPolicy, JobSpec, Overlap, Schedule, ScheduleKind
from sidecar.core.kernel.results import JobsApplied
from tests.core.job_world import DAY_MS, EPOCH_MS, World


class Reminder(World):
    """A one-shot job that is due, and whose worker has no free slot."""

    def __init__(self, level=10, **options):
        super().__init__(level=level)
        self.serve(self.session, slots=0)
        self.settle_due()
        self.options = {"owner": "a", "runbook_url": "https://a.example", "payload": b"old", **options}
        self.apply(after_ms=0)

    @property
    def wall_ms(self):
        return EPOCH_MS + self.now_ms

    def apply(self, after_ms=None, at_ms=None, is_edit=False, **changes):
        if after_ms is not None or at_ms:
            changes["schedule"] = Schedule(kind=ScheduleKind.ONCE, at_ms=at_ms or self.wall_ms + 1 + after_ms)
        self.options |= changes
        job = c.JobDefinition(tenant="t", name="j", spec=JobSpec(**self.options), is_edit=is_edit)
        assert isinstance(self.do(c.ApplyJobs(jobs=(job,), actor="ann")), JobsApplied)
        self.settle_due()

    def edit(self, **changes):
        self.apply(is_edit=self.machine.level >= 10, **changes)

    def settle_due(self):
        for job in self.machine.jobs_to_settle(self.wall_ms, 1):
            at_ms = job.spec.schedule.at_ms
            settlement = c.Settlement(
                tenant="t", name="j", revision=job.revision, settled_ms=job.settled_ms, through_ms=self.wall_ms,
                next_due_ms=at_ms if at_ms > self.wall_ms else 0,
                due=(c.Due(at_ms),) if job.settled_ms < at_ms <= self.wall_ms else (),
            )  # fmt: skip
            self.do(c.SettleDue(settlements=(settlement,)))

    @property
    def rows(self):
        return self.machine.occurrences("t", "j", None, 100)[::-1]

    def start(self):
        self.session = self.join()
        self.serve(self.session, slots=0)
        return self.find_running()

    def find_running(self):
        self.created = next((row for row in self.rows if row.run), None)
        return self.created

    def work(self):
        """Run everything that may start, and return the payloads."""
        payloads = []
        while self.find_running() or self.start():
            payloads.append(self.row.payload)
            self.complete()
        return payloads


@pytest.mark.parametrize("is_edit", [False, True])
def test_new_payload_reaches_waiting_reminder(is_edit):
    world = Reminder()
    world.apply(payload=b"new", is_edit=is_edit)
    assert world.work() == [b"new"]


@pytest.mark.parametrize("is_edit", [False, True])
@pytest.mark.parametrize("overlap", [Overlap.SKIP, Overlap.BUFFER_ONE])
def test_six_new_times_run_once_with_last_text(is_edit, overlap):
    world = Reminder(overlap=overlap, expected_within_ms=HOUR_MS)
    for _ in range(5):
        world.apply(after_ms=0, is_edit=is_edit)
    world.edit(payload=b"new")
    assert world.work() == [b"new"]
    assert all(row.payload is None for row in world.rows)
    job = world.machine.job("t", "j")
    assert job.met_ms == job.spec.schedule.at_ms


def test_buffer_all_runs_every_applied_time():
    world = Reminder(overlap=Overlap.BUFFER_ALL)
    world.apply(after_ms=0)
    world.edit(payload=b"new")
    assert world.work() == [b"old", b"new"]


def test_applies_do_not_starve_a_busy_worker():
    world = Reminder()
    runs = 0
    for _ in range(4):
        for _ in range(2):
            world.apply(after_ms=100)
            world.wait(200)
            world.settle_due()
        world.apply(after_ms=100)  # The worker gets free while the job's own time has yet to come.
        runs += len(world.work())
    assert runs == 4


def test_reused_name_sends_both_payloads():
    world = Reminder()
    world.apply(after_ms=0, payload=b"other")
    world.edit(after_ms=0, payload=b"moved")
    assert world.work() == [b"old", b"moved"]


@pytest.mark.parametrize("fails", [False, True])
def test_edit_during_run_or_retry_runs_again(fails):
    world = Reminder()
    world.start()
    if fails:
        world.fail()
    world.edit(payload=b"new")
    world.edit(after_ms=0, payload=b"old")
    world.wait(2_000)
    assert world.work() == [b"old", b"old"]


@pytest.mark.parametrize("moved", [{"after_ms": DAY_MS}, {"schedule": Schedule(kind=ScheduleKind.MANUAL)}])
def test_new_time_withdraws_and_old_time_reinstates(moved):
    world = Reminder()
    due_ms = world.rows[0].due_ms
    world.edit(**moved)
    assert [(row.state, row.reason) for row in world.rows] == [(State.CANCELLED, "rescheduled")]
    world.edit(at_ms=due_ms, payload=b"new")
    assert world.work() == [b"new"]
    assert world.machine.job("t", "j").cancelled == 0


def test_disabled_reminder_waits_until_enabled():
    world = Reminder()
    world.edit(enabled=False)
    assert world.machine.waits_for(world.rows[0]).cause is WaitCause.DISABLED
    assert world.machine.first_waiting("t", "j") is None
    world.trigger(payload=b"trigger")
    assert world.work() == [b"trigger"]
    world.edit(enabled=True, payload=b"new")
    assert world.work() == [b"new"]


def test_late_enabling_holds_the_reminder():
    world = Reminder()
    world.edit(enabled=False)
    world.wait(40 * DAY_MS)
    assert world.rows[0].state is State.PENDING
    world.edit(enabled=True)
    (world.created,) = world.rows
    assert world.outcome == (State.UNKNOWN, "catch_up_window", True)
    world.edit(payload=b"new")
    world.retry()
    assert world.work() == [b"new"]


@pytest.mark.parametrize("rows_per_slice", [1, 250])
@pytest.mark.parametrize("resumes_first", [False, True])
def test_pause_and_disabling_must_both_end(monkeypatch, rows_per_slice, resumes_first):
    monkeypatch.setattr(sweeps, "ROWS_PER_SLICE", rows_per_slice)
    world = Reminder()
    world.trigger(payload=b"trigger")
    switch = world.switch(c.SwitchMode.PAUSE)
    world.edit(enabled=False)
    ends = [lambda: world.edit(enabled=True), lambda: world.clear(switch)]
    ran = []
    for end in reversed(ends) if resumes_first else ends:
        end()
        for _ in range(4):
            world.wait(sweeps.SLICE_MS)
        ran.append(sorted(world.work()))
    assert ran == ([[b"trigger"], [b"old"]] if resumes_first else [[], [b"old", b"trigger"]])


def test_withdrawal_ends_the_approval_request():
    world = Reminder(approval=ApprovalPolicy())
    approval = world.rows[0].question.approval
    world.edit(payload=b"new")
    assert world.machine.approval(approval) is None
    assert world.rows[0].payload == b"new" and world.rows[0].question
    world.edit(after_ms=DAY_MS)
    assert world.rows[0].question is None


def test_level_9_runs_every_old_occurrence():
    world = Reminder(level=9)
    world.edit(payload=b"new")
    world.edit(after_ms=0, payload=b"old")
    world.edit(enabled=False)
    assert world.work() == [b"old", b"old"]
