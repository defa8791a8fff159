"""Reads at a real sidecar whose listings have used up their slice."""

from __future__ import annotations

import asyncio

import pytest
from tenure.v1 import job_pb2, lease_pb2, switch_pb2

from sidecar.services.calls import reads
from sidecar.services.calls.access.catch_up import CatchUp
from sidecar.services.calls.turns import Turns
from tests.services.api import DEADLINE_S, refused
from tests.support.waiting import eventually


@pytest.fixture
def resting(monkeypatch):
    """The turns of the listings, once they rest. They continue only when the test calls their ``_run``."""
    found = []
    close_slice = Turns._close_slice

    def rest(turns):
        if turns._rests:
            turns._spent_s = float("inf")
            found.append(turns)
        else:
            close_slice(turns)

    monkeypatch.setattr(Turns, "_close_slice", rest)
    return found


def list_jobs(stubs, consistency="CONSISTENCY_LINEARIZABLE"):
    return stubs.job.ListJobs(job_pb2.ListJobsRequest(tenant="default", consistency=consistency), timeout=60)


@pytest.mark.parametrize("consistency", ["CONSISTENCY_LINEARIZABLE", "CONSISTENCY_LOCAL"])
async def test_checks_overtake_listings(cluster, resting, monkeypatch, consistency):
    monkeypatch.setattr(reads, "WAIT_MAX_S", 60)
    stubs = cluster.stubs()
    await list_jobs(stubs)
    listing = asyncio.ensure_future(list_jobs(stubs, consistency))
    await eventually(lambda: resting and resting[0]._queues)

    await stubs.lease.CheckLease(lease_pb2.CheckLeaseRequest(tenant="default", name="a", token=1), timeout=DEADLINE_S)
    await stubs.switch.ListSwitches(switch_pb2.ListSwitchesRequest(tenant="default"), timeout=DEADLINE_S)
    await stubs.lease.ObserveLease(lease_pb2.ObserveLeaseRequest(tenant="default", name="a")).read()
    await CatchUp(cluster[0].api.operations["ListJobs"].serve.__self__._reads).wait()
    assert not listing.done()
    resting[0]._run()
    await listing


async def test_listing_that_waited_too_long_is_not_built(cluster, resting, monkeypatch):
    monkeypatch.setattr(reads, "WAIT_MAX_S", 0)
    stubs = cluster.stubs()
    await list_jobs(stubs)
    listing = asyncio.ensure_future(refused(list_jobs(stubs)))
    await eventually(lambda: resting and resting[0]._queues)
    resting[0]._run()
    rejection = await listing
    assert (rejection.reason, rejection.definite, rejection.detail.retry_delay_ms > 0) == ("OVERLOADED", True, True)
