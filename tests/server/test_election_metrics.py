"""Each problem of an election has a series with its name, and only an owner makes it alert."""

from __future__ import annotations

from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry

from sidecar.server.election_metrics import ElectionMetrics
from tests.services.cluster import running_cluster
from tests.services.overview.sickness import RUNBOOK, abandon, fail_terms, stalled_leader


async def test_series_name_the_election_and_problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    async with running_cluster(tmp_path) as cluster:
        metrics = ElectionMetrics(CollectorRegistry(), lambda: cluster[0].runtime.proposer.machine)
        await abandon(cluster, "gone", monkeypatch)
        await fail_terms(cluster, "owned", "KeyError", owner="mail")
        await fail_terms(cluster, "ownerless", "KeyError")
        async with stalled_leader(cluster, "hung", ""):
            metrics.refresh()
    problems, alerting = metrics.collect()
    found = [(each.labels["election"], each.labels["problem"]) for each in problems.samples if each.value]
    assert found == [("gone", "no_leader"), ("owned", "failing"), ("ownerless", "failing"), ("hung", "stalled")]
    assert [tuple(each.labels.values()) for each in alerting.samples] == [
        ("default", "owned", "mail", "failing", RUNBOOK),
        ("default", "hung", "mail", "stalled", ""),
    ]
