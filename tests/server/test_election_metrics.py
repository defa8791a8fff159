"""Each problem of an election has a series with its name, and only an owner makes it alert."""

from __future__ import annotations

from pathlib import Path

import pytest
from prometheus_client import CollectorRegistry
from prometheus_client.samples import Sample

from sidecar.core.commands import ElectionSpec
from sidecar.core.kernel.levels import LEVEL
from sidecar.server import election_metrics
from sidecar.server.election_metrics import ElectionMetrics
from tests.core.coordination.campaign import HOUR_MS, Campaign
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
    assert found == [("hung", "stalled"), ("owned", "failing"), ("gone", "no_leader"), ("ownerless", "failing")]
    assert [tuple(each.labels.values()) for each in alerting.samples] == [
        ("default", "hung", "mail", "stalled", ""),
        ("default", "owned", "mail", "failing", RUNBOOK),
    ]


def scrape(e: Campaign) -> list[list[Sample]]:
    metrics = ElectionMetrics(CollectorRegistry(), lambda: e.machine)
    metrics.refresh()
    return [each.samples for each in metrics.collect()]


def test_family_has_a_bounded_number_of_series() -> None:
    e = Campaign(LEVEL, twins=False)
    for number in range(100):
        e.acquire(e.a, name=f"c:{number}", election=ElectionSpec(f"team-{number % 10}", f"{RUNBOOK}/{number}"))
    assert scrape(e) == [[], []]

    e.report(e.a, "c:42")
    problems, (alert,) = scrape(e)
    assert [each.labels["election"] for each in problems if each.value] == ["c:42"]
    assert tuple(alert.labels.values()) == ("t", "c:*", "team-2", "stalled", f"{RUNBOOK}/42")

    e.close(e.a)
    e.wait(HOUR_MS)
    problems, alerts = scrape(e)
    assert sum(each.value for each in problems) == election_metrics.EXAMPLES_MAX == len(problems) / 3
    assert {each.labels["owner"]: each.value for each in alerts} == {"": 50} | {f"team-{at}": 10 for at in range(5)}


def test_troubled_elections_have_series_first(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(election_metrics, "ELECTIONS_MAX", 2)
    e = Campaign(LEVEL, twins=False)
    for name in ("a", "shop:mailer", "shop:poller"):
        e.acquire(e.a, name=name)
    e.report(e.a, "shop:poller")
    problems, (alert,) = scrape(e)
    assert {each.labels["election"] for each in problems} == {"a", "shop:poller"}
    assert alert.labels["election"] == "shop:poller"
