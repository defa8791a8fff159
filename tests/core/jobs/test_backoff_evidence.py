"""A failing replica is held back for long, and blamed, only with evidence."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.specification import Retry
from sidecar.services.diagnoses.replica_views import list_sick
from tests.core.jobs.fleet import BLOCKED, Fleet, beside_an_export


def test_without_evidence_all_slots_fill_after_30_seconds():
    fleet = beside_an_export()
    assert (fleet.wait_for_run(), len(fleet.runs()), fleet.blamed) == (30, 2, [])


def test_polling_replica_waits_30_seconds_too():
    fleet = beside_an_export()
    fleet.serve(fleet.sick, jobs=(), slots=0)
    fleet.wait(29_000)
    assert not fleet.claim(fleet.sick)
    fleet.wait(1_000)
    assert fleet.claim(fleet.sick) and fleet.claim(fleet.sick)


def test_running_witness_holds_last_retries_and_blames_nobody():
    fleet = Fleet(7, attempts=2).sicken()
    assert (fleet.wait_for_run(), len(fleet.runs()), fleet.blamed) == (600, 1, [])


@pytest.mark.parametrize("loss", [lambda fleet: fleet.end(fleet.good), lambda fleet: fleet.stall(fleet.good, BLOCKED)])
def test_lost_evidence_releases_the_replica_at_once(loss):
    fleet = Fleet(7, attempts=2).sicken()
    fleet.wait(60_000)
    loss(fleet)
    assert len(fleet.runs()) == 2


def test_blame_needs_the_failed_work_to_succeed_elsewhere():
    fleet = Fleet(7, attempts=2).sicken()
    fleet.wait(200)
    fleet.end(fleet.good, succeeds=True)
    assert not fleet.blamed
    fleet.end(fleet.good, succeeds=True)
    assert fleet.blamed == [fleet.sick]
    fleet.wait_for_run()
    fleet.end(succeeds=True)
    assert not fleet.blamed


@pytest.mark.gate
@pytest.mark.parametrize("retry", [Retry(attempts_max=1), Retry(on_failure=False)])
def test_single_attempt_needs_no_evidence(retry):
    fleet = beside_an_export(attempts=1)
    fleet.define("j", **fleet.spec | {"retry": retry})
    fleet.add(count=7)
    for seconds in (1, 2, 4, 8, 16, 32, 64):
        assert (fleet.wait_for_run(), fleet.blamed) == (seconds, [])
        fleet.end()
    fleet.define("j2", **fleet.spec | {"retry": Retry()})
    fleet.add("j2")
    assert fleet.runs(), "a job with retries shares the handler, but not the wait"


@pytest.mark.parametrize(("attempts", "seconds"), [(1, 1), (2, 30)])
def test_waiting_work_follows_the_upgrade(attempts, seconds):
    fleet = beside_an_export(6, attempts)
    fleet.add(count=2 - attempts)
    fleet.wait(200)
    assert fleet.blamed
    fleet.upgrade(7)
    assert (fleet.wait_for_run(), fleet.blamed) == (seconds, [])


def test_pause_does_not_restart_the_30_seconds():
    fleet = beside_an_export()
    fleet.wait(200)
    pause = fleet.do(c.SetSwitch(mode=c.SwitchMode.PAUSE, tenant="t", actor="ann", reason="test")).switch
    fleet.wait(40_000)
    assert not fleet.runs()
    fleet.clear(pause)
    assert len(fleet.runs()) == 2


def test_three_handlers_hold_back_only_themselves_and_are_one_problem():
    fleet = Fleet(7, attempts=2)
    fleet.define("j3", **fleet.spec)
    for session, slots in ((fleet.good, 1), (fleet.sick, 2)):
        fleet.serve(session, jobs=("j", "j2", "j3", "other"), slots=slots)
    for name in ("j", "j2", "j3"):
        fleet.add(name)
        fleet.end()
    fleet.wait(60_000)
    fleet.add("other")
    assert [run.job for run in fleet.runs()] == ["other"]
    for _ in range(2):
        fleet.end(fleet.good, succeeds=True)
    [sick] = list_sick(fleet.machine, ("t",), fleet.now_ms, int)
    assert "keeps failing at j and 2 other handlers" in sick.explanation
    fleet.end(succeeds=True)
    assert fleet.runs() and not fleet.blamed
