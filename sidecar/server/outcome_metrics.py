"""Metrics of what happens to the occurrences of each owner. Every voter counts the events since it has started.

They cover all jobs. Unlike a sum of the jobs' totals, they neither drop nor jump when a job is deleted or gets series.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from functools import cache

from prometheus_client import CollectorRegistry, Histogram
from prometheus_client.core import CounterMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.observability.fairness import take_fairly

LABELS = ("tenant", "owner")
OUTCOMES = ("succeeded", "failed", "skipped", "missed", "cancelled")
SECONDS = (0.1, 0.5, 1, 5, 15, 60, 300, 900, 3_600, 14_400, 86_400)
# Maximum number of (tenant, owner) label pairs in the histograms. Beyond it, each tenant still gets its first few.
OWNERS_MAX = 200
OWNERS_PER_TENANT_MIN = 5
RUNS_MAX = 100_000

Owner = tuple[str, str]  # tenant and owner


class OutcomeMetrics(Collector):
    def __init__(
        self, registry: CollectorRegistry, machine: Callable[[], Machine], jobs_max: int, since_ms: int
    ) -> None:
        """Register the metrics. Events before the wall time ``since_ms`` predate this process and are ignored."""
        self._machine = machine
        self._since_ms = since_ms
        self._counted_max = max(OWNERS_MAX, jobs_max)
        self._totals: dict[Owner, Counter[str]] = {}  # Owner "" stands for a tenant's owners without series.
        self._shown: dict[Owner, Counter[str]] = {}
        self._started: OrderedDict[str, int] = OrderedDict()  # Start time of each run, in cluster milliseconds.
        self._owners: set[Owner] = set()
        self._owner_counts = Counter[str]()  # by tenant
        self._labelled = cache(Histogram.labels)
        self._lateness = Histogram(
            "tenure_job_start_lateness_seconds",
            "delay from an occurrence's due time to the start of its first run",
            LABELS,
            buckets=SECONDS,
            registry=registry,
        )
        self._duration = Histogram(
            "tenure_job_run_seconds", "duration of runs", LABELS, buckets=SECONDS, registry=registry
        )
        registry.register(self)

    def count(self, events: Iterable[Event]) -> None:
        """Record outcomes, the lateness of first attempts and the duration of runs."""
        for event in events:
            if event.wall_ms < self._since_ms:
                # The event predates this process, which is replaying the log.
                continue
            if event.kind is Kind.RUN_ASSIGNED:
                self._started[event.run] = event.cluster_ms
                if len(self._started) > RUNS_MAX:
                    self._started.popitem(last=False)
                if event.attempt == 1:
                    self._observe(self._lateness, event, event.wall_ms - event.due_ms)
            elif event.kind is Kind.RUN_ENDED and event.run in self._started:
                self._observe(self._duration, event, event.cluster_ms - self._started.pop(event.run))
            elif event.kind is Kind.OCCURRENCE_MISSED:
                self._totals_of(self._owner_of(event))["missed"] += event.count
            elif event.kind in (Kind.OCCURRENCE_ENDED, Kind.OCCURRENCE_RESOLVED):
                self._totals_of(self._owner_of(event))[event.cause] += 1

    def _owner_of(self, event: Event) -> Owner:
        job = self._machine().job(event.tenant, event.subject)
        return event.tenant, job.spec.owner if job is not None else ""

    def _totals_of(self, owner: Owner) -> Counter[str]:
        if owner not in self._totals and len(self._totals) >= self._counted_max:
            owner = (owner[0], "")
        if owner not in self._totals:
            self._totals[owner] = Counter()
        return self._totals[owner]

    def _observe(self, histogram: Histogram, event: Event, took_ms: int) -> None:
        """Record a duration under the job's tenant and owner, or under empty labels if there are too many owners."""
        owner_labels = self._owner_of(event)
        if owner_labels not in self._owners:
            # Each tenant keeps a few owners even if other tenants have used up the limit.
            if len(self._owners) < OWNERS_MAX or self._owner_counts[event.tenant] < OWNERS_PER_TENANT_MIN:
                self._owners.add(owner_labels)
                self._owner_counts[event.tenant] += 1
            else:
                owner_labels = ("", "")
        # The wall clock can step back, which would give a negative duration.
        self._labelled(histogram, *owner_labels).observe(max(0, took_ms) / 1_000)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        present = {(job.tenant, job.spec.owner): None for job in self._machine().all_jobs()}
        for owner, shown in self._shown.items():
            if owner[1] and owner not in present and shown == self._totals[owner]:
                del self._totals[owner]
        for owner in take_fairly(present, lambda owner: owner[0], self._counted_max):
            self._totals_of(owner)
        # Prometheus sees no increase in a first sample, so a new series starts at 0 and catches up in the next scrape.
        self._shown = {owner: Counter(totals if owner in self._shown else ()) for owner, totals in self._totals.items()}

    def collect(self) -> Iterator[Metric]:
        family = CounterMetricFamily("tenure_owner_due_times", "occurrences by outcome", labels=(*LABELS, "outcome"))
        for owner, totals in self._shown.items():
            for outcome in OUTCOMES:
                family.add_metric((*owner, outcome), totals[outcome])
        yield family
