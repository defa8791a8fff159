"""The Prometheus metrics of a voter, in a dedicated registry.

To bound cardinality, no label value comes from a request. Names of leases, keys and sessions belong in events and logs.
The labels for jobs, tenants and owners are capped in ``server.job_metrics`` and ``server.outcome_metrics``.

Metrics that describe current state are updated at scrape time by the callbacks in ``before_scrape``.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator, Mapping

from prometheus_client import CollectorRegistry, Counter, Gauge, Info
from prometheus_client.core import CounterMetricFamily
from prometheus_client.exposition import generate_latest
from prometheus_client.process_collector import ProcessCollector
from prometheus_client.registry import Collector

from sidecar.observability.lock_free import CallMetrics, Histogram

FAST_SECONDS = (0.0002, 0.0005, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5)
ITEMS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000)
LATENESS_SECONDS = (0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1, 2, 5, 10, 30, 60, 300, 1_800, 3_600)


class _ExternalCounter(Collector):
    """A counter that another component maintains. Its value is read at each scrape.

    If the value is a mapping from cause to count, each cause becomes a label value.
    """

    def __init__(self, name: str, description: str, read: Callable[[], int | Mapping[str, int]]) -> None:
        self._name = name
        self._description = description
        self._read = read

    def collect(self) -> Iterator[CounterMetricFamily]:
        value = self._read()
        if isinstance(value, Mapping):
            family = CounterMetricFamily(self._name, self._description, labels=("cause",))
            for cause, count in sorted(value.items()):
                family.add_metric((cause,), count)
        else:
            family = CounterMetricFamily(self._name, self._description, value=value)
        yield family


class Metrics:
    """All metrics. By Prometheus convention, times are in seconds and sizes in bytes. Names start with ``tenure_``."""

    # Every scraper supports this version of the text format, and no metric name here needs a later version.
    CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"

    def __init__(self) -> None:
        self.registry = CollectorRegistry(auto_describe=True)
        # A long callback is a generator, which yields whenever other work should get a turn.
        self.before_scrape: list[Callable[[], Iterator[None] | None]] = []
        self.counts: dict[str, Gauge] = {}  # by the key in ``Machine.counts`` whose value the gauge shows
        ProcessCollector(registry=self.registry)
        self.build = Info("tenure_build", "version of this sidecar", registry=self.registry)
        self._register_consensus()
        self._register_log()
        self._register_state()
        self._register_requests()
        self._register_jobs()
        self._register_host()

    def _register_consensus(self) -> None:
        self.is_leader = self._gauge("raft_is_leader", "1 while this node is the leader and has a quorum")
        self.term = self._gauge("raft_term", "current Raft term")
        self.commit_index = self._gauge("raft_commit_index", "last log index known to be committed")
        self.applied_index = self._gauge("raft_applied_index", "last log index applied to the state")
        self.last_index = self._gauge("raft_last_index", "last log index stored on this node")
        self.leader_changes = self._counter("raft_leader_changes", "leader changes observed by this node")
        self.peers_connected = self._gauge("raft_peers_connected", "peers with a live connection")
        self.voter_connected = self._gauge("raft_voter_connected", "1 for this node and each connected voter", "voter")
        self.leader_contact = self._gauge(
            "raft_leader_contact_seconds", "time since a leader confirmed this node's state; -1 if never"
        )
        self.cycle_seconds = self._histogram(
            "raft_turn_seconds", "duration of a cycle of the Raft loop, including the disk sync", FAST_SECONDS
        )
        self.state_differs = self._gauge("state_differs", "1 while this node's state differs from the majority's")
        self.state_differed = self._gauge(
            "state_differed_timestamp_seconds", "when this node last found a checksum mismatch or was repaired, or 0"
        )
        self.ready = self._gauge("ready", "1 while this node is ready to serve requests")

    def _register_log(self) -> None:
        self.sync_seconds = self._histogram(
            "log_sync_seconds", "duration of the disk sync, in cycles that needed one", FAST_SECONDS
        )
        self.log_bytes = self._gauge("log_bytes", "total size of the log entries")
        self.log_entries = self._gauge("log_entries", "entries in the log")
        self.snapshot_index = self._gauge("snapshot_index", "log index of the newest snapshot")
        self.snapshot_missing = self._gauge(
            "snapshot_missing_bytes", "bytes of an incoming snapshot still to be received"
        )
        self.disk_free = self._gauge("disk_free_bytes", "free space on the data directory's file system")
        self.disk_reserve = self._gauge("disk_reserve_bytes", "free space below which this node is not ready")
        self.disk_needed = self._gauge("disk_needed_bytes", "free space that the next snapshot and the reserve need")

    def _register_state(self) -> None:
        self.counts["sessions"] = self._gauge("sessions", "live sessions in the cluster")
        self.counts["connected_sessions"] = self._gauge("connected_sessions", "live sessions with an attached stream")
        self.counts["leases"] = self._gauge("leases", "leases with a holder, a waiter or a lock delay")
        self.counts["holders"] = self._gauge("lease_holders", "holders of all leases")
        self.counts["waiters"] = self._gauge("lease_waiters", "waiters in all lease queues")
        self.counts["records"] = self._gauge("records", "dedup records")
        self.counts["record_bytes"] = self._gauge("record_bytes", "bytes counted against the limit of dedup records")
        self.counts["sealed_rows"] = self._gauge("sealed_rows", "finished rows, which are kept on disk")
        self.sealed_bytes = self._gauge("sealed_bytes", "size of the files of the sealed rows")
        self.sealed_unwritten = self._gauge(
            "sealed_unwritten_bytes", "memory of the sealed rows that await their write"
        )
        self.sealed_read_seconds = self._histogram(
            "sealed_read_seconds", "duration of reads of sealed rows", FAST_SECONDS
        )
        self.keys_rejected = self._gauge("new_keys_rejected", "1 while a full limit of the cluster rejects new keys")
        self.keys_in_doubt = self._gauge("keys_in_doubt", "keys outside jobs whose outcome is unknown", "tenant")
        self.counts["requests"] = self._gauge("stored_requests", "requests whose results are kept for retries")
        self.limits_used = self._gauge("limit_used_ratio", "fraction of a cluster limit that cannot give way", "limit")
        self.quotas_used = self._gauge(
            "quota_used_ratio", "fraction of a quota that cannot give way", "tenant", "limit"
        )
        self.revision = self._gauge("revision", "revision of the last event")
        self.cluster_time = self._gauge("cluster_time_seconds", "cluster time as this node estimates it")

    def _register_requests(self) -> None:
        calls = CallMetrics(FAST_SECONDS)
        self.registry.register(calls)
        self.request_done = calls.record
        self.in_flight = self._gauge("proposals_in_flight", "proposals of this node that await a result")
        self.queued = self._gauge("proposals_queued", "proposals queued for this leader's log")
        self.batch_items = self._histogram("batch_items", "requests per log entry", ITEMS)
        self.batch_bytes = self._counter("batch_bytes", "bytes of log entries proposed by this node")
        self.shed = self._counter("shed", "requests rejected due to overload", "cause")
        self.overloaded = self._counter(
            "overloaded_seconds", "time in which calls waited long, or no CPU time was idle"
        )
        self.failures = self._counter("proposal_failures", "proposals that failed without a result", "failure")
        self.forwarded_dropped = self._counter(
            "forwarded_dropped", "requests forwarded by followers that were dropped", "cause"
        )
        self.watchers = self._gauge("watchers", "open watches")
        self.streams = self._gauge("streams", "open agent streams")

    def _register_jobs(self) -> None:
        """Register the job metrics. Only the leader counts job events, so a sum over all nodes is the cluster total."""
        self.counts["jobs"] = self._gauge("jobs", "jobs in the cluster")
        self.counts["runs"] = self._gauge("runs", "active runs")
        self.counts["workers"] = self._gauge("workers", "sessions that serve jobs")
        self.counts["occurrences"] = self._gauge("occurrences", "stored occurrences, including finished ones")
        self.counts["pending"] = self._gauge("occurrences_pending", "occurrences that have not started")
        self.counts["switches"] = self._gauge("switches_in_force", "active switches")
        self.kill_epoch = self._gauge("kill_epoch", "current kill epoch; each kill switch increments it")
        self.scheduler_running = self._gauge("scheduler_running", "1 on the node that fires schedules")
        self.schedule_lag = self._gauge("schedule_lag_seconds", "lag of the most overdue schedule; 0 on followers")
        self.tzdata_mismatch = self._gauge("tzdata_mismatch", "1 while this node has different tzdata than the cluster")
        self._last_due_s = 0.0
        self.last_due = self._gauge("last_due_time_seconds", "latest due time of the finished occurrences counted here")
        self.outcomes = self._counter("occurrences_ended", "finished occurrences by outcome", "outcome", "reason")
        self.run_ends = self._counter("runs_ended", "finished runs by cause", "cause")
        self.late_outcomes = self._counter("late_outcomes", "outcomes reported after their session was lost", "outcome")
        self.start_lateness = self._histogram(
            "run_start_lateness_seconds", "delay from the due time to the assignment of the first run", LATENESS_SECONDS
        )
        self.interrupt_seconds = self._histogram(
            "interrupt_acknowledged_seconds", "delay from an interrupt to its acknowledgement", LATENESS_SECONDS
        )

    def _register_host(self) -> None:
        self.clock_skew = self._gauge("clock_skew_seconds", "largest wall clock offset of a peer; 0 on followers")
        self.certificate_expires = self._gauge(
            "peer_certificate_expires_timestamp_seconds", "expiry time of the peer certificate; 0 if there is none"
        )
        self.certificates_expire = self._gauge(
            "certificate_expires_timestamp_seconds",
            "expiry time of each certificate in use, by the setting that names its file",
            "setting",
        )
        self.certificates_expiring = self._gauge(
            "certificate_expiring", "1 while the certificate should be renewed", "setting"
        )
        self.backup_made = self._gauge(
            "backup_last_success_timestamp_seconds", "time of this node's last scheduled backup; 0 if there is none"
        )
        self.loop_lag = self._gauge("event_loop_lag_seconds", "recent delay of event loop callbacks")

    def _gauge(self, name: str, description: str, *labels: str) -> Gauge:
        return Gauge(f"tenure_{name}", description, labels, registry=self.registry)

    def _counter(self, name: str, description: str, *labels: str) -> Counter:
        return Counter(f"tenure_{name}", description, labels, registry=self.registry)

    def _histogram(self, name: str, description: str, buckets: tuple[float, ...]) -> Histogram:
        histogram = Histogram(f"tenure_{name}", description, buckets)
        self.registry.register(histogram)
        return histogram

    def add_external_counter(self, name: str, description: str, read: Callable[[], int | Mapping[str, int]]) -> None:
        """Export a counter that another component maintains.

        ``read`` returns a total, or a mapping from cause to count. The causes must be a small, fixed set.
        """
        self.registry.register(_ExternalCounter(f"tenure_{name}", description, read))

    # ---- Recording events ----

    def cycle_done(self, cycle_s: float, sync_s: float) -> None:
        self.cycle_seconds.observe(cycle_s)
        if sync_s:
            self.sync_seconds.observe(sync_s)

    def due_times_ended(self, outcome: str, reason: str, count: int, due_s: float) -> None:
        """Count finished occurrences. ``reason`` becomes a label, so it must come from a small, fixed set."""
        self.outcomes.labels(outcome, reason).inc(count)
        self._last_due_s = max(due_s, self._last_due_s)
        self.last_due.set(self._last_due_s)

    # The proposer, which submits commands to the Raft log, reports its activity by calling the methods below.

    def batch_proposed(self, items: int, size_bytes: int) -> None:
        self.batch_items.observe(items)
        self.batch_bytes.inc(size_bytes)

    def request_shed(self, cause: str) -> None:
        self.shed.labels(cause).inc()

    def proposal_failed(self, failure: str) -> None:
        self.failures.labels(failure).inc()

    def item_dropped(self, cause: str) -> None:
        self.forwarded_dropped.labels(cause).inc()

    def leader_learned(self) -> None:
        self.leader_changes.inc()

    # ---- Exposition ----

    def refresh(self) -> Iterator[None]:
        """Update the metrics that describe current state, in short steps."""
        for callback in self.before_scrape:
            yield from callback() or ()
            yield

    async def render_async(self) -> bytes:
        """Render the metrics in a worker thread.

        With many jobs, rendering on the event loop would take long enough to delay Raft heartbeats.
        """
        for _ in self.refresh():
            await asyncio.sleep(0)
        return await asyncio.to_thread(generate_latest, self.registry)
