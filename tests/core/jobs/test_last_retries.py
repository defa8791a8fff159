"""Without evidence, a failing replica gets last retries one at a time, while a healthier one could take them."""

from unittest import mock

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs.assignment import Assignment
from sidecar.core.jobs.specification import Retry
from tests.core.jobs.fleet import BLOCKED, Fleet, beside_an_export, in_second_pause


@pytest.mark.gate
def test_pauses_double_up_to_ten_minutes():
    fleet = beside_an_export(8)
    for _ in range(4):
        fleet.add()
        fleet.wait_for_run()
        fleet.end()
    for seconds in (15, 30, 60, 120, 240, 480, 600):
        assert fleet.wait_for_run() == pytest.approx(seconds, abs=1)
        assert (len(fleet.runs()), fleet.blamed) == (1, [])
        fleet.end()


def test_first_attempt_passes_and_its_success_ends_the_pause():
    fleet = in_second_pause()
    fleet.add()
    assert [run.attempt for run in fleet.runs()] == [1]
    fleet.end(succeeds=True)
    assert [run.attempt for run in fleet.runs()] == [2, 2]


def test_polling_replica_gets_one_last_retry_after_the_pause():
    fleet = in_second_pause()
    fleet.serve(fleet.sick, jobs=(), slots=0)
    assert not fleet.claim(fleet.sick)
    fleet.wait(20_100)
    assert fleet.claim(fleet.sick) and not fleet.claim(fleet.sick)


def test_pause_ends_with_the_last_substitute():
    fleet = in_second_pause()
    fleet.leave(fleet.good)
    assert len(fleet.runs()) == 2


def test_rationing_starts_with_the_upgrade():
    fleet = beside_an_export(7)
    assert (fleet.wait_for_run(), len(fleet.runs())) == (30, 2)
    fleet.upgrade(8)
    fleet.end()
    fleet.end()
    assert fleet.wait_for_run() == 30


def both_failing(level, names=("j", "j", "j")):
    """``good`` has succeeded since ``sick`` began failing, has then failed at these jobs, and is busy."""
    fleet = Fleet(level).sicken()
    fleet.serve(fleet.sick, jobs=("j*",), slots=0)
    fleet.serve(fleet.good, jobs=("j*", "a", "b", "c", "other"))
    fleet.end(fleet.good, succeeds=True)
    for name in names:
        fleet.define(name, **fleet.spec)
        fleet.add(name)
        fleet.end(fleet.good)
    fleet.add("other")
    fleet.serve(fleet.sick, jobs=("j*",))
    fleet.add()
    return fleet


@pytest.mark.gate
@pytest.mark.parametrize("names", ["jjj", "abc"])
def test_later_success_makes_a_failing_replica_the_healthier(names):
    assert both_failing(7, names).runs()
    fleet = both_failing(8, names)
    assert not fleet.runs()
    fleet.end(fleet.good)
    assert [run.job for run in fleet.runs(fleet.good)] == ["j"], "they do not wait for each other"


@pytest.mark.parametrize(
    "loss", [lambda fleet: fleet.stall(fleet.good, BLOCKED), lambda fleet: fleet.serve(fleet.good, slots=0)]
)
def test_healthier_replica_must_take_work(loss):
    fleet = both_failing(8)
    loss(fleet)
    assert fleet.runs()


def test_shared_outage_checks_one_substitute_per_start():
    count = 12
    fleet = Fleet(8)
    fleet.twins = mock.Mock()  # Twins would search too.
    fleet.do(c.SetLimits(limits=c.Limits(starts_per_second_max=10_000)))
    fleet.define("a", **fleet.spec | {"retry": Retry(attempts_max=2, initial_ms=40_000, jitter_percent=0)})
    sick = [fleet.join(jobs=("a",), slots=3) for _ in range(count)]
    fleet.add("a", 3 * count)
    for session in sick * 3:
        fleet.end(session)
    with mock.patch.object(Assignment, "takes_work", autospec=True, side_effect=Assignment.takes_work) as check:
        fleet.wait(41_000)
    assert check.call_count == sum(len(fleet.runs(session)) for session in sick) == 3 * count
