"""Metrics for budgets and job costs. They come from the replicated state, so all voters agree."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Generator, Iterator, Mapping

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.extensions.budgets import overruns
from sidecar.core.kernel.costs import Unit
from sidecar.core.machine import Machine
from sidecar.observability.fairness import take_fairly
from sidecar.server.job_metrics import LABELS as JOB_LABELS
from sidecar.server.job_metrics import jobs_with_series
from sidecar.services.translate import budget_views

# Further budgets report their amounts only once they are nearly spent.
BUDGETS_MAX = 200
# A tenant's budgets beyond this number share their series: counts are summed, and the fullest cap gives the amounts.
NAMED_PER_TENANT_MAX = 200
OTHERS = "(one of many)"
BUDGETS_PER_SLICE = 200
NEARLY_SPENT = 0.8
LABELS = ("tenant", "budget", "owner")
UNITS = {Unit.USD_MICROS: ("usd", 1e6), Unit.TOKENS: ("tokens", 1)}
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

    def scan(self) -> Iterator[None]:
        """Read the current values on the event loop, and yield whenever other work should get a turn."""
        wall_ms = self._wall_ms()
        of_budgets = yield from self._budget_families(self._machine(), wall_ms)
        yield
        self._families = [*of_budgets, *(yield from self._job_families(self._machine()))]
        self._refreshed_ms = wall_ms

    def collect(self) -> Iterator[Metric]:
        return iter(self._families)

    def _budget_families(self, machine: Machine, wall_ms: int) -> Generator[None, None, list[Metric]]:
        ranks, waits, skips = Counter[str](), Counter[tuple[str, ...]](), Counter[tuple[str, ...]]()
        fullest: dict[tuple[str, ...], tuple[float, ...]] = {}  # the spent fraction, and then the AMOUNTS
        rows = sorted(machine.budgets.table.values(), key=lambda row: not row.spec.all_jobs)  # and then by age
        # The tenants alternate, so that one with many budgets cannot use up all series.
        for position, stored in enumerate(take_fairly(rows, lambda row: row.tenant, len(rows))):
            if not position % BUDGETS_PER_SLICE:
                yield
            row = stored.at(wall_ms, machine.revision)
            ranks[row.tenant] += 1
            is_named = ranks[row.tenant] <= NAMED_PER_TENANT_MAX
            labels = (*row.key, row.spec.owner) if is_named else (row.tenant, OTHERS, "")
            waits[labels] += machine.count_budget_waiters(row.key)
            # Prometheus sees no increase in a first sample, so a new budget starts at 0.
            is_new = self._refreshed_ms is not None and row.revisions[0].wall_ms >= self._refreshed_ms
            skips[labels] += 0 if is_new and is_named else row.skipped
            for cap in row.spec.caps:
                account = row.account(cap)
                spent, most = account.spent.of(cap.unit), row.most(cap)
                if position < BUDGETS_MAX or spent >= NEARLY_SPENT * most:
                    unit, scale = UNITS[cap.unit]
                    parts = (machine.budgets.reserved(row.key), account.in_doubt, overruns.total(account.overruns))
                    values = (each / scale for each in (most, spent, *(part.of(cap.unit) for part in parts)))
                    key = (*labels, unit, cap.window.name.lower())
                    fullest[key] = max(fullest.get(key, ()), (spent / most if most else 0, *values))

        waiting = GaugeMetricFamily("tenure_budget_waiting", "occurrences waiting for the budget", labels=LABELS)
        skipped = CounterMetricFamily("tenure_budget_skipped", "occurrences skipped by the budget", labels=LABELS)
        families: list[tuple[GaugeMetricFamily | CounterMetricFamily, Mapping[tuple[str, ...], float]]] = []
        for at, (name, about) in enumerate(AMOUNTS.items(), 1):
            gauge = GaugeMetricFamily(f"tenure_budget_{name}", about, labels=(*LABELS, "unit", "window"))
            families.append((gauge, {series: each[at] for series, each in fullest.items()}))
        families += [(waiting, waits), (skipped, skips)]
        for family, samples in families:
            yield
            for series, value in samples.items():
                family.add_metric(series, value)
        return [family for family, _ in families]

    def _job_families(self, machine: Machine) -> Generator[None, None, list[Metric]]:
        """Build the per-job series. Only jobs with a cost or a budget have them."""
        by_unit = (*JOB_LABELS, "unit")
        # A counter that falls looks like a restart, so refunds have their own counter.
        spent = CounterMetricFamily("tenure_job_spent", "total cost of the job's runs, before refunds", labels=by_unit)
        refunded = CounterMetricFamily("tenure_job_refunded", "cost that corrections have removed", labels=by_unit)
        for position, job in enumerate(jobs_with_series(machine, self._jobs_max)):
            if not position % BUDGETS_PER_SLICE:
                yield
            labels = (job.tenant, job.name, job.spec.owner)
            if budget_views.job_cost(machine, job) is not None:
                history = machine.estimates.history((job.tenant, job.name))
                gross = history.total + history.refunded + machine.cost_of_active_runs(job.tenant, job.name)
                for number, (unit, scale) in UNITS.items():
                    spent.add_metric((*labels, unit), gross.of(number) / scale)
                    if history.refunded:
                        refunded.add_metric((*labels, unit), history.refunded.of(number) / scale)
        return [spent, refunded]
