"""Every job option is classified, and the core does what each warning claims."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import asdict, replace

from sidecar.core import commands as c
from sidecar.core.jobs import specification as s
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.jobs.specification import DAY_MS, HOUR_MS, JobSpec, Misfire, Overlap, Retry, Schedule, ScheduleKind
from sidecar.core.kernel.levels import LEVEL
from sidecar.files import job_files
from sidecar.scheduling import misfires
from sidecar.scheduling.schedules import RECENT_MS, compile_schedule
from sidecar.services.diagnoses.option_warnings import CHECKS, warnings
from sidecar.services.translate.job_specs import spec_of
from tests.core.job_world import EPOCH_MS, World


def cron(expression, **more):
    return Schedule(kind=ScheduleKind.CRON, cron=expression, **more)


def every(interval_ms, **more):
    return Schedule(kind=ScheduleKind.INTERVAL, interval_ms=interval_ms, **more)


MANUAL = Schedule(kind=ScheduleKind.MANUAL)
ALL = {"misfire": Misfire.ALL, "catch_up_max": 24}
FOR_A_DAY = {"catch_up_window_ms": DAY_MS, "starting_deadline_ms": DAY_MS}
QUEUED = {"overlap": Overlap.BUFFER_ALL}
CANARY = s.Canary(percent=10, label="track", value="new")


def job(**options):
    return JobSpec(**{"owner": "a", "runbook_url": "https://a.example", "schedule": cron("0 * * * *"), **options})


class Warned(World):
    """A job that has the warning, in a core without a worker. It has no twin, because the histories are long."""

    def __init__(self, warning, **options):
        self.spec = job(**options)
        assert any(warning in each for each in warnings(self.spec)), warnings(self.spec)
        fields = {name: value for name, value in asdict(self.spec).items() if name not in ("owner", "runbook_url")}
        super().__init__(level=LEVEL, **fields)
        self.leave()

    def do(self, command, by=None):
        self.now_ms += 1
        return self.machine.apply(c.Stamp(self.now_ms, EPOCH_MS + self.now_ms), c.Request(command=command))[0]

    def schedule(self, step_ms, steps=1):
        """Run the scheduler after each step. One long step is an outage of the sidecars."""
        for _ in range(steps):
            self.wait(step_ms)
            row = self.machine.job("t", "j")
            times = compile_schedule(self.spec.schedule)
            plan = misfires.plan(times, self.spec, row.settled_ms, EPOCH_MS + self.now_ms, 1_000)
            settlement = c.Settlement(
                tenant="t", name="j", revision=1, settled_ms=row.settled_ms, through_ms=plan.settled_ms,
                next_due_ms=plan.next_due_ms, due=tuple(c.Due(each.due_ms, each.catch_up) for each in plan.due),
            )  # fmt: skip
            self.do(c.SettleDue(settlements=(settlement,)))

    def count(self, state=OccurrenceState.PENDING):
        return sum(row.state is state for row in self.machine.occurrences("t", "j", None, 1_000))

    def start(self):
        self.join(follows_paths=True)
        self.trigger()


def test_every_option_is_classified():
    nested = {"schedule": Schedule, "retry": Retry, "approval": s.ApprovalPolicy}
    paths = {f"{name}.{field}" for name, kind in nested.items() for field in kind.__struct_fields__}
    assert set(CHECKS) == paths | (set(JobSpec.__struct_fields__) - set(nested))


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"schedule": MANUAL},
        {"schedule": MANUAL, "starting_deadline_ms": DAY_MS, "history_count": 5_000, "buffer_max": 500, **QUEUED},
        {"schedule": every(600_000, zone="Europe/Berlin"), **QUEUED},
        {"schedule": every(DAY_MS, anchor_ms=EPOCH_MS, zone="Europe/Berlin", dst=s.DstPolicy.SHIFT)},
        {"starting_deadline_ms": 30_000},
        {"starting_deadline_ms": DAY_MS},
        {"history_age_ms": 7 * DAY_MS},
        {"retry": Retry(attempts_max=1, max_ms=5_000)},
        {"retry": Retry(multiplier_percent=400, attempts_max=10)},
        {"jitter_ms": 600_000, "retry": Retry(attempts_max=5, initial_ms=30_000)},
        {"delivery": s.Delivery.AT_MOST_ONCE, "retry": Retry(attempts_max=1)},
        {"canary": CANARY, "selector": (("track", ("new", "old")),)},
        FOR_A_DAY,
        ALL | FOR_A_DAY | QUEUED,
        ALL | FOR_A_DAY | QUEUED | {"catch_up_max": 1_000},
    ],
)
def test_healthy_job_has_no_warning(options):
    assert warnings(job(**options)) == []


def test_example_files_have_no_warning():
    paths = [path for path in (Path(__file__).parents[3] / "examples").glob("*.yaml") if path.name != "compose.yaml"]
    jobs = [each for path in paths for each in job_files.load([str(path)], "default").jobs]
    assert jobs
    assert [text for each in jobs for text in warnings(spec_of(each.definition.spec, "spec"))] == []


@pytest.mark.parametrize(
    ("warning", "options", "caught_up"),
    [
        ("catch_up_window_ms: 1d is in effect 3h", ALL | FOR_A_DAY | {"starting_deadline_ms": 3 * HOUR_MS}, 3),
        ("catch_up_window_ms: 1d catches up on nothing", FOR_A_DAY | {"misfire": Misfire.SKIP}, 0),
        ("catch_up_max: 24 is in effect 1,", ALL, 1),
        (
            "1d is in effect 1h after",
            {"schedule": every(DAY_MS, anchor_ms=EPOCH_MS + HOUR_MS), "starting_deadline_ms": DAY_MS},
            0,
        ),
        ("catch_up_max: 24 is in effect 5,", ALL | {"schedule": every(60_000), "starting_deadline_ms": 300_000}, 5),
    ],
)
def test_catch_up_after_outage_of_sidecars(warning, options, caught_up):
    world = Warned(warning, **options)
    world.schedule(6 * HOUR_MS + 30_000)
    assert world.count() == caught_up


@pytest.mark.parametrize(
    ("warning", "options", "queued"),
    [
        ("overlap_policy skip keeps only 1.", ALL | FOR_A_DAY, 1),
        ("keeps only 101.", ALL | QUEUED | {"catch_up_max": 200, "starting_deadline_ms": 9 * DAY_MS}, 101),
        ("buffer_max: 5 has no effect", FOR_A_DAY | {"buffer_max": 5}, 1),
        ("buffer_max: 50 is in effect 24,", FOR_A_DAY | QUEUED | {"buffer_max": 50}, 24),
        ("overlap_policy: buffer_all queues only 1", QUEUED, 1),
    ],
)
def test_queue_after_outage_of_replicas(warning, options, queued):
    world = Warned(warning, **options)
    world.schedule(HOUR_MS, 110)
    assert world.count() == queued


def test_jitter_beyond_the_period_skips_occurrences():
    world = Warned("jitter_ms: 1m can delay", schedule=every(1_000), jitter_ms=60_000)
    world.join()
    world.schedule(1_000, 2)
    assert (world.count(), world.count(OccurrenceState.SKIPPED)) == (1, 1)


@pytest.mark.parametrize(
    ("field", "options"),
    [
        ("jitter_ms", {"jitter_ms": 600_000}),
        ("catch_up_max", ALL),
        ("catch_up_window_ms", FOR_A_DAY),
        ("schedule.start_wall_ms", {"schedule": replace(MANUAL, start_ms=2 * EPOCH_MS)}),
        ("schedule.end_wall_ms", {"schedule": replace(MANUAL, end_ms=1)}),
        ("schedule.exclude", {"schedule": replace(MANUAL, exclude=("2020-01-01/2040-01-01",))}),
    ],
)
def test_trigger_ignores_options_of_schedules(field, options):
    world = Warned(f"{field}: it does not apply to triggers", **{"schedule": MANUAL, **options})
    world.start()
    assert world.row.state is OccurrenceState.RUNNING


def test_trigger_outlasts_a_short_deadline():
    world = Warned("waits 31d for a replica, not 1m", schedule=MANUAL, starting_deadline_ms=60_000)
    world.trigger()
    world.wait(30 * DAY_MS)
    assert world.count() == 1


@pytest.mark.parametrize(
    ("warning", "retry"),
    [
        ("retry.initial_ms: 5m is in effect 1m", Retry(initial_ms=300_000)),
        ("retry.multiplier_percent: every backoff is 1m", Retry(initial_ms=60_000, multiplier_percent=300)),
    ],
)
def test_backoff_is_capped(warning, retry):
    world = Warned(warning, retry=replace(retry, jitter_percent=0))
    world.start()
    for _ in range(2):
        world.fail()
        assert world.row.ready_ms - world.now_ms == 60_000
        world.wait(60_000)


@pytest.mark.parametrize(
    ("warning", "options"),
    [
        ("5 is in effect 1,", {"retry": Retry(attempts_max=5, on_failure=False, on_timeout=False)}),
        (
            "because delivery is at_most_once",
            {"retry": Retry(attempts_max=1, initial_ms=5), "delivery": s.Delivery.AT_MOST_ONCE},
        ),
    ],
)
def test_failed_run_is_not_retried(warning, options):
    world = Warned(warning, on_holder_loss=s.HolderLoss.SKIP, **options)
    world.start()
    world.fail()
    assert world.row.state is OccurrenceState.FAILED


@pytest.mark.parametrize(
    ("warning", "options", "kept"),
    [
        ("history_count: 365 is in effect 30 ", {"history_count": 365}, 30),
        ("365d has up to 365 due times, but history_count keeps only 100", {"history_age_ms": 365 * DAY_MS}, 100),
        (
            "1m is in effect 3d",
            {"history_age_ms": 60_000, "catch_up_window_ms": 3 * DAY_MS, "remove_when_over": True},
            3,
        ),
    ],
)
def test_history_follows_its_other_limit(warning, options, kept):
    world = Warned(warning, schedule=every(DAY_MS, anchor_ms=EPOCH_MS), **options)
    world.switch(c.SwitchMode.PAUSE)
    world.schedule(DAY_MS, 110)
    assert world.count(OccurrenceState.SKIPPED) == kept


def test_default_cap_cancels_the_multiplier():
    world = Warned("after the first is 1m", retry=Retry(initial_ms=30_000, multiplier_percent=400, jitter_percent=0))
    world.start()
    for backoff_ms in (30_000, 60_000):
        world.fail()
        assert world.row.ready_ms - world.now_ms == backoff_ms
        world.wait(backoff_ms)


def test_manual_job_is_never_removed():
    world = Warned("remove_when_over: the job is never removed", schedule=MANUAL, remove_when_over=True)
    world.schedule(40 * DAY_MS, 2)
    assert world.machine.job("t", "j")


@pytest.mark.parametrize(
    ("warning", "schedule"),
    [
        ("an interval of 6h counts from 1970", every(6 * HOUR_MS, zone="Europe/Berlin")),
        ("schedule.dst_policy: it has no effect", every(HOUR_MS, zone="Europe/Berlin", dst=s.DstPolicy.SKIP)),
        ("because zone is UTC", cron("30 2 * * *", dst=s.DstPolicy.SKIP)),
    ],
)
def test_local_time_options_move_no_due_time(warning, schedule):
    assert warning in warnings(job(schedule=schedule))[0]
    plain = replace(schedule, zone="UTC", dst=s.DstPolicy.VIXIE)
    year = (RECENT_MS, RECENT_MS + 365 * DAY_MS, 10_000)
    assert compile_schedule(schedule).due(*year) == compile_schedule(plain).due(*year)


@pytest.mark.parametrize(("allowed", "percent"), [("old", 10), ("new", 90)])
def test_selector_strands_one_side_of_a_canary(allowed, percent):
    options = {"canary": CANARY, "selector": (("track", (allowed,)),), "overlap": Overlap.ALLOW, "concurrent_max": 100}
    world = Warned(f"no replica for {percent}%", **options)
    for track in ("old", "new"):
        about = {"tenant": "t", "suffix": "x", "ttl_ms": 60_000, "connection": "c", "node": "n1"}
        world.serve(world.do(c.OpenSession(**about, labels=(("track", track),))).session, slots=100)
    for _ in range(40):
        world.trigger()
        assert (world.row.state is OccurrenceState.RUNNING) == (world.row.canary == (allowed == "new"))
        world.clear(world.switch(c.SwitchMode.KILL))  # A stranded occurrence would block the next.
        world.wait(1_000)  # for the limit on starts


def test_timeout_cannot_approve_overspending():
    policy = s.ApprovalPolicy(required=s.ApprovalCondition.OVER_BUDGET, otherwise=s.Decision.APPROVE)
    assert "approve is in effect reject" in warnings(job(approval=policy))[0]
    assert warnings(job(approval=replace(policy, required=s.ApprovalCondition.ALWAYS))) == []
