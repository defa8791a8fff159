"""A program's trigger is followed by a run that starts after it."""

import random

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Overlap, Schedule, ScheduleKind
from tests.core.job_world import EPOCH_MS, World

MINUTE_MS = 60_000


def running(**spec):
    world = World(level=10, **spec)
    world.trigger(follow_up=True)
    return world


def finish(world):
    (run,) = world.machine._runs.of_session(world.session)
    world.do(c.CompleteRun(tenant="t", session=run.session, run=run.run, token=run.token))


@pytest.mark.gate
def test_triggers_share_a_follow_up_until_it_starts():
    world = running()
    first = world.trigger(follow_up=True).sequence
    assert world.trigger(follow_up=True).sequence == first and world.row.state is State.PENDING
    finish(world)
    assert world.row.state is State.RUNNING
    assert world.trigger(follow_up=True).sequence != first and world.row.state is State.PENDING


def test_trigger_without_the_flag_is_skipped():
    world = running()
    world.trigger()
    assert world.outcome == (State.SKIPPED, "overlap", False)


def test_payload_is_never_merged_into_a_follow_up():
    world = running()
    first = world.trigger(follow_up=True).sequence
    assert world.trigger(follow_up=True, payload=b"own").sequence != first


def test_killed_follow_up_answers_no_trigger():
    world = running()
    first = world.trigger(follow_up=True).sequence
    world.clear(world.switch(c.SwitchMode.KILL))
    assert world.trigger(follow_up=True).sequence != first and world.row.state is State.PENDING


def test_parked_follow_up_does_not_answer_an_override():
    world = running()
    first = world.trigger(follow_up=True).sequence
    world.switch(c.SwitchMode.PAUSE)
    assert world.trigger(follow_up=True, despite_pause=True).sequence != first
    finish(world)
    assert world.row.state is State.RUNNING


@pytest.mark.parametrize("seed", range(6))
def test_every_trigger_is_followed_by_a_start(seed):
    pick = random.Random(seed)
    policy = pick.choice((Overlap.SKIP, Overlap.BUFFER_ONE, Overlap.BUFFER_ALL, Overlap.ALLOW))
    world = running(overlap=policy, buffer_max=2, concurrent_max=1 if policy is Overlap.ALLOW else 0)
    promised = []
    for _ in range(25):
        if pick.random() < 0.3 and world.machine._runs.of_session(world.session):
            finish(world)
        else:
            promised.append((world.now_ms, world.trigger(follow_up=True)))
    while world.machine._runs.of_session(world.session):
        finish(world)
    for at_ms, world.created in promised:
        assert world.row.state is State.SUCCEEDED
        assert next(each.cluster_ms for each in world.row.steps if each.what == "assigned") > at_ms


def test_follow_ups_displace_no_due_time():
    """An hourly job runs for 40 minutes, and gets a burst of five triggers during every fourth run."""
    hour_ms = 60 * MINUTE_MS
    world = World(level=10, schedule=Schedule(kind=ScheduleKind.INTERVAL, interval_ms=hour_ms))
    for minute in range(10, 25 * 60, 10):
        world.wait(minute * MINUTE_MS - world.now_ms)
        world.do(c.RenewSessions(sessions=(world.session,)))
        if any(world.now_ms - run.started_ms > 39 * MINUTE_MS for run in world.machine._runs.of_session(world.session)):
            finish(world)
        if minute % 60 == 0:
            job = world.machine.job("t", "j")
            due_ms = EPOCH_MS + minute * MINUTE_MS
            at = {"revision": job.revision, "settled_ms": job.settled_ms, "through_ms": due_ms, "due": (c.Due(due_ms),)}
            world.do(c.SettleDue(settlements=(c.Settlement(tenant="t", name="j", next_due_ms=due_ms + hour_ms, **at),)))
        if minute % 240 == 80:
            for _ in range(5):
                world.trigger(follow_up=True)
    job = world.machine.job("t", "j")
    assert (job.succeeded, job.skipped, job.missed) == (24 + 6, 0, 0)
