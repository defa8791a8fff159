"""The leader's duty through leader changes, clock steps, outages, and schedules that cannot be computed."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from sidecar.core.commands import ApplyJobs, Command, JobDefinition, SettleDue
from sidecar.core.jobs.occurrence_rows import OccurrenceState, Origin
from sidecar.core.jobs.specification import JobSpec, Misfire, Schedule, ScheduleKind
from sidecar.core.kernel.results import Reason, Rejected
from sidecar.duties import scheduler
from sidecar.proposer import Done
from sidecar.scheduling import misfires, zones
from tests.scheduling.cluster import MINUTE_MS, SchedulingCluster, SchedulingHost, cron, every_minute


@pytest.fixture
def cluster() -> SchedulingCluster:
    return SchedulingCluster()


def due_times(cluster: SchedulingCluster, name: str = "report") -> list[int]:
    return [row.due_ms for row in cluster.leading().history(name)]


def minutes(first_ms: int, count: int) -> list[int]:
    return [first_ms + step * MINUTE_MS for step in range(count)]


@pytest.mark.gate
def test_each_minute_is_due_once_and_on_time(cluster: SchedulingCluster) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 3 * MINUTE_MS + 500)
    assert due_times(cluster) == minutes(first_ms, 4)
    rows = cluster.leading().history("report")
    assert all(0 <= row.created_wall_ms - row.due_ms < 100 for row in rows)
    assert {row.origin for row in rows} == {Origin.SCHEDULE}
    assert cluster.leading().job("report").next_due_ms == first_ms + 4 * MINUTE_MS


@pytest.mark.gate
def test_leader_death_before_due_time_loses_no_occurrence(cluster: SchedulingCluster) -> None:
    names = [f"job-{number}" for number in range(100)]
    definitions = tuple(JobDefinition(tenant="default", name=name, spec=every_minute()) for name in names)
    cluster.await_call(cluster.lead().submit(ApplyJobs(jobs=definitions, actor="a person")))
    first_ms = cluster.next_minute()
    for round_number in range(10):
        cluster.until_wall(first_ms + round_number * MINUTE_MS - 500)
        dead = cluster.leader().name
        cluster.crash(dead)
        cluster.until_wall(first_ms + round_number * MINUTE_MS + 5_000)
        cluster.restart(dead)
        assert sum(host.scheduler.lag_ms() > 0 for host in cluster.scheduling.values()) == 0
    for name in names:
        rows = cluster.leading().history(name)
        assert [row.due_ms for row in rows] == minutes(first_ms, 10)
        assert all(row.created_wall_ms - row.due_ms < 5_000 for row in rows)


@pytest.mark.gate
def test_deposed_leader_creates_no_duplicates(cluster: SchedulingCluster) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 300)
    old = cluster.leader().name
    cluster.isolate(old)
    cluster.until_wall(first_ms + 4_000)
    cluster.heal()
    cluster.until_wall(first_ms + MINUTE_MS + 500)
    assert due_times(cluster) == minutes(first_ms, 2)
    cluster.run_until(cluster.agree)


@pytest.mark.gate
def test_a_clock_that_steps_back_fires_nothing_twice(cluster: SchedulingCluster) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 500)
    cluster.clock.wall_offset_ms -= 10 * MINUTE_MS
    cluster.until_wall(first_ms + MINUTE_MS + 500)
    assert due_times(cluster) == minutes(first_ms, 2)


@pytest.mark.gate
@pytest.mark.parametrize(
    ("misfire", "caught_up"),
    [(Misfire.SKIP, []), (Misfire.LATEST, [59]), (Misfire.ALL, [50, 51, 52, 53, 54, 55, 56, 57, 58, 59])],
)
def test_hour_long_stall_applies_misfire_policy(
    cluster: SchedulingCluster, misfire: Misfire, caught_up: list[int]
) -> None:
    """The same outcome as a restart, see below; the minutes of the gap are one row, or are run."""
    cluster.apply("report", every_minute(misfire=misfire, catch_up_max=10 if misfire is Misfire.ALL else 0))
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 30_000)
    cluster.sleep(60 * MINUTE_MS)
    cluster.until_wall(first_ms + 60 * MINUTE_MS + 500)
    expect_an_hour_caught_up(cluster, first_ms, caught_up)


@pytest.mark.gate
@pytest.mark.parametrize(("misfire", "caught_up"), [(Misfire.SKIP, []), (Misfire.LATEST, [59])])
def test_hour_long_outage_applies_misfire_policy(
    cluster: SchedulingCluster, misfire: Misfire, caught_up: list[int]
) -> None:
    cluster.apply("report", every_minute(misfire=misfire))
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 30_000)
    for name in cluster.names:
        cluster.crash(name)
    cluster.sleep(60 * MINUTE_MS)
    for name in cluster.names:
        cluster.restart(name)
    cluster.until_wall(first_ms + 60 * MINUTE_MS + 500)
    expect_an_hour_caught_up(cluster, first_ms, caught_up)


def test_outage_beyond_history_age_records_every_due_time(cluster: SchedulingCluster) -> None:
    minutes = 40 * 24 * 60
    cluster.apply("report", every_minute(catch_up_window_ms=60 * MINUTE_MS))
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 30_000)
    for name in cluster.names:
        cluster.crash(name)
    cluster.sleep(minutes * MINUTE_MS)
    for name in cluster.names:
        cluster.restart(name)
    cluster.until_wall(first_ms + minutes * MINUTE_MS - 1_000)
    rows = cluster.leading().history("report")
    assert sum(row.count for row in rows if row.state is OccurrenceState.MISSED and row.reason) == minutes - 1
    waiting = [row.due_ms for row in rows if row.state is OccurrenceState.PENDING]
    assert waiting == [first_ms + (minutes - 1) * MINUTE_MS]


def expect_an_hour_caught_up(cluster: SchedulingCluster, first_ms: int, caught_up: list[int]) -> None:
    rows = cluster.leading().history("report")
    run = [row for row in rows if row.origin is Origin.CATCH_UP and row.state is not OccurrenceState.MISSED]
    assert [row.due_ms for row in run] == [first_ms + step * MINUTE_MS for step in caught_up]
    missed = [row for row in rows if row.state is OccurrenceState.MISSED]
    assert sum(row.count for row in missed) == 60 - len(caught_up)
    on_time = [row.due_ms for row in rows if row.origin is Origin.SCHEDULE and row.state is OccurrenceState.PENDING]
    assert on_time == [first_ms + 60 * MINUTE_MS]


def test_leader_with_skewed_clock_transfers_and_fires_nothing(cluster: SchedulingCluster) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 40_000)
    wrong = cluster.leading()
    wrong.clock.wall_ahead_ms = 10 * MINUTE_MS
    cluster.until_wall(first_ms + 500)
    assert cluster.leading() is not wrong
    assert due_times(cluster) == [first_ms]


@pytest.mark.gate
@pytest.mark.parametrize("jump_ms", [60 * MINUTE_MS, -60 * MINUTE_MS])
def test_clock_jump_after_the_poll_misses_no_occurrence(cluster, monkeypatch, jump_ms):
    cluster.apply("report", every_minute(starting_deadline_ms=10 * MINUTE_MS))
    first_ms = cluster.next_minute()
    leading = cluster.leading()
    submit = leading.proposer.submit

    def jump_and_submit(command, done, **options):
        if isinstance(command, SettleDue) and command.settlements[0].due:
            leading.clock.wall_ahead_ms = jump_ms
        return submit(command, done, **options)

    monkeypatch.setattr(leading.proposer, "submit", jump_and_submit)
    cluster.until_wall(first_ms + 5_000)
    assert cluster.leading() is not leading
    (row,) = cluster.leading().history("report")
    assert row.state is OccurrenceState.PENDING
    assert abs(row.created_wall_ms - first_ms) < 100


def test_skewed_leader_that_cannot_transfer_fires_nothing(
    cluster: SchedulingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.apply("report", every_minute())
    cluster.run(500)
    wrong = cluster.leading()
    assert wrong.node is not None
    monkeypatch.setattr(wrong.node, "transfer_leadership", lambda to, done: None)
    wrong.clock.wall_ahead_ms = 10 * MINUTE_MS
    cluster.run(5_000)
    assert cluster.leading() is wrong
    assert due_times(cluster) == []
    assert "differs from the majority's" in wrong.scheduler.held_reason
    assert wrong.scheduler.lag_ms() > 9 * MINUTE_MS
    assert wrong.scheduler.warnings()
    wrong.clock.wall_ahead_ms = 0
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 2_000)
    assert wrong.scheduler.held_reason == ""
    assert due_times(cluster) == [first_ms]


@pytest.mark.gate
def test_new_leader_measures_clocks_before_firing(cluster: SchedulingCluster, monkeypatch: pytest.MonkeyPatch) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 40_000)
    right = cluster.leading()
    wrong = next(host for host in cluster.scheduling.values() if host is not right)
    wrong.clock.wall_ahead_ms = 10 * MINUTE_MS
    cluster.run(2_000)  # that it stepped is long past
    assert right.node is not None and wrong.node is not None
    with monkeypatch.context() as before_the_first_answers:
        before_the_first_answers.setattr(wrong.node, "clock_offsets_ms", list)
        right.node.transfer_leadership(wrong.name, lambda error: None)
        cluster.run(1_000)
        assert cluster.leading() is wrong
        assert wrong.scheduler.held_reason == scheduler.MEASURING
    cluster.until_wall(first_ms + 500)
    assert cluster.leading() is not wrong
    assert due_times(cluster) == [first_ms]


def test_scheduling_resumes_if_peer_clock_stays_unmeasured(cluster: SchedulingCluster) -> None:
    """One node is down and the other two disagree. No clock can be verified, so scheduling continues."""
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 40_000)
    down, far = (host for host in cluster.scheduling.values() if host is not cluster.leading())
    cluster.crash(down.name)
    far.clock.wall_ahead_ms = -10 * MINUTE_MS
    cluster.run(1_000)
    assert cluster.leading().scheduler.held_reason == scheduler.MEASURING
    cluster.until_wall(first_ms + 500)
    assert due_times(cluster) == [first_ms]


def test_skewed_follower_does_not_block_scheduling(cluster: SchedulingCluster) -> None:
    cluster.apply("report", every_minute())
    follower = next(host for host in cluster.scheduling.values() if host is not cluster.leading())
    follower.clock.wall_ahead_ms = 10 * MINUTE_MS
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 500)
    assert due_times(cluster) == [first_ms]


def settled(leading: SchedulingHost) -> list[list[str]]:
    """From now on: the tenants of each proposed settlement."""
    proposed: list[list[str]] = []
    submit = leading.proposer.submit

    def noted(command: Command, done: Done, **options: Any) -> int:
        if isinstance(command, SettleDue):
            proposed.append([each.tenant for each in command.settlements])
        return submit(command, done, **options)

    leading.proposer.submit = noted  # type: ignore[method-assign]
    return proposed


def apply_many(cluster: SchedulingCluster, tenant: str, count: int) -> None:
    spec = every_minute()
    definitions = tuple(JobDefinition(tenant=tenant, name=f"job-{n:04}", spec=spec) for n in range(count))
    cluster.await_call(cluster.lead().submit(ApplyJobs(jobs=definitions, actor="a person"), timeout_ms=10_000))


@pytest.mark.gate
def test_thousand_jobs_due_at_once_are_scheduled_in_batches(cluster: SchedulingCluster) -> None:
    apply_many(cluster, "default", 1_000)
    leading = cluster.leading()
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 500)
    proposed = settled(leading)
    cluster.until_wall(first_ms + 2_000)
    assert cluster.leading() is leading
    assert [len(each) for each in proposed] == [scheduler.JOBS_MAX] * (1_000 // scheduler.JOBS_MAX)
    for number in range(1_000):
        assert [row.due_ms for row in leading.history(f"job-{number:04}")] == [first_ms]


def test_slow_commit_does_not_pile_up_batches(cluster: SchedulingCluster, monkeypatch) -> None:
    monkeypatch.setattr(scheduler, "JOBS_MAX", 10)
    monkeypatch.setattr(scheduler, "JOBS_IN_FLIGHT_MAX", 20)
    apply_many(cluster, "default", 50)
    leading = cluster.leading()
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 100)
    proposed = settled(leading)
    with monkeypatch.context() as stalled:
        stalled.setattr(leading.proposer, "next_entry", lambda: None)
        cluster.until_wall(first_ms + 500)
    assert len(proposed) == 2
    cluster.until_wall(first_ms + 2_000)
    assert all(len(leading.history(f"job-{number:04}")) == 1 for number in range(50))


@pytest.mark.gate
def test_small_tenant_does_not_wait_behind_busy_tenants(cluster, monkeypatch) -> None:
    apply_many(cluster, "a-noisy", 300)
    apply_many(cluster, "b-noisy", 20)
    apply_many(cluster, "quiet", 2)
    leading = cluster.leading()
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 500)
    proposed = settled(leading)
    settle = leading.scheduler._settle
    # A simulated commit takes no time, so let the scheduler see 10 ms pass with each.
    monkeypatch.setattr(leading.scheduler, "_settle", lambda now_s, ms: settle(now_s + len(proposed) / 100, ms))
    cluster.until_wall(first_ms + 2_000)
    assert proposed[0] == ["quiet"] * 2
    assert proposed[1][:4] == ["a-noisy", "b-noisy"] * 2, "then they alternate"
    assert len(proposed[1]) == len(proposed[2]) == scheduler.ROTATION_JOBS, "in entries that delay nobody"
    assert max(map(len, proposed)) > 100, "but only for a moment"
    assert sum(map(len, proposed)) == 322


def test_edit_waits_for_occurrences_due_under_old_schedule(cluster: SchedulingCluster) -> None:
    """The leader's scheduler is held off, so that the edit comes between the due time and its settlement."""
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms - 500)
    leading = cluster.leading()
    poll = leading.scheduler.poll
    leading.scheduler.poll = lambda: None  # type: ignore[method-assign]
    cluster.until_wall(first_ms + 500)
    later = cron("5 0 1 1 *")
    edit = ApplyJobs(jobs=(JobDefinition(tenant="default", name="report", spec=later),), actor="a person")
    refused = cluster.await_call(leading.submit(edit))
    assert isinstance(refused, Rejected)
    assert refused.reason is Reason.JOB_BEHIND
    leading.scheduler.poll = poll  # type: ignore[method-assign]
    leading.scheduler.poll()
    cluster.run(200)
    cluster.apply("report", later)
    cluster.run(500)
    assert due_times(cluster) == [first_ms]
    assert leading.job("report").revision == 2


@pytest.mark.gate
def test_tzdata_change_recomputes_due_times_without_refiring(
    cluster: SchedulingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.apply("report", every_minute())
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 500)
    mine = cluster.leading().machine.tzdata
    assert mine == zones.tzdata_version()
    monkeypatch.setattr(scheduler, "tzdata_version", lambda: "2099z")
    assert any("time-zone rules" in line for line in cluster.leading().scheduler.warnings())
    cluster.crash(cluster.leader().name)
    cluster.until_wall(first_ms + MINUTE_MS + 500)
    assert cluster.leading().machine.tzdata == "2099z"
    assert due_times(cluster) == minutes(first_ms, 2)


@pytest.mark.gate
def test_uncomputable_schedule_blocks_no_other_job(cluster: SchedulingCluster) -> None:
    unknown = Schedule(kind=ScheduleKind.CRON, cron="* * * * *", zone="Atlantis/Capital")
    cluster.apply("report", every_minute())
    cluster.apply("lost", msgspec.structs.replace(every_minute(), schedule=unknown))
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + 500)
    assert due_times(cluster) == [first_ms]
    assert due_times(cluster, "lost") == []
    assert cluster.leading().job("lost").next_due_ms == 0
    cluster.apply("lost", every_minute())
    cluster.until_wall(first_ms + MINUTE_MS + 500)
    assert due_times(cluster, "lost") == [first_ms + MINUTE_MS]


@pytest.mark.gate
def test_a_schedule_that_cannot_be_computed_is_reported_once(cluster: SchedulingCluster) -> None:
    cluster.run(500)
    unknown = Schedule(kind=ScheduleKind.CRON, cron="* * * * *", zone="Atlantis/Capital")
    cluster.apply("lost", msgspec.structs.replace(every_minute(), schedule=unknown, on_missed="pager"))
    cluster.run(500)
    cluster.crash(cluster.leader().name)
    cluster.until_wall(cluster.next_minute() + MINUTE_MS)
    (notification,) = cluster.leading().machine.notifications.values()
    assert (notification.what, notification.job) == ("held", "lost") and notification.reason.startswith("schedule: ")


def test_job_created_under_skewed_leader_starts_at_true_time(
    cluster: SchedulingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    cluster.run(500)
    wrong = cluster.leading()
    assert wrong.node is not None
    monkeypatch.setattr(wrong.node, "transfer_leadership", lambda to, done: None)
    wrong.clock.wall_ahead_ms = 600 * MINUTE_MS
    cluster.run(1_000)
    cluster.apply("report", every_minute())
    assert cluster.leading() is wrong
    assert abs(wrong.job("report").settled_ms - cluster.clock.wall_ms()) < 1_000


@pytest.mark.gate
def test_rejected_scheduling_plan_of_one_job_does_not_block_others(
    cluster: SchedulingCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    planned = misfires.plan

    def poisoned(compiled: Any, spec: JobSpec, settled_ms: int, now_ms: int, limit: int) -> misfires.Plan:
        made = planned(compiled, spec, settled_ms, now_ms, limit)
        return msgspec.structs.replace(made, next_due_ms=1) if spec.owner == "poison" else made

    monkeypatch.setattr(scheduler, "plan", poisoned)
    specs = [every_minute(owner="poison"), every_minute()]
    definitions = tuple(
        JobDefinition(tenant="default", name=f"{spec.owner}-{number}", spec=spec)
        for number in range(2)
        for spec in specs
    )
    cluster.await_call(cluster.lead().submit(ApplyJobs(jobs=definitions, actor="a person")))
    first_ms = cluster.next_minute()
    cluster.until_wall(first_ms + MINUTE_MS + 500)
    assert [due_times(cluster, f"{specs[1].owner}-{number}") for number in range(2)] == [minutes(first_ms, 2)] * 2
    assert due_times(cluster, "poison-0") == []
    leading = cluster.leading()
    assert any("poison-0" in warning for warning in leading.scheduler.warnings())
    assert leading.scheduler.lag_ms() == 0
    poll = leading.scheduler.poll
    leading.scheduler.poll = lambda: None  # type: ignore[method-assign]
    cluster.until_wall(first_ms + MINUTE_MS + 61_000)
    assert leading.scheduler.lag_ms() == cluster.clock.wall_ms() - (first_ms + 2 * MINUTE_MS)
    leading.scheduler.poll = poll  # type: ignore[method-assign]
    leading.scheduler.poll()

    monkeypatch.undo()
    cluster.apply("poison-0", every_minute())
    cluster.until_wall(first_ms + 3 * MINUTE_MS + 500)
    assert due_times(cluster, "poison-0")[-1] == first_ms + 3 * MINUTE_MS
    assert not any("poison-0" in warning for warning in cluster.leading().scheduler.warnings())


def jump_ahead_and_back(by_ms: int, specs: dict[str, JobSpec]) -> SchedulingCluster:
    cluster = SchedulingCluster()
    cluster.leader()
    cluster.clock.wall_offset_ms += by_ms
    cluster.run(2_000)
    jobs = tuple(JobDefinition(tenant="default", name=name, spec=spec) for name, spec in specs.items())
    cluster.await_call(cluster.lead().submit(ApplyJobs(jobs=jobs, actor="ann"), "jobs"))
    cluster.run(2_000)
    cluster.clock.wall_offset_ms -= by_ms
    return cluster


def list_blocked(cluster: SchedulingCluster) -> list[str]:
    rows = cluster.lead().machine.notifications.values()
    return [row.job for row in rows if row.reason.startswith("schedule: a clock was ahead")]


def test_waiting_schedules_notify_once_in_batches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(scheduler, "AHEAD_JOBS_MAX", 2)
    spec = every_minute(on_missed="https://h")
    manual = msgspec.structs.replace(spec, schedule=Schedule(kind=ScheduleKind.MANUAL))
    rare = cron("0 0 29 2 *", on_missed="https://h")
    specs = {"no-target": every_minute(), "manual": manual, "rare": rare, **dict.fromkeys("abc", spec)}
    cluster = jump_ahead_and_back(60 * MINUTE_MS, specs)
    cluster.run_until(lambda: list_blocked(cluster) == ["a", "b"])
    cluster.crash(cluster.leader().name)
    cluster.run(12_000)
    assert list_blocked(cluster) == ["a", "b", "c"]
    assert not any(cluster.leading().history(name) for name in specs)


def test_small_jump_notifies_nobody() -> None:
    cluster = jump_ahead_and_back(55_000, {"a": every_minute(on_missed="https://h")})
    cluster.run(7_000)
    assert not list_blocked(cluster)
    assert not cluster.leading().scheduler.warnings()
