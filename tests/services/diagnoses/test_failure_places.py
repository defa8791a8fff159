"""A problem names a replica only if all of its failures were there."""

import pytest
from tenure.v1.overview_pb2 import JobCause, JobCondition

from sidecar.services.diagnoses import failure_places
from sidecar.services.diagnoses.health import JobHealth
from tests.core.jobs.fleet import Fleet


def describe(fleet):
    jobs = [fleet.machine.job("t", name) for name in ("j", "j2")]
    failing = (JobCondition.JOB_CONDITION_FAILING, JobCause.JOB_CAUSE_FAILED)
    members = [JobHealth(job, *failing, next(fleet.machine.walk_failures(job))) for job in jobs]
    return failure_places.describe_place(fleet.machine, members)


@pytest.mark.parametrize("change", [Fleet.end, Fleet.leave])
def test_hint_ends_with_a_failure_elsewhere_or_a_lone_replica(change):
    fleet = Fleet(7).sicken()
    assert describe(fleet) == f"; all 3 failures were on one replica, an agent (session {fleet.sick})"
    change(fleet, fleet.good)
    assert describe(fleet) == ""


def test_sample_is_called_one(monkeypatch):
    monkeypatch.setattr(failure_places, "SAMPLE_MAX", 2)
    assert describe(Fleet(7).sicken()).startswith("; all 2 sampled failures")
