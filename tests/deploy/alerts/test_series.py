"""The series that the collectors record in some scenarios. These checks need no promtool."""

from itertools import groupby

import pytest

from sidecar.server import job_metrics
from tests.deploy.alerts import jobs
from tests.deploy.alerts.fleet import Fleet


def changes(fleet, series):
    return [value for value, _ in groupby(fleet.recording.series[series].values())]


@pytest.mark.parametrize(
    ("play", "held"), [(jobs.hold_is_settled, [0, 1, 0]), (jobs.unknown_outcome_leaves_nothing_to_settle, [0])]
)
def test_gauge_counts_only_present_holds(tmp_path, play, held):
    fleet = Fleet(tmp_path, has_series=False)
    play(fleet)
    assert changes(fleet, 'tenure_job_unknown{tenant="t",instance="n1"}') == held


def test_series_are_bounded_and_leave_with_their_jobs(tmp_path):
    fleet = Fleet(tmp_path, has_series=False)
    jobs.fail_once(fleet)
    fleet.wait(2)
    failures = 'tenure_owner_due_times_total{tenant="t",owner="billing",outcome="failed",instance="n1"}'
    assert changes(fleet, failures) == [0, 1]
    assert not any("$bill" in name for name in fleet.recording.series)
    fleet.delete()
    fleet.wait(1)
    assert fleet.scrapes not in fleet.recording.series[failures]


def test_scan_survives_changes_between_its_slices(tmp_path, monkeypatch):
    monkeypatch.setattr(job_metrics, "JOBS_PER_SLICE", 1)
    fleet = Fleet(tmp_path, has_series=False)
    names = [f"job-{number}" for number in range(12)]
    for name in names:
        fleet.define(name)
        fleet.trigger(name)
    for _ in fleet["n1"].metrics.refresh():
        if names:
            fleet.delete(names.pop())
    assert not names
