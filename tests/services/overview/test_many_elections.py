"""The work for an overview, a page of leases and a scrape does not grow with the number of elections."""

import cProfile
import pstats

import pytest
from prometheus_client import CollectorRegistry
from tenure.v1 import lease_pb2

from sidecar.server.election_metrics import ElectionMetrics
from sidecar.services.overview import operations
from tests.services.api import DEADLINE_S
from tests.services.overview.reading import overview
from tests.services.overview.sickness import depart, lead_family
from tests.services.work import machine

READERS = ("coordination", "overview", "diagnoses", "services/leases", "election_", "fullness")


async def count_calls(cluster):
    profile = cProfile.Profile()
    with profile:
        await overview(cluster)
        await cluster.stubs().lease.ListLeases(lease_pb2.ListLeasesRequest(page_size=5), timeout=DEADLINE_S)
        ElectionMetrics(CollectorRegistry(), lambda: machine(cluster)).refresh()
    calls = pstats.Stats(profile).stats.items()
    return sum(count for (path, _, _), (count, *_) in calls if any(each in path for each in READERS))


@pytest.mark.gate
async def test_reads_do_not_scan_a_family(cluster, monkeypatch):
    monkeypatch.setattr(operations, "SCAN_INTERVAL_S", 0)
    monkeypatch.setattr(operations, "SCAN_PAUSE_FACTOR", 0)
    _, gone = await lead_family(cluster, (20, 20), "c:a")
    await depart(cluster, gone, monkeypatch)
    few = await count_calls(cluster)
    _, gone = await lead_family(cluster, (300, 300), "c:b")
    await depart(cluster, gone, monkeypatch)
    assert 0 < await count_calls(cluster) < few + 300
