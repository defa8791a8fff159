"""Which successes are doubtful, and for how long. `World` repeats every command on a copy loaded from a snapshot."""

import pytest
from msgspec.structs import replace

from sidecar.core import commands as c
from sidecar.core.jobs.runs import doubtful_successes
from sidecar.core.jobs.runs.commands import Notice
from sidecar.core.jobs.runs.doubtful_successes import SHOWN_MS
from sidecar.services.diagnoses.doubtful_successes import explain_evicted, summarize
from tests.core.job_world import World
from tests.core.jobs.test_step_space import Store, holder

DONE = c.CallState.DONE
REUSED = c.CallState.REUSED


def call(notice=0, state=REUSED, key="k", **more):
    return c.Call(number=1, kind=2, state=state, key=key, name="send", notice=int(notice), **more)


def started(level=7, **options):
    world = World(level=level, **options)
    world.trigger()
    return world


def report(world, *calls):
    world.do(c.ReportCalls(**world.holder, calls=calls))


def restart(world):
    world.fail(retryable=True, worker_stopped=True)
    assert world.row.attempt == 2


def shown(world):
    return [each.notice for each in world.machine.doubtful_successes.of_job("t", "j", world.now_ms)]


@pytest.mark.gate
@pytest.mark.parametrize("notice", [Notice.STATE_NOT_RESTORED, Notice.IN_TRANSACTION])
@pytest.mark.parametrize("then", ["returns", "replays", "replays its parent", "runs it again"])
def test_warning_counts_only_after_a_replay(notice, then):
    world = started()
    report(world, call(notice, DONE))
    if then != "returns":
        restart(world)
        report(world, {"replays": call(), "runs it again": call(notice, DONE)}.get(then, call(key="parent")))
    world.complete()
    assert shown(world) == ([notice] if then.startswith("replays") else [])


@pytest.mark.gate
@pytest.mark.parametrize(
    ("definition", "keyed", "is_shown"), [("", False, True), ("k", False, False), ("", True, False)]
)
def test_only_an_unkeyed_merge_counts(definition, keyed, is_shown):
    world = started()
    key = world.key("send")
    world.begin("send", decorated=True, key_definition=definition)
    world.do(c.CompleteRecord(tenant="t", key=key, session=world.session, attempt=1))
    report(world, call(Notice.MERGED, key=key, keyed=keyed), call(Notice.STATE_NOT_RESTORED, key=key))
    world.complete()
    assert shown(world) == ([Notice.MERGED] if is_shown else [])


@pytest.mark.parametrize(("level", "notice"), [(7, Notice.OTHER_PROMPT), (6, Notice.SKIPPED)])
def test_changed_date_and_level_6_record_nothing(level, notice):
    world = started(level)
    report(world, call(notice))
    world.complete()
    assert not shown(world)


def test_skip_is_forgotten_once_the_effect_is_reached():
    world = started()
    report(world, call(Notice.SKIPPED))
    restart(world)
    report(world, call())
    world.complete()
    assert not shown(world)


def test_failure_is_not_shown_and_its_marks_are_bounded():
    world = started(history_count=1)
    report(world, *(call(Notice.SKIPPED, key=str(at)) for at in range(50)))
    world.fail(retryable=False)
    ((_, marks),) = world.machine.doubtful_successes.collect_state()[doubtful_successes.MARKS]
    assert (shown(world), len(marks)) == ([], doubtful_successes.MARKS_MAX)
    world.trigger()
    world.fail(retryable=False)
    assert not any(world.machine.doubtful_successes.collect_state().values())


def test_success_outlasts_history_calls_and_job_for_a_day():
    world = started(history_count=1, limits=replace(c.Limits(), step_bytes_max=100_000))
    report(world, call(Notice.SKIPPED, traceback="x" * 20_000))
    assert not world.machine.calls_of(world.row)
    world.complete()
    first = world.row
    for _ in range(2):
        world.trigger()
        world.do(c.CompleteRun(**world.holder, calls=(call(Notice.OTHER_ARGUMENTS),)))
    world.delete()
    world.now_ms = first.ended_ms + SHOWN_MS - 1
    assert shown(world) == [Notice.OTHER_ARGUMENTS, Notice.SKIPPED]
    assert "a skipped effect: send" in explain_evicted(world.machine, "t", "j", first.due_ms, world.now_ms)
    world.now_ms += 1
    assert shown(world) == [Notice.OTHER_ARGUMENTS]
    assert summarize(world.machine, ["t"], world.now_ms + 1_000) is None


@pytest.mark.gate
def test_tenants_are_separate_and_the_largest_gives_way(monkeypatch):
    monkeypatch.setattr(doubtful_successes, "JOBS_MAX", 3)
    store = Store(7)
    for tenant, job in (("small", "s"), ("t", "a"), ("t", "b"), ("t", "a"), ("t", "c")):
        store.do(c.CompleteRun(**holder(store.start(job, 0, tenant)), calls=(call(Notice.SKIPPED),)))
    for tenants, jobs in ((["small"], "s"), (["small", "t"], "cas")):
        found = summarize(store.machine, tenants, store.now_ms)
        assert ([each.job for each in found.latest], found.jobs_total) == (list(jobs), len(jobs))
