"""Explanations stay true once the history is gone, and name the backoff that holds up the work ahead."""

from unittest import mock

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.specification import Overlap, Retry
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.diagnoses.explain import Explainer
from sidecar.services.diagnoses.health import HealthCheck
from sidecar.services.overview.sentences import state_problem
from sidecar.text.durations import utc
from tests.core.job_world import EPOCH_MS, WHO
from tests.core.jobs.fleet import Fleet
from tests.core.jobs.test_repeats import History
from tests.core.jobs.test_turns import Customers


def explainer(fleet):
    runtime = mock.Mock()
    runtime.proposer.machine = fleet.machine
    runtime.proposer.cluster_now_ms = lambda: fleet.now_ms
    runtime.clock.wall_ms = lambda: EPOCH_MS + fleet.now_ms
    return Explainer(runtime)


def test_job_without_history_keeps_its_last_success():
    fleet = Fleet(LEVEL)
    fleet.define("other", **fleet.spec, history_age_ms=60_000)
    assert "has not been due yet" in explainer(fleet).explain_absence(fleet.machine.job("t", "other"), 0)
    fleet.add("other")
    (row,) = fleet.machine.recent_occurrences("t", "other", 1)
    fleet.end(succeeds=True)
    fleet.wait(120_000)
    assert not fleet.machine.occurrences("t", "other", None, 1)
    job = fleet.machine.job("t", "other")
    text = explainer(fleet).explain_absence(job, 0)
    assert f"last success was at {utc(job.last_success_ms)}" in text and "not been due" not in text
    assert "may have left the history" in explainer(fleet).explain_absence(job, row.due_ms)


@pytest.mark.parametrize(("name", "concurrent_max"), [("j", 3), ("j2", 1)])
def test_work_behind_a_backoff_names_the_remedies(name, concurrent_max):
    fleet = Fleet(LEVEL)
    retry = Retry(attempts_max=9, initial_ms=100, max_ms=100, jitter_percent=0)
    fleet.define(name, **fleet.spec | {"retry": retry})
    fleet.end(fleet.good, succeeds=True)
    fleet.add("j", 3)  # The good replica gets one of them, and stays busy.
    fleet.add(name, 10)
    for _ in range(20):
        while fleet.runs():
            fleet.end()
        fleet.wait(100)
    fleet.define(name, **fleet.spec | {"concurrent_max": concurrent_max, "retry": retry})
    fleet.add(name, 3)
    job = fleet.machine.job("t", name)
    newest = next(row for row in fleet.machine.walk_live("t", name) if not row.ended_ms)
    assert fleet.machine.waits_for(newest).cause is WaitCause.OVERLAP
    later_ms = fleet.now_ms + 61_000
    check = HealthCheck(fleet.machine, mock.Mock(now_ms=lambda: later_ms, wall_ms=lambda: EPOCH_MS + later_ms))
    status = state_problem(check.assess(job, [])[-1:])
    for text in (explainer(fleet).explain_occurrence(job, newest).brief, status):
        assert [text.count(each) for each in ("Permanent", "spare slot", "replica_backoff")] == [1, 1, 1], text


def test_only_an_occurrence_without_a_slot_waits_for_one():
    world = History(LEVEL, overlap=Overlap.ALLOW, concurrent_max=2)
    explain = explainer(world)
    for waits in (False, True):
        world.trigger()
        about = (world.machine.job("t", "j"), world.row)
        assert explain.waits_for_slot(*about) == ("free slot" in explain.explain_occurrence(*about).full) == waits


def describe_turns(world):
    """Return the clause on the turn of each job that has one."""
    found = {}
    for job in world.machine.jobs("t", "task:", "", 99):
        (row,) = world.machine.occurrences("t", job.name, None, 1)
        if turn := explainer(world).explain_occurrence(job, row).brief.partition("it is behind ")[2]:
            found[job.name] = turn
    return found


def test_waiting_occurrence_names_the_next_turn():
    world = Customers("a0 a1 b0 b1 -0")
    world.open()
    assert describe_turns(world) == {
        "task:-0": "the turn of budget b, with job task:b0",
        "task:a1": "the turn of budget b, with job task:b0",
        "task:b1": "the turn of its own budget b, with job task:b0",
    }
    assert world.finish() == "a0"
    assert describe_turns(world) == dict.fromkeys(("task:a1", "task:b1"), "the turn of job task:-0")
    world.queue("c0", priority=1)
    assert describe_turns(world)["task:a1"] == "job task:c0, which has a higher priority"
    assert world.finish(3) == "b0 c0 -0"


def test_turn_is_named_only_for_the_same_workers():
    world = Customers("a0")
    world.open()
    world.queue("a1", handler="sync")
    world.queue("a2", selector=(("host", ("elsewhere",)),))
    world.queue("b0 b1")
    world.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", job="task:b1", **WHO))
    assert not describe_turns(world)
