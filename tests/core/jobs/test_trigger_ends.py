"""A trigger's key shows how its work ended. `World` checks each command against a snapshot."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs.commands import Notice
from sidecar.services.diagnoses.doubtful_successes import list_calls
from sidecar.services.diagnoses.remembered_keys import describe_key
from tests.core.job_world import DAY_MS, WHO, World
from tests.core.jobs.test_doubtful_successes import call, report


def started(level=7, limits=None, **spec):
    world = World(limits, level=level, **{"history_age_ms": 60_000, **spec})
    world.trigger(key="a", payload=b"secret")
    return world


def remembered(world):
    return describe_key(world.machine, world.machine.record("t", "a"))


def fail(world):
    world.do(c.FailRun(**world.holder, error="secret", retryable=False))


def retry_and_succeed(world):
    fail(world)
    world.retry()
    world.complete()


def leave_effect_undone(world):
    world.effect("mail", error="secret")
    world.complete()


def fail_after_doubtful_success(world):
    report(world, call(Notice.SKIPPED))
    leave_effect_undone(world)
    world.retry()
    fail(world)


def skip_effect(world):
    report(world, call(Notice.SKIPPED))
    world.complete()


def kill_between_attempts(world):
    world.fail()
    world.switch(c.SwitchMode.KILL)


def kill_in_queue(world):
    fail(world)
    world.leave()
    world.retry()
    world.switch(c.SwitchMode.KILL)


def delete_job(world):
    world.fail()
    world.delete()


def resolve_after_restore(world):
    world.restore()
    row = world.row
    where = {"tenant": "t", "job": "j", "due_ms": row.due_ms, "sequence": row.sequence, "attempt": row.attempt}
    world.do(c.ResolveOccurrence(**where, resolution=c.OccurrenceResolution.SUCCEEDED, result=b"secret", **WHO))


ENDS = {
    World.complete: "succeeded",
    fail: "failed (the error is not retryable)",
    retry_and_succeed: "succeeded",
    leave_effect_undone: "succeeded with 1 effect not known to be done",
    fail_after_doubtful_success: "failed (the error is not retryable)",
    skip_effect: "succeeded with a skipped effect",
    kill_between_attempts: "cancelled (a kill switch stopped it)",
    kill_in_queue: "skipped (a kill switch stopped it)",
    delete_job: "cancelled (the job was deleted)",
    resolve_after_restore: "succeeded (resolved by an operator)",
}


@pytest.mark.gate
@pytest.mark.parametrize("level", [6, 7])
@pytest.mark.parametrize("end", ENDS)
def test_key_keeps_the_last_end(end, level):
    world = started(level)
    end(world)
    ended_wall_ms = world.row.ended_wall_ms
    world.upgrade(7)
    assert remembered(world).in_history
    world.wait(29 * DAY_MS)
    found = remembered(world)
    assert (found.in_history, found.outcome, found.ended_wall_ms) == (False, ENDS[end], ended_wall_ms)
    assert "secret" not in repr(world.machine.record("t", "a"))


@pytest.mark.gate
@pytest.mark.parametrize("options", [{"history_count": 1}, {"limits": c.Limits(occurrences_max=1)}])
def test_end_outlasts_eviction_and_restore_at_no_cost(options):
    world = started(**options)
    used = world.machine.counts()["record_bytes"]
    world.complete()
    world.trigger()
    world.complete()
    world.restore()
    assert remembered(world).outcome == "succeeded" and world.machine.counts()["record_bytes"] == used


def test_end_is_unknown_if_it_left_at_level_6():
    world = started(6)
    world.complete()
    world.wait(DAY_MS)
    world.upgrade(7)
    found = remembered(world)
    assert not found.state and found.due_wall_ms == world.created.due_ms and "end unknown" in found.outcome


def test_story_keeps_the_notice_of_an_old_success():
    world = started(history_age_ms=30 * DAY_MS)
    skip_effect(world)
    world.wait(2 * DAY_MS)
    assert [each.notice for each in list_calls(world.machine, world.row, world.now_ms)] == [Notice.SKIPPED]
