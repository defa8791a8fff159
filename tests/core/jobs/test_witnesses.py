"""The witnesses against a replica that fails as a whole, and the cost of finding one."""

from unittest import mock

import pytest

from sidecar.core import commands as c
from sidecar.core.jobs.runs.backoff import Backoff
from sidecar.core.jobs.specification import Retry
from tests.core.jobs.fleet import Fleet

HANDLERS = ("a", "b", "c")


def busy_fleet(retry_ms=100):
    """``good`` also serves the handlers of ``sick``, but is busy with an old run."""
    fleet = Fleet(7, attempts=2)
    retry = Retry(attempts_max=2, initial_ms=retry_ms, max_ms=retry_ms, jitter_percent=0)
    for name in HANDLERS:
        fleet.define(name, **fleet.spec | {"retry": retry})
    fleet.serve(fleet.good, jobs=HANDLERS)
    fleet.serve(fleet.sick, jobs=HANDLERS, slots=3)
    fleet.wait(10_000)
    return fleet


def fail(fleet, names):
    for name in names:
        fleet.add(name)
        fleet.wait_for_run()
        fleet.end()


def succeed_in_another_agent(fleet):
    stranger = fleet.join(jobs=("other",))
    fleet.add("other")
    fleet.end(stranger, succeeds=True)


def test_another_agent_prolongs_no_backoff():
    fleet = busy_fleet()
    fail(fleet, "abc")
    succeed_in_another_agent(fleet)
    assert fleet.wait_for_run() == 30


def test_another_agent_blames_nobody_for_an_outage():
    fleet = busy_fleet()
    fail(fleet, "abc")
    fleet.end(fleet.good)
    fleet.wait(200)
    fleet.end(fleet.good, succeeds=True)
    succeed_in_another_agent(fleet)
    assert fleet.blamed == []


def test_evidence_in_the_middle_of_a_pass_releases_nothing():
    """The handler has a long delay and evidence. The whole replica has a short delay, and no evidence until a start."""
    fleet = busy_fleet(retry_ms=3_000_000)
    fleet.serve(fleet.sick, jobs=HANDLERS, slots=0)
    fleet.serve(fleet.good, jobs=HANDLERS, slots=2)
    fleet.add("a")
    fleet.serve(fleet.sick, jobs=HANDLERS, slots=3)
    fail(fleet, "a" * 9)
    fleet.add("b")
    fleet.end(succeeds=True)
    fail(fleet, "abc")
    fleet.wait(31_000)
    fleet.add("a")
    fleet.join(jobs=("b", "other"))
    fleet.add("other")
    assert [run.job for run in fleet.runs()] == ["a"]


@pytest.mark.parametrize("has_witness", [False, True])
def test_search_for_evidence_is_linear(has_witness):
    count = 12
    fleet = busy_fleet(retry_ms=40_000)
    fleet.twins = mock.Mock()  # Twins would search too.
    fleet.do(c.SetLimits(limits=c.Limits(starts_per_second_max=10_000)))
    fleet.leave(fleet.sick)
    for number in range(count):
        session = fleet.join(jobs=("a", "other"))
        fleet.add("a")
        if not has_witness or number < count - 1:
            fleet.end(session, succeeds=True)
            fleet.add("other")
    sick = [fleet.join(jobs=("a",), slots=3) for _ in range(count)]
    fleet.add("a", 3 * count)
    for session in sick * 3:
        fleet.end(session)
    with mock.patch.object(
        Backoff, "_has_succeeded_since", autospec=True, side_effect=Backoff._has_succeeded_since
    ) as judge:
        fleet.wait(41_000)
    starts = sum(len(fleet.runs(session)) for session in sick)
    assert starts == (0 if has_witness else 3 * count)
    assert 0 < judge.call_count <= 2 * count * (starts + 3)
