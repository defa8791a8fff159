"""Explanations stay true once the history is gone, and name the backoff that holds up the work ahead."""

from unittest import mock

import pytest

from sidecar.core.jobs.reasons import WaitCause
from sidecar.core.jobs.specification import Overlap, Retry
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.diagnoses.explain import Explainer
from sidecar.services.diagnoses.health import HealthCheck
from sidecar.services.overview.sentences import state_problem
from sidecar.text.durations import utc
from tests.core.job_world import EPOCH_MS
from tests.core.jobs.fleet import Fleet
from tests.core.jobs.test_repeats import History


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
    newest = next(row for row in fleet.machine.walk_occurrences("t", name) if not row.ended_ms)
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
