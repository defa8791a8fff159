"""Metrics of elections. They come from the replicated state, so all voters report the same values.

An election has a series for each problem, up to ``ELECTIONS_MAX`` elections. A large family has none while it is
healthy. Otherwise a few of its troubled members have theirs, and it alerts under its pattern, such as ``connector:*``.
"""

from __future__ import annotations

import heapq
from collections.abc import Callable, Iterator
from itertools import chain, islice

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.coordination.elections import Election, ElectionProblem
from sidecar.core.kernel.ordering import Key
from sidecar.core.machine import Machine
from sidecar.services.overview.elections import pick_examples

LABELS = ("tenant", "election", "owner", "problem")
PROBLEMS: dict[ElectionProblem, str] = {
    each: each.name.lower() for each in ElectionProblem if each is not ElectionProblem.NONE
}
ELECTIONS_MAX = 2_000
EXAMPLES_MAX = 10
OWNERS_MAX = 5  # of a family. Its further owners share the owner "".


class ElectionMetrics(Collector):
    def __init__(self, registry: CollectorRegistry, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        self._rows: list[Election] = []
        self._alerts: list[tuple[Key, ElectionProblem, list[Election]]] = []
        registry.register(self)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        machine = self._machine()
        index = machine.election_index
        troubled = index.list_troubles()[:ELECTIONS_MAX]
        self._alerts = [
            (key, problem, list(rows.values()))
            for key, troubles in troubled
            for (problem, is_alerting), rows in troubles.items()
            if is_alerting
        ]
        examples = (row.key for _, troubles in troubled for row in pick_examples(troubles, EXAMPLES_MAX))
        skimmed = (key for tenant in machine.tenants_with_elections() for key in index.skim(index.order, tenant))
        lone = (key for key in islice(skimmed, ELECTIONS_MAX) if not index.large_family(key))
        keys = islice(dict.fromkeys(chain(examples, lone)), ELECTIONS_MAX)
        self._rows = [row for key in keys if (row := machine.election(*key))]

    def collect(self) -> Iterator[Metric]:
        problems = GaugeMetricFamily("tenure_election_problem", "1 while the election has this problem", labels=LABELS)
        alerting = GaugeMetricFamily(
            "tenure_election_alerting",
            "exists while a problem should alert the election's owner; 1, or for a family the number of elections",
            labels=(*LABELS, "runbook_url"),
        )
        for row in self._rows:
            for problem, name in PROBLEMS.items():
                problems.add_metric((*row.key, row.spec.owner, name), row.problem is problem)
        for key, problem, rows in self._alerts:
            for owner, runbook_url, count in _count_by_owner(rows):
                alerting.add_metric((*key, owner, PROBLEMS[problem], runbook_url), count)
        yield problems
        yield alerting


def _count_by_owner(rows: list[Election]) -> Iterator[tuple[str, str, int]]:
    """Yield each owner, its runbook if it has only one, and its number of rows."""
    named = heapq.nsmallest(OWNERS_MAX, {row.spec.owner for row in rows})
    urls: dict[str, list[str]] = {}
    for row in rows:
        urls.setdefault(row.spec.owner if row.spec.owner in named else "", []).append(row.spec.runbook_url)
    for owner, each in urls.items():
        yield owner, each[0] if len(set(each)) == 1 else "", len(each)
