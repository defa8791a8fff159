"""The delay after a deferral, and the shared limit that it holds."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.commands import DelaySource as Source
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Retry, Schedule, ScheduleKind
from sidecar.core.kernel import results
from sidecar.core.kernel.costs import Cost
from tests.core.job_world import DAY_MS, EPOCH_MS, World


def started(level=3, **spec):
    world = World(level=level, **{"retry": Retry(jitter_percent=0), **spec})
    world.trigger()
    return world


def scheduled(**spec):
    """Start a scheduled occurrence. Unlike a triggered one, it has the job's starting deadline."""
    schedule = Schedule(kind=ScheduleKind.INTERVAL, interval_ms=DAY_MS)
    world = World(**{"retry": Retry(jitter_percent=0), "schedule": schedule, **spec})
    come_due(world)
    return world


def come_due(world, late_ms=0):
    world.wait(1_000 + late_ms)
    job = world.machine.job("t", "j")
    due_ms = EPOCH_MS + world.now_ms - late_ms
    where = {"tenant": "t", "name": "j", "revision": job.revision, "settled_ms": job.settled_ms}
    settlement = c.Settlement(**where, through_ms=due_ms, next_due_ms=due_ms + DAY_MS, due=(c.Due(due_ms=due_ms),))
    world.do(c.SettleDue(settlements=(settlement,)))
    world.created = results.OccurrenceCreated(due_ms=due_ms, sequence=0, revision=0)


def defer(world, after_ms, source=Source.UNKNOWN, **more):
    """Defer the run, wait for the next attempt, and return the delay in seconds."""
    world.fail(not_now=True, retry_after_ms=after_ms, delay_source=source, **more)
    assert world.row.state is State.RETRYING
    delay_ms = world.row.ready_ms - world.now_ms
    world.wait(delay_ms)
    return delay_ms / 1_000


@pytest.mark.parametrize(
    ("after_ms", "source", "delays"),
    [
        (0, Source.HANDLER, [1, 2, 4, 8, 16, 32, 60, 60]),
        (120, Source.UNKNOWN, [1, 2, 4, 8, 16, 32, 60, 60]),
        (120, Source.GUESS, [1, 2, 4, 8, 16, 32, 60, 60]),
        (3_000, Source.HANDLER, [3, 3, 4, 8, 16, 32, 60, 60]),
        (20_000, Source.PROVIDER, [20, 20, 20, 20, 20, 32, 60, 60]),
        (90_000, Source.PROVIDER, [90] * 8),
        (5_000, Source.HANDLER, [5] * 8),
        (5_000, Source.UNKNOWN, [5] * 8),
    ],
)
@pytest.mark.gate
def test_repeated_deferrals_back_off_unless_the_handler_polls(after_ms, source, delays):
    world = started()
    assert [defer(world, after_ms, source) for _ in delays] == delays
    assert world.row.attempts_counted == 1


def test_the_backoff_starts_with_the_upgrade_to_level_3():
    world = started(level=2)
    assert [defer(world, 120) for _ in range(3)] == [1, 1, 1]
    world.upgrade()
    assert [defer(world, 120) for _ in range(3)] == [1, 2, 4]


@pytest.mark.gate
@pytest.mark.parametrize(
    "progress",
    [
        lambda world: world.step("draft", b"1"),
        lambda world: world.begin("mail"),
        lambda world: world.do(c.CheckpointRun(**world.holder, state=b"page 2")),
    ],
)
def test_only_new_progress_restarts_the_backoff(progress):
    world = started()
    assert [defer(world, 120) for _ in range(3)] == [1, 2, 4]
    delays = []
    for _ in range(3):
        progress(world)
        delays.append(defer(world, 120))
    assert delays == [1, 2, 4]


def test_a_budget_stop_does_not_add_to_the_backoff():
    world = started()
    for _ in range(3):
        defer(world, 0, needed=Cost(tokens=1))
    assert defer(world, 120) == 1


@pytest.mark.parametrize(("after_ms", "source"), [(60_000, Source.GUESS), (0, Source.PROVIDER)])
def test_estimated_deferral_delay_is_shortened_to_fit_starting_deadline(after_ms, source):
    world = scheduled(starting_deadline_ms=20_000, retry=Retry(initial_ms=30_000, jitter_percent=0))
    assert 10 < defer(world, after_ms, source) < 20
    assert world.row.state is State.RUNNING


def test_a_requested_delay_is_never_shortened():
    world = scheduled(starting_deadline_ms=20_000)
    world.fail(not_now=True, retry_after_ms=60_000, delay_source=Source.PROVIDER)
    assert world.row.state is State.MISSED


@pytest.mark.gate
def test_endless_deferrals_end_at_the_deadline_and_a_retry_starts_afresh():
    world = scheduled(starting_deadline_ms=600_000)
    while world.row.state is State.RUNNING:
        world.fail(not_now=True, retry_after_ms=120, delay_source=Source.GUESS)
        world.wait(max(0, world.row.ready_ms - world.now_ms))
    assert world.row.state is State.MISSED and world.row.attempt < 20
    world.retry()
    assert defer(world, 120) == 1


@pytest.mark.gate
@pytest.mark.parametrize("source", list(Source))
def test_deferral_backs_off_limit_only_if_delay_source_is_unknown(source):
    world = World()
    world.define(limits=("model",))
    world.trigger()
    world.fail(not_now=True, retry_after_ms=60_000, delay_source=source)
    held = [row.name for row, _ in world.machine.shared_limits("t") if row.held_until_ms]
    assert held == (["model"] if source is Source.UNKNOWN else [])


def fail_at_provider(world):
    world.fail(not_now=True, provider_failed=True)
    if world.row.state is State.RETRYING:
        world.wait(world.row.ready_ms - world.now_ms)


@pytest.mark.gate
@pytest.mark.parametrize("start", [started, scheduled])
def test_endless_provider_failures_end_as_a_failure(start):
    world = start(level=5, starting_deadline_ms=20_000)
    began_ms = world.now_ms
    for _ in range(12):
        if world.row.state is State.RUNNING:
            fail_at_provider(world)
    assert world.row.state is State.FAILED
    assert world.now_ms - began_ms >= 20_000


@pytest.mark.gate
def test_progress_restarts_the_wait_for_a_provider():
    world = started(level=5, starting_deadline_ms=5_000)
    for number in range(4):
        world.do(c.CheckpointRun(**world.holder, state=b"%d" % number))
        fail_at_provider(world)
        fail_at_provider(world)
    assert world.row.attempts_counted == 1


@pytest.mark.gate
@pytest.mark.parametrize(
    ("level", "between", "is_ended"),
    [
        (9, {"delay_source": Source.HANDLER}, True),
        (8, {"delay_source": Source.HANDLER}, False),
        (9, {"delay_source": Source.HANDLER, "provider_failed": True}, False),
        (9, {"delay_source": Source.HANDLER, "needed": Cost(tokens=1)}, False),
        *[(9, {"delay_source": each}, False) for each in (Source.PROVIDER, Source.GUESS, Source.UNKNOWN)],
    ],
)
def test_only_own_deferral_ends_an_outage(level, between, is_ended):
    world = started(level=level, starting_deadline_ms=20_000)
    fail_at_provider(world)
    world.fail(not_now=True, retry_after_ms=5_000, **between)
    world.wait(30_000)
    fail_at_provider(world)
    assert (world.row.attempt, world.row.attempts_counted) == (4, 1 if is_ended else 2)


class WorldWithoutTwins(World):
    """Twins would take minutes for thousands of commands."""

    def do(self, command, by=None, key=None):
        self.now_ms += 1
        stamp = c.Stamp(self.now_ms, EPOCH_MS + self.now_ms)
        return self.machine.apply(stamp, c.Request(command=command, by=by, key=key))[0]


@pytest.mark.gate
@pytest.mark.parametrize(("level", "state"), [(8, State.FAILED), (9, State.RUNNING)])
def test_day_long_batch_survives_one_failed_poll_in_a_hundred(level, state):
    world = WorldWithoutTwins(level=level, retry=Retry(jitter_percent=0))
    world.trigger()
    chance = random.Random(1)
    while world.now_ms < DAY_MS and world.row.state is State.RUNNING:
        world.do(c.RenewSessions(sessions=(world.session,)))
        if chance.random() < 0.01:
            fail_at_provider(world)
        else:
            defer(world, 60_000, Source.HANDLER)
    assert world.row.state is state


def started_after_report(level=5, late_ms=0):
    """Start an occurrence that has waited for the previous run's report. It came due at level 4."""
    world = scheduled(level=4, starting_deadline_ms=60_000)
    previous = world.holder
    come_due(world, late_ms)
    assert world.row.awaits_report
    world.upgrade(level)
    world.do(c.CompleteRun(**previous))
    assert world.row.state is State.RUNNING
    return world


@pytest.mark.gate
@pytest.mark.parametrize(
    ("level", "late_ms", "state"), [(5, 0, State.RETRYING), (5, 40_000, State.MISSED), (4, 0, State.MISSED)]
)
def test_deadline_counts_from_the_due_time_after_a_wait_for_a_report(level, late_ms, state):
    world = started_after_report(level, late_ms)
    world.fail(not_now=True, retry_after_ms=30_000)
    assert world.row.state is state


def test_outage_uses_no_attempt_after_a_wait_for_a_report():
    world = started_after_report()
    fail_at_provider(world)
    assert (world.row.attempt, world.row.attempts_counted) == (2, 1)


@pytest.mark.gate
@pytest.mark.parametrize("how", [{"handed_over": True}, {"nothing_done": True}])
def test_returned_run_is_not_skipped_for_its_earlier_wait_for_a_report(how):
    world = started_after_report()
    world.serve(world.session, slots=0, plain_keys=True)
    world.fail(worker_stopped=True, **how)
    world.wait(5_000)
    world.serve(world.session, plain_keys=True)
    assert world.row.state is State.RUNNING
    world.serve(world.session, slots=0, plain_keys=True)
    world.fail(not_now=True, retry_after_ms=5_000)
    assert world.row.state is State.RETRYING
    world.wait(60_000)
    assert world.row.state is State.MISSED
