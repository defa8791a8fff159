"""Metrics for budgets and job costs. They come from the replicated state, so all voters agree."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector
from tenure.v1 import budget_pb2

from sidecar.core.kernel.costs import Unit
from sidecar.core.machine import Machine
from sidecar.observability.fairness import take_fairly
from sidecar.server.job_metrics import LABELS as JOB_LABELS
from sidecar.server.job_metrics import jobs_with_series
from sidecar.services.translate import budget_views

# Further budgets report their amounts only once they are nearly spent. The core bounds their number.
BUDGETS_MAX = 200
NEARLY_SPENT = 0.8
LABELS = ("tenant", "budget", "owner")
UNITS = {budget_pb2.BUDGET_UNIT_USD_MICROS: ("usd", 1e6), budget_pb2.BUDGET_UNIT_TOKENS: ("tokens", 1)}
AMOUNTS = {
    "allowed": "amount allowed in the window, including any raise",
    "spent": "amount spent in the window",
    "reserved": "amount reserved by runs and not yet reported as spent",
    "in_doubt": "part of the spent amount that may not have been billed",
    "overrun": "part of the spent amount that tenants spent beyond their own caps, and that blocks only them",
}


class BudgetMetrics(Collector):
    def __init__(
        self, registry: CollectorRegistry, machine: Callable[[], Machine], wall_ms: Callable[[], int], jobs_max: int
    ) -> None:
        self._machine = machine
        self._wall_ms = wall_ms
        self._jobs_max = jobs_max
        self._refreshed_ms: int | None = None
        self._families: list[Metric] = []
        registry.register(self)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        self._families = [*self._budget_families(self._machine()), *self._job_families(self._machine())]
        self._refreshed_ms = self._wall_ms()

    def collect(self) -> Iterator[Metric]:
        return iter(self._families)

    def _budget_families(self, machine: Machine) -> list[Metric]:
        amounts = [
            GaugeMetricFamily(f"tenure_budget_{name}", about, labels=(*LABELS, "unit", "window"))
            for name, about in AMOUNTS.items()
        ]
        waiting = GaugeMetricFamily("tenure_budget_waiting", "occurrences waiting for the budget", labels=LABELS)
        skipped = CounterMetricFamily("tenure_budget_skipped", "occurrences skipped by the budget", labels=LABELS)
        tenants = {tenant for tenant, _ in machine.budgets.table}
        budgets = budget_views.budgets(machine, machine.budgets.order, tenants, self._wall_ms())
        # The tenants alternate, so that one with many budgets cannot use up all series.
        for position, budget in enumerate(take_fairly(budgets, lambda budget: budget.tenant, len(budgets))):
            labels = (budget.tenant, budget.name, budget.spec.owner)
            waiting.add_metric(labels, budget.waiting)
            # Prometheus sees no increase in a first sample, so a new budget starts at 0.
            created_ms = machine.budgets.table[budget.tenant, budget.name].revisions[0].wall_ms
            is_new = self._refreshed_ms is not None and created_ms >= self._refreshed_ms
            skipped.add_metric(labels, 0 if is_new else budget.skipped_total)
            for use in budget.uses:
                if position >= BUDGETS_MAX and use.spent < NEARLY_SPENT * (use.cap.amount + use.raised):
                    continue
                unit, scale = UNITS[use.cap.unit]
                window = budget_pb2.BudgetWindow.Name(use.cap.window).removeprefix("BUDGET_WINDOW_").lower()
                # These are in the order of AMOUNTS.
                values = (use.cap.amount + use.raised, use.spent, use.reserved, use.in_doubt, use.overrun)
                for family, value in zip(amounts, values, strict=True):
                    family.add_metric((*labels, unit, window), value / scale)
        return [*amounts, waiting, skipped]

    def _job_families(self, machine: Machine) -> list[Metric]:
        """Build the per-job series. Only jobs with a cost or a budget have them."""
        by_unit = (*JOB_LABELS, "unit")
        # A counter that falls looks like a restart, so refunds have their own counter.
        spent = CounterMetricFamily("tenure_job_spent", "total cost of the job's runs, before refunds", labels=by_unit)
        refunded = CounterMetricFamily("tenure_job_refunded", "cost that corrections have removed", labels=by_unit)
        for job in jobs_with_series(machine, self._jobs_max):
            labels = (job.tenant, job.name, job.spec.owner)
            if budget_views.job_cost(machine, job) is not None:
                history = machine.estimates.history((job.tenant, job.name))
                gross = history.total + history.refunded + machine.cost_of_active_runs(job.tenant, job.name)
                for number, (unit, scale) in UNITS.items():
                    spent.add_metric((*labels, unit), gross.of(Unit(number)) / scale)
                    if history.refunded:
                        refunded.add_metric((*labels, unit), history.refunded.of(Unit(number)) / scale)
        return [spent, refunded]
