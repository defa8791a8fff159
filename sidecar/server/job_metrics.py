"""Metrics of jobs. They come from the replicated state, so all voters report the same values.

The label for a job is ``job_name``, because Prometheus reserves the label ``job``. Only the oldest ``metrics_jobs_max``
jobs have their own series. A separate metric counts the remaining jobs.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import cache
from typing import NamedTuple

from prometheus_client import CollectorRegistry, Histogram
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.jobs.jobs import Job
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.scheduling.expected import expected_ms
from sidecar.server.fairness import take_fairly

LABELS = ("tenant", "job_name", "owner")
OUTCOMES = ("succeeded", "failed", "skipped", "missed", "cancelled")
SECONDS = (0.1, 0.5, 1, 5, 15, 60, 300, 900, 3_600, 14_400, 86_400)
# Maximum number of (tenant, owner) label pairs in the histograms. Beyond it, each tenant still gets its first few.
OWNERS_MAX = 200
OWNERS_PER_TENANT_MIN = 5
RUNS_MAX = 100_000

# The help text of each gauge. ``JobSample`` has a field of the same name for its value.
GAUGES = {
    "unknown": "occurrences held for review or without a known outcome",
    "last_success_timestamp_seconds": "time of the last successful occurrence; 0 if none",
    "next_due_timestamp_seconds": "next due time; 0 if none",
    "expected_by_timestamp_seconds": "time after which the job is late unless it has succeeded again; 0 if none",
    "waiting_since_timestamp_seconds": "due time of the oldest occurrence waiting for a run; 0 if none",
    "workers": "connected workers that match the job",
    "stopped": "1 while an active switch covers the job",
}


class JobSample(NamedTuple):
    """A job's gauge values at the last refresh."""

    job: Job
    unknown: int
    last_success_timestamp_seconds: float
    next_due_timestamp_seconds: float
    expected_by_timestamp_seconds: float
    waiting_since_timestamp_seconds: float
    workers: int
    stopped: bool


class JobMetrics(Collector):
    def __init__(
        self, registry: CollectorRegistry, machine: Callable[[], Machine], jobs_max: int, since_ms: int
    ) -> None:
        """Register the metrics. Events before the wall time ``since_ms`` predate this process and are ignored."""
        self._machine = machine
        self._jobs_max = jobs_max
        self._since_ms = since_ms
        self._rows: Sequence[JobSample] = ()
        self._jobs_without_series = 0
        self._started: OrderedDict[str, int] = OrderedDict()  # Start time of each run, in cluster milliseconds.
        self._owners: set[tuple[str, str]] = set()
        self._owner_counts = Counter[str]()  # by tenant
        self._labelled = cache(Histogram.labels)
        self._lateness = Histogram(
            "tenure_job_start_lateness_seconds",
            "delay from an occurrence's due time to the start of its first run",
            ("tenant", "owner"),
            buckets=SECONDS,
            registry=registry,
        )
        self._duration = Histogram(
            "tenure_job_run_seconds", "duration of runs", ("tenant", "owner"), buckets=SECONDS, registry=registry
        )
        registry.register(self)

    def refresh(self) -> None:
        """Read the current values. Call this on the event loop, because ``collect`` may run in another thread."""
        machine = self._machine()
        self._rows = [_sample_job(machine, job) for job in jobs_with_series(machine, self._jobs_max)]
        self._jobs_without_series = machine.counts()["jobs"] - len(self._rows)

    def count(self, events: Iterable[Event]) -> None:
        """Record the lateness of first attempts and the duration of runs in the histograms."""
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

    def _observe(self, histogram: Histogram, event: Event, took_ms: int) -> None:
        """Record a duration under the job's tenant and owner, or under empty labels if there are too many owners."""
        job = self._machine().job(event.tenant, event.subject)
        owner_labels = (event.tenant, job.spec.owner if job is not None else "")
        if owner_labels not in self._owners:
            # Each tenant keeps a few owners even if other tenants have used up the limit.
            if len(self._owners) < OWNERS_MAX or self._owner_counts[event.tenant] < OWNERS_PER_TENANT_MIN:
                self._owners.add(owner_labels)
                self._owner_counts[event.tenant] += 1
            else:
                owner_labels = ("", "")
        # The wall clock can step back, which would give a negative duration.
        self._labelled(histogram, *owner_labels).observe(max(0, took_ms) / 1_000)

    def describe(self) -> Iterator[Metric]:
        """Return no metrics. Prometheus calls this at registration, before any state exists."""
        return iter(())

    def collect(self) -> Iterator[Metric]:
        rows = [((row.job.tenant, row.job.name, row.job.spec.owner), row) for row in self._rows]
        outcomes = CounterMetricFamily("tenure_job_due_times", "occurrences by outcome", labels=(*LABELS, "outcome"))
        info = GaugeMetricFamily(
            "tenure_job_info", "always 1; a label holds the runbook URL", labels=(*LABELS, "runbook_url")
        )
        for labels, row in rows:
            for outcome in OUTCOMES:
                outcomes.add_metric((*labels, outcome), getattr(row.job, outcome))
            info.add_metric((*labels, row.job.spec.runbook_url), 1)
        yield outcomes
        yield info
        for name, about in GAUGES.items():
            family = GaugeMetricFamily(f"tenure_job_{name}", about, labels=LABELS)
            for labels, row in rows:
                family.add_metric(labels, getattr(row, name))
            yield family
        yield GaugeMetricFamily(
            "tenure_jobs_without_series",
            "jobs beyond metrics_jobs_max, which have no series",
            value=self._jobs_without_series,
        )


def jobs_with_series(machine: Machine, jobs_max: int) -> list[Job]:
    """Return the jobs that get series of their own: the oldest ones of each tenant."""
    return take_fairly(machine.all_jobs(), lambda job: job.tenant, jobs_max)


def _sample_job(machine: Machine, job: Job) -> JobSample:
    waiting = machine.first_waiting(job.tenant, job.name)
    _, _, workers, _ = machine.job_counts(job.tenant, job.name)
    return JobSample(
        job=job,
        unknown=job.unknown,
        last_success_timestamp_seconds=job.last_success_ms / 1_000,
        next_due_timestamp_seconds=max(0, job.next_due_ms) / 1_000,
        expected_by_timestamp_seconds=expected_ms(job) / 1_000,
        waiting_since_timestamp_seconds=waiting.due_ms / 1_000 if waiting is not None else 0,
        workers=workers,
        stopped=machine.effective_switch(job.tenant, job.name) is not None,
    )
