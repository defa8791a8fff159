"""With ``replica_backoff`` false, a job takes no part in the backoff of failing replicas."""

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.occurrence_rows import OccurrenceState as State
from sidecar.core.jobs.specification import Retry
from sidecar.core.kernel.levels import required_level
from sidecar.services.diagnoses.replica_views import describe_backoff
from tests.core.job_world import WHO
from tests.core.jobs.fleet import Fleet


def turn_off(fleet, name="j"):
    fleet.define(name, **fleet.spec, replica_backoff=False)


def delay_behind_bad_payloads(*, replica_backoff):
    """Return the seconds until valid work behind ten bad payloads succeeds, while one of two replicas is busy."""
    fleet = Fleet(9)
    fleet.end(fleet.good, succeeds=True)
    fleet.serve(fleet.good, jobs=("j*", "other"))
    fleet.serve(fleet.sick, jobs=("j*",))
    fleet.add("other")
    fleet.define("j2", retry=Retry(), replica_backoff=replica_backoff)
    start_ms = fleet.now_ms
    for payload in (*[b"bad"] * 10, b"valid"):
        valid = fleet.do(c.TriggerJob(tenant="t", name="j2", payload=payload, **WHO))
    while fleet.machine.occurrence("t", "j2", valid.due_ms, valid.sequence).state is not State.SUCCEEDED:
        fleet.wait_for_run()
        fleet.end(succeeds=fleet.runs()[0].sequence == valid.sequence)
    return (fleet.now_ms - start_ms) / 1_000


@pytest.mark.gate
def test_bad_payloads_delay_valid_work_only_by_their_own_retries():
    assert delay_behind_bad_payloads(replica_backoff=True) > 600
    assert delay_behind_bad_payloads(replica_backoff=False) < 40


def test_failing_replica_gets_the_job_and_no_other():
    fleet = Fleet(9).sicken()
    turn_off(fleet, "j3")
    fleet.add("j2")
    fleet.add("j3")
    assert [run.job for run in fleet.runs()] == ["j3"]
    assert describe_backoff(fleet.machine, fleet.machine.job("t", "j3")) == ""
    assert "replica_backoff" in describe_backoff(fleet.machine, fleet.machine.job("t", "j2"))
    fleet.wait(1_000)  # The run of j3 does not use up the replica's one try.
    assert [run.job for run in fleet.runs()] == ["j3", "j2"]


def test_failing_replica_can_poll_for_the_job():
    fleet = Fleet(9).sicken()
    fleet.serve(fleet.sick, jobs=(), slots=0)
    fleet.define("j3", **fleet.spec)
    fleet.add("j3")
    assert not fleet.claim(fleet.sick)
    turn_off(fleet, "j3")
    assert fleet.claim(fleet.sick)


@pytest.mark.parametrize("times_out", [False, True])
def test_its_failures_hold_back_no_other_job(times_out):
    fleet = Fleet(9)
    fleet.define("j3", **fleet.spec | {"timeout_ms": 1_000, "interrupt_grace_ms": 0}, replica_backoff=False)
    for _ in range(4):
        fleet.add("j3")
        if times_out:
            fleet.wait(1_000)
            fleet.wait(1)
        else:
            fleet.end()
        assert not fleet.runs()
    fleet.add("j2", 2)
    assert len(fleet.runs()) == 2


def test_change_releases_its_waiting_work():
    fleet = Fleet(9).sicken()
    fleet.define("j3", **fleet.spec)
    fleet.add("j3", 2)
    assert not fleet.runs()
    turn_off(fleet, "j3")
    assert len(fleet.runs()) == 2


def test_change_releases_the_work_that_its_failures_hold_back():
    fleet = Fleet(9).sicken()
    fleet.add("j2", 2)
    assert not fleet.runs()
    turn_off(fleet)
    assert len(fleet.runs()) == 2


def test_change_releases_a_replica_that_fails_as_a_whole():
    fleet = Fleet(9)
    for session in (fleet.good, fleet.sick):
        fleet.serve(session, jobs=("j", "j2", "other"))
    fleet.sicken()
    fleet.add("other")
    fleet.end()
    fleet.add("j2")
    assert not fleet.runs()
    turn_off(fleet)
    assert [run.job for run in fleet.runs()] == ["j2"]


def test_failures_count_again_once_it_is_true():
    fleet = Fleet(9)
    turn_off(fleet)
    fleet.define(**fleet.spec)
    fleet.sicken().add()
    assert not fleet.runs()


def test_retry_prefers_another_free_replica():
    fleet = Fleet(9, attempts=3)
    turn_off(fleet)
    fleet.serve(fleet.sick, jobs=("j*",), slots=50)
    fleet.add()
    fleet.end()
    fleet.wait(100)
    assert [run.attempt for run in fleet.runs()] == [2]
    fleet.serve(fleet.good, jobs=("j*",), slots=2)
    fleet.end()
    fleet.wait(100)
    assert (fleet.runs(), len(fleet.runs(fleet.good))) == ([], 2)


def test_only_false_needs_level_9():
    fleet = Fleet(9)
    turn_off(fleet)
    levels = [required_level(fleet.machine.job("t", name).spec) for name in ("j", "j2")]
    assert levels == [9, 1]
