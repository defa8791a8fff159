"""Metrics for shared limits. They come from the replicated state, so all voters report the same values.

Beyond ``LIMITS_MAX``, a limit has a series only while it is on hold. Agents choose the names of limits that have no
maximum, so a tenant's holds on those share one series with an empty name.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import NamedTuple

from prometheus_client import CollectorRegistry
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.jobs.limits.shared_limits import used_in_minute
from sidecar.core.machine import Machine
from sidecar.observability.fairness import take_fairly

LIMITS_MAX = 200
LABELS = ("tenant", "limit")


class LimitSample(NamedTuple):
    labels: tuple[str, str]
    used: dict[str, float]  # Fraction used (0 to 1) of each maximum: runs, starts, requests, tokens.
    held: bool


class LimitMetrics(Collector):
    def __init__(self, registry: CollectorRegistry, machine: Callable[[], Machine]) -> None:
        self._machine = machine
        self._rows: list[LimitSample] = []
        registry.register(self)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        machine = self._machine()
        rows = []
        held = set()
        now_ms = machine.stamp.cluster_ms
        for row, running in machine.shared_limits(None):
            used = {
                "runs": (running, row.runs_max),
                "starts": (used_in_minute(row.started, now_ms), row.starts_max),
                "requests": (used_in_minute(row.requested, now_ms), row.requests_max),
                "tokens": (used_in_minute(row.spent, now_ms), row.tokens_max),
            }
            ratios = {kind: count / most for kind, (count, most) in used.items() if most}
            if row.held_until_ms > now_ms:
                held.add((row.tenant, row.name if row.is_configured else ""))
            if ratios:
                rows.append(LimitSample((row.tenant, row.name), ratios, row.held_until_ms > now_ms))
        # The first label is the tenant. Tenants alternate, so that one of them cannot use up all series.
        rows = take_fairly(rows, lambda row: row.labels[0], LIMITS_MAX)
        held -= {row.labels for row in rows}
        self._rows = rows + [LimitSample(labels, {}, held=True) for labels in sorted(held)]

    def describe(self) -> Iterator[Metric]:
        """Return no metrics. Prometheus calls this at registration, before any state exists."""
        return iter(())

    def collect(self) -> Iterator[Metric]:
        used = GaugeMetricFamily(
            "tenure_shared_limit_used_ratio", "fraction of a shared limit in use", labels=(*LABELS, "of")
        )
        held = GaugeMetricFamily("tenure_shared_limit_held", "1 while the limit is on hold", labels=LABELS)
        for row in self._rows:
            for kind, ratio in row.used.items():
                used.add_metric((*row.labels, kind), ratio)
            held.add_metric(row.labels, row.held)
        yield used
        yield held
