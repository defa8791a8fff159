"""Metrics of jobs. They come from the replicated state, so all voters report the same values.

Rules
  * The label for a job is ``job_name``, because Prometheus reserves the label ``job``.
  * Only the oldest ``metrics_jobs_max`` jobs have their own series. A tenant's *other jobs*, and the holds of its
    deleted ones, share series with an empty name and owner. Each has the worst value, because a sum would hide it.
  * Alerts read gauges. A job's counters can first appear above 0, and they step back while a node replays its log.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field

from prometheus_client import CollectorRegistry
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily
from prometheus_client.metrics_core import Metric
from prometheus_client.registry import Collector

from sidecar.core.coordination.switches import Switch
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.kernel.identity import CLUSTER_ACTOR
from sidecar.core.machine import Machine
from sidecar.observability.fairness import take_fairly
from sidecar.scheduling.expected import expected_ms
from sidecar.server.outcome_metrics import OUTCOMES

LABELS = ("tenant", "job_name", "owner")
FAILURES = ("failed", "missed", "unknown")
FAILURES_MAX = 20_000
FAILURE_SHOWN_MS = 3_600_000
JOBS_PER_SLICE = 500
_ENDS = (Kind.OCCURRENCE_ENDED, Kind.OCCURRENCE_MISSED)

# The help text of each gauge. ``JobSample`` has a field of the same name for its value.
GAUGES = {
    "unknown": "occurrences that are held for review",
    "stopped_groups": "groups of triggers that wait for a held occurrence; absent if none",
    "waiting_behind_holds": "occurrences that wait behind the holds of stopped groups; absent if no group is stopped",
    "last_success_timestamp_seconds": "time of the last successful occurrence; 0 if none",
    "next_due_timestamp_seconds": "next due time; 0 if none",
    "expected_by_timestamp_seconds": "time after which the job is late unless it has succeeded again; 0 if none",
    "waiting_since_timestamp_seconds": "time since which an occurrence should have been running; 0 if none",
    "workers": "connected workers that match the job",
    "stopped": "1 while an active switch covers the job",
    "approvals": "open approval requests",
    "approval_asked_timestamp_seconds": "time of the open approval request that expires first",
    "unreported_runs": "consecutive runs under a budget that reported no cost",
}


@dataclass(slots=True)
class JobSample:
    """The gauge values of one job, or of a tenant's other jobs. None means that there is no series."""

    job: Job | None = None
    unknown: int = 0
    stopped_groups: int | None = None
    waiting_behind_holds: int | None = None
    last_success_timestamp_seconds: float | None = None
    next_due_timestamp_seconds: float = 0
    expected_by_timestamp_seconds: float = 0
    waiting_since_timestamp_seconds: float = 0
    workers: int | None = None
    stopped: bool = False
    approvals: int | None = None
    approval_asked_timestamp_seconds: float | None = None
    unreported_runs: int | None = None
    failures_ms: dict[str, int] = field(default_factory=dict)

    def add(self, machine: Machine, job: Job) -> None:
        """Keep the worse of each value and that of ``job``."""
        key = (job.tenant, job.name)
        switch = machine.effective_switch(*key)
        is_own = self.job is not None
        if is_own:
            self.stopped = switch is not None
            self.last_success_timestamp_seconds = job.last_success_ms / 1_000
        # The alert rules excuse a job that is stopped or never due. They cannot do that for one of the other jobs.
        if is_own or (switch is None and job.next_due_ms > 0):
            workers = machine.count_workers(job)
            self.workers = workers if self.workers is None else min(workers, self.workers)
            self.next_due_timestamp_seconds = _earlier(self.next_due_timestamp_seconds, job.next_due_ms)
        if job.spec.is_expected and (is_own or switch is None):
            self.expected_by_timestamp_seconds = _earlier(self.expected_by_timestamp_seconds, expected_ms(job))
        if machine.has_unfinished(*key):
            self._add_waits(machine, job, switch)

        costs = machine.estimates.costs.get(key)
        unreported = costs.unreported if costs and not job.spec.free and not job.is_over else 0
        if is_own or unreported > (self.unreported_runs or 0):
            if machine.budgets.covering(job.tenant, job.spec.budget):
                self.unreported_runs = unreported
            elif is_own and costs:
                self.unreported_runs = 0

    def _add_waits(self, machine: Machine, job: Job, switch: Switch | None) -> None:
        # Work that waits behind a switch is late only if nobody has chosen that, as after ``pause_after_failures``.
        if switch is None or switch.is_automatic:
            since_ms = machine.ready_since_wall_ms(job.tenant, job.name)
            self.waiting_since_timestamp_seconds = _earlier(self.waiting_since_timestamp_seconds, since_ms)
        if first := machine.first_approval(job.tenant, job.name):
            _, request = first.approval_request()
            self.approval_asked_timestamp_seconds = _earlier(self.approval_asked_timestamp_seconds, request.wall_ms)
            if self.job is not None:
                self.approvals = machine.count_approvals([job.tenant], job.name)


def _earlier(known_s: float | None, other_ms: int) -> float:
    """Return the earlier of two times in seconds. Only a positive number is a time."""
    other_s = other_ms / 1_000
    return other_s if other_s > 0 and (not known_s or other_s < known_s) else known_s or 0


class JobMetrics(Collector):
    def __init__(self, registry: CollectorRegistry, machine: Callable[[], Machine], jobs_max: int) -> None:
        self._machine = machine
        self._jobs_max = jobs_max
        self._rows: dict[tuple[str, str], JobSample] = {}
        self._jobs_without_series = 0
        # The wall time of the last failure by tenant, job and outcome, oldest first. The history may not keep its row.
        self._failures: OrderedDict[tuple[str, str, str], int] = OrderedDict()
        registry.register(self)

    def note_failures(self, events: Iterable[Event]) -> None:
        for event in events:
            if event.kind in _ENDS and (outcome := self._failure_of(event)):
                key = (event.tenant, event.subject, outcome)
                self._failures[key] = event.wall_ms
                self._failures.move_to_end(key)
                if len(self._failures) > FAILURES_MAX:
                    self._failures.popitem(last=False)
            elif event.kind is Kind.JOB_DELETED and event.actor != CLUSTER_ACTOR:
                # A job that has only given way to a new one must still be reported.
                for each in FAILURES:
                    self._failures.pop((event.tenant, event.subject, each), None)

    def recall_failures(self) -> None:
        """Read the retained events, which cover the time before a restart or a snapshot."""
        machine = self._machine()
        history = machine.event_history
        self.note_failures(history.events_from(history.first_revision(), machine.limits.events_max))

    def _failure_of(self, event: Event) -> str:
        if event.kind is Kind.OCCURRENCE_MISSED:
            return "missed"
        if event.cause not in FAILURES:
            return ""
        if event.cause == "unknown":
            row = self._machine().occurrence_at_hand(event.tenant, event.subject, event.due_ms, event.sequence)
            if row is not None and (row.held or row.state is not OccurrenceState.UNKNOWN):
                return ""  # A hold has its own alert.
        return event.cause

    def scan(self) -> Iterator[None]:
        """Read the current values on the event loop, and yield whenever other work should get a turn."""
        machine = self._machine()
        jobs = list(machine.all_jobs())
        named = {(job.tenant, job.name) for job in jobs_with_series(machine, self._jobs_max)}
        rows: dict[tuple[str, str], JobSample] = {}

        def row_for(tenant: str, name: str) -> JobSample:
            return rows.get((tenant, name)) or rows.get((tenant, "")) or rows.setdefault((tenant, ""), JobSample())

        for number, job in enumerate(jobs):
            if not number % JOBS_PER_SLICE:
                yield
            if (job.tenant, job.name) in named:
                rows[job.tenant, job.name] = JobSample(job)
            row_for(job.tenant, job.name).add(machine, job)
        yield
        for key, count in machine.count_holds():
            row = row_for(*key)
            row.unknown += count
            groups, waiting = machine.count_stopped(*key)
            if groups:
                row.stopped_groups = (row.stopped_groups or 0) + groups
                row.waiting_behind_holds = (row.waiting_behind_holds or 0) + waiting
        yield
        oldest_ms = machine.stamp.wall_ms - FAILURE_SHOWN_MS
        while self._failures and next(iter(self._failures.values())) < oldest_ms:
            self._failures.popitem(last=False)
        for (tenant, name, outcome), wall_ms in self._failures.items():
            row_for(tenant, name).failures_ms[outcome] = wall_ms
        self._rows = rows
        self._jobs_without_series = len(jobs) - len(named)

    def collect(self) -> Iterator[Metric]:
        by_outcome = (*LABELS, "outcome")
        outcomes = CounterMetricFamily("tenure_job_due_times", "occurrences by outcome", labels=by_outcome)
        failures = GaugeMetricFamily(
            "tenure_job_last_failure_timestamp_seconds",
            "time of the last such outcome, if it is recent",
            labels=by_outcome,
        )
        info = GaugeMetricFamily(
            "tenure_job_info", "always 1; a label holds the runbook URL", labels=(*LABELS, "runbook_url")
        )
        gauges = {name: GaugeMetricFamily(f"tenure_job_{name}", about, labels=LABELS) for name, about in GAUGES.items()}
        for key, row in self._rows.items():
            labels = (*key, row.job.spec.owner if row.job else "")
            info.add_metric((*labels, row.job.spec.runbook_url if row.job else ""), 1)
            for outcome in OUTCOMES if row.job else ():
                outcomes.add_metric((*labels, outcome), getattr(row.job, outcome))
            for outcome, wall_ms in row.failures_ms.items():
                failures.add_metric((*labels, outcome), wall_ms / 1_000)
            for name, family in gauges.items():
                if (value := getattr(row, name)) is not None:
                    family.add_metric(labels, value)
        yield from (outcomes, failures, info, *gauges.values())
        yield GaugeMetricFamily(
            "tenure_jobs_without_series",
            "jobs beyond metrics_jobs_max, which share the series with an empty job_name",
            value=self._jobs_without_series,
        )


def jobs_with_series(machine: Machine, jobs_max: int) -> list[Job]:
    """Return the jobs that get series of their own: the oldest ones of each tenant."""
    return take_fairly(machine.all_jobs(), lambda job: job.tenant, jobs_max)
