"""Metrics of elections. They come from the replicated state, so all voters report the same values.

The core bounds the number of elections and the size of their labels, so every election has series.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.coordination.elections import Election, ElectionProblem
from sidecar.core.machine import Machine

LABELS = ("tenant", "election", "owner", "problem")
PROBLEMS = {each: each.name.lower() for each in ElectionProblem if each is not ElectionProblem.NONE}


class ElectionMetrics(Collector):
    def __init__(self, registry: CollectorRegistry, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        self._rows: list[Election] = []
        registry.register(self)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        self._rows = self._machine().elections()

    def collect(self) -> Iterator[Metric]:
        problems = GaugeMetricFamily("tenure_election_problem", "1 while the election has this problem", labels=LABELS)
        alerting = GaugeMetricFamily(
            "tenure_election_alerting",
            "always 1; exists while a problem should alert the election's owner",
            labels=(*LABELS, "runbook_url"),
        )
        for row in self._rows:
            for problem, name in PROBLEMS.items():
                labels = (row.tenant, row.name, row.spec.owner, name)
                problems.add_metric(labels, row.problem is problem)
                if row.problem is problem and row.alerting:
                    alerting.add_metric((*labels, row.spec.runbook_url), 1)
        yield problems
        yield alerting
