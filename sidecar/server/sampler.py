"""Periodically checks readiness, disk space, clock skew, certificates and load, and updates the gauges."""

from __future__ import annotations

import asyncio
import datetime
import re
from collections import OrderedDict
from collections.abc import Callable, Sequence

from sidecar.consensus.compaction import usual_log_bytes
from sidecar.consensus.connection import TransportCounters
from sidecar.consensus.files import DiskSpace, measure_files
from sidecar.consensus.log_store import SqliteLogStore
from sidecar.consensus.ports import StoreError
from sidecar.consensus.snapshots import stored_bytes
from sidecar.core.coordination.records import LATE
from sidecar.core.jobs.reasons import Why, parse
from sidecar.core.kernel.events import Event, Kind
from sidecar.duties.host_warnings import warn_of_clocks
from sidecar.duties.timer import round_to_beat
from sidecar.host.version import VERSION
from sidecar.observability.checks import Checks
from sidecar.observability.logs import Log
from sidecar.observability.overload import read_busy_s
from sidecar.server.budget_metrics import BudgetMetrics
from sidecar.server.cert_reload import CertReload, find_expiring
from sidecar.server.election_metrics import ElectionMetrics
from sidecar.server.job_metrics import JobMetrics
from sidecar.server.limit_metrics import LimitMetrics
from sidecar.server.outcome_metrics import OutcomeMetrics
from sidecar.server.overload_warning import describe_overload
from sidecar.services.runtime import Runtime
from sidecar.services.translate.webhooks import warn_of_drops
from sidecar.text.warnings import rejects_keys

PROBE_S = 0.1
# The sampler wakes up every PROBE_S seconds, or every REST_PROBES * PROBE_S seconds while the node is idle. A node does
# not count as idle if its event loop lags by more than REST_LAG_S.
REST_PROBES = 5
REST_LAG_S = 0.02
INTERRUPTS_MAX = 10_000
OVERLOAD_LOG_S = 30.0  # A lasting overload is logged again, because its busiest caller can change.
# Multiples of PROBE_S.
READY_EVERY = 2
DISK_EVERY = 10
OVERLOAD_EVERY = 10
SKEW_EVERY = 50
CERTIFICATES_EVERY = 600
_PROGRESS = re.compile(r"[\d.]+ s\b|at number \d+")
_JOB_EVENT_KINDS = frozenset(kind for kind in Kind if kind.name.startswith(("OCCURRENCE_", "RUN_")))
_REPORT_KINDS = frozenset((Kind.RECORD_COMPLETED, Kind.RECORD_FAILED))

log = Log("tenure.sampler")


class Sampler:
    def __init__(
        self,
        runtime: Runtime,
        store: SqliteLogStore,
        peers: TransportCounters,
        disk: Callable[[], DiskSpace],
        cert_reloads: Sequence[CertReload] = (),
    ) -> None:
        self._runtime = runtime
        self._store = store
        self._disk = disk
        self._cert_reloads = cert_reloads
        self.checks = Checks()
        runtime.warnings += [self.checks.warnings, lambda: runtime.open_files.warnings]
        self._not_ready_reason: str | None = None  # "" if the node is ready, None before the first check
        runtime.metrics.before_scrape.append(self.refresh)
        # The time of each unacknowledged interrupt, in cluster milliseconds, by run id.
        self._interrupts: OrderedDict[str, int] = OrderedDict()
        self._has_other_rules = False  # True while this node's time zone rules differ from the cluster's
        self._quotas: set[tuple[str, str]] = set()  # the labels of the quotas that have a series
        self._logged_drops: list[str] = []
        self._low_disk_reason = ""
        runtime.readiness_checks.append(lambda: self._low_disk_reason)
        self._disk_warnings: list[str] = []
        runtime.warnings.append(lambda: self._disk_warnings)
        self._overload_warnings: list[str] = []
        self._overload_logged_s = 0.0
        runtime.warnings.append(lambda: self._overload_warnings)
        runtime.warnings += [reload.warnings for reload in cert_reloads]
        runtime.find_expiring = lambda: find_expiring(cert_reloads)
        runtime.proposer.subscribe(self.count, kinds=_JOB_EVENT_KINDS | _REPORT_KINDS)
        self._register_collectors()
        runtime.metrics.build.info({"version": VERSION})
        runtime.metrics.disk_reserve.set(runtime.settings.disk_reserve_bytes)
        self._register_peer_counters(peers)
        runtime.metrics.add_external_counter(
            "sealed_scrubs",
            "scrubs of the sealed rows that found no damage",
            lambda: runtime.node.keeper.scrub.passes,
        )

    def _register_collectors(self) -> None:
        """Register the series of each job, election, shared limit and budget."""
        runtime = self._runtime
        jobs_max = runtime.settings.metrics_jobs_max
        jobs = JobMetrics(runtime.metrics.registry, lambda: runtime.proposer.machine, jobs_max)
        outcomes = OutcomeMetrics(
            runtime.metrics.registry, lambda: runtime.proposer.machine, jobs_max, since_ms=runtime.clock.wall_ms()
        )
        elections = ElectionMetrics(runtime.metrics.registry, lambda: runtime.proposer.machine)
        limits = LimitMetrics(runtime.metrics.registry, lambda: runtime.proposer.machine)
        budgets = BudgetMetrics(
            runtime.metrics.registry, lambda: runtime.proposer.machine, runtime.clock.wall_ms, jobs_max
        )
        runtime.metrics.before_scrape += [
            jobs.scan,
            outcomes.refresh,
            elections.refresh,
            limits.refresh,
            budgets.scan,
        ]
        runtime.proposer.subscribe(outcomes.count, kinds=_JOB_EVENT_KINDS)
        endings = (Kind.OCCURRENCE_ENDED, Kind.OCCURRENCE_MISSED, Kind.JOB_DELETED)
        runtime.proposer.subscribe(jobs.note_failures, jobs.recall_failures, endings)
        jobs.recall_failures()

    def _register_peer_counters(self, peers: TransportCounters) -> None:
        show = self._runtime.metrics.add_external_counter
        node = self._runtime.node
        show("peer_connections", "peer connections established", lambda: peers.connections)
        show("peer_dials_failed", "failed attempts to connect to peers", lambda: peers.dials_failed)
        show("peer_frames_sent", "frames queued for other nodes", lambda: peers.frames_sent)
        show("peer_frames_received", "frames received from other nodes", lambda: peers.frames_received)
        show("peer_bytes_sent", "bytes written to other nodes", lambda: peers.bytes_sent)
        show("peer_bytes_received", "bytes of frames received from other nodes", lambda: peers.bytes_received)
        show("peer_connections_refused", "peer connections rejected during setup", lambda: peers.refused)
        show("peer_connections_dropped", "established peer connections that ended", lambda: peers.dropped)
        show(
            "peer_frames_dropped",
            "received frames that were discarded",
            lambda: {"malformed": node.frames_malformed, "inbox_full": node.frames_dropped},
        )

    async def run(self) -> None:
        """Run the checks until cancelled."""
        with self.checks.guard("the certificates"):
            self.check_certificates()
        loop = asyncio.get_running_loop()
        clock = self._runtime.clock
        proposer = self._runtime.proposer
        probes = 0  # the time so far, in units of PROBE_S
        step = 1  # the length of the next sleep, in the same units
        while True:
            revision = proposer.machine.revision
            now_s = clock.monotonic_s()
            # Wake together with the other background tasks. The delay of the wakeup is the event loop's lag.
            pause_s = round_to_beat(now_s + step * PROBE_S, step * PROBE_S) - now_s
            due_s = loop.time() + pause_s
            await asyncio.sleep(pause_s)
            lag_s = max(0.0, loop.time() - due_s)
            self._note_lag(lag_s)

            probes += step
            self._run_due_checks(probes, step)

            # An idle node wakes less often, to save CPU time.
            is_busy = proposer.in_flight or proposer.machine.revision != revision or lag_s > REST_LAG_S
            is_ready = self._not_ready_reason == ""
            step = 1 if is_busy or not is_ready else REST_PROBES

    def _run_due_checks(self, probes: int, step: int) -> None:
        """Run the checks that became due while the time advanced by ``step`` to ``probes``."""
        for subject, interval, check in (
            ("the disk", DISK_EVERY, self.check_disk),
            ("the open files", OVERLOAD_EVERY, self._runtime.open_files.check),
            ("the load", OVERLOAD_EVERY, lambda: self.check_overload(read_busy_s())),
            ("readiness", READY_EVERY, self.check_ready),
            ("the clocks", SKEW_EVERY, self.check_skew),
            ("the time-zone rules", SKEW_EVERY, self.check_rules),
            ("the notifications", SKEW_EVERY, self.check_drops),
            ("the certificates", CERTIFICATES_EVERY, self.check_certificates),
        ):
            if probes % interval < step:
                with self.checks.guard(subject):
                    check()

    def _note_lag(self, lag_s: float) -> None:
        self._runtime.proposer.pressure.note_lag(int(lag_s * 1000))
        self._runtime.metrics.loop_lag.set(lag_s)

    def check_ready(self) -> None:
        """Log a change of readiness and notify its listeners."""
        reason = self._runtime.ready()
        timeless = _PROGRESS.sub("", reason)  # A hung write or a long copy would flood the log.
        if timeless == self._not_ready_reason:
            return
        self._not_ready_reason = timeless
        if reason:
            log.info("not ready", reason=reason)
        else:
            log.info("ready", leader=self._runtime.node.status().leader)
        for changed in self._runtime.on_ready_change:
            changed(reason)

    def check_overload(self, busy_s: float) -> None:
        """Update the warning about overload, and log when it starts and ends."""
        runtime = self._runtime
        now_s = runtime.clock.monotonic_s()
        runtime.metrics.overloaded.inc(runtime.overload.end_period(now_s, busy_s))
        found = [describe_overload(runtime)] if runtime.overload.is_overloaded else []
        if found and (not self._overload_warnings or now_s >= self._overload_logged_s + OVERLOAD_LOG_S):
            self._overload_logged_s = now_s
            log.warning("overloaded", finding=found[0])
        elif self._overload_warnings and not found:
            log.info("no longer overloaded")
        self._overload_warnings = found

    def check_disk(self) -> None:
        """Check the free disk space, because a full disk would stop the node.

        While the free space is below the reserve, the node is not ready and gives up leadership. It keeps serving its
        agents: rejecting their writes would strand their runs, and it must store other nodes' writes anyway.
        """
        try:
            space = self._disk()
        except StoreError as error:
            self._low_disk_reason = str(error)  # A disk that cannot be measured may be full, or gone.
            raise
        runtime = self._runtime
        settings = runtime.settings
        if not space.low:
            if self._low_disk_reason:
                log.info("the disk has enough free space again", free_bytes=space.free_bytes)
            self._low_disk_reason = ""
        else:
            self._low_disk_reason = f"the disk of {settings.data_dir} has {space.free_bytes} bytes left"
            log.warning(
                "the disk is nearly full", free_bytes=space.free_bytes, reserve_bytes=settings.disk_reserve_bytes
            )
            if runtime.node.is_leader() and runtime.node.has_other_voters():
                runtime.node.transfer_leadership(None, self._log_failed_transfer)
        warning = f"the disk of {settings.node_id} is running out of space for snapshots: free space or enlarge it"
        self._disk_warnings = [warning] if space.free_bytes < self._disk_needed_bytes() else []

    def _disk_needed_bytes(self) -> int:
        """Return the space for the reserve and the next snapshot, if the state grows by a log of the usual length."""
        settings = self._runtime.settings
        last_bytes = self._store.snapshot.size_bytes if self._store.snapshot else 0
        next_bytes = last_bytes + usual_log_bytes(settings.snapshot_bytes, last_bytes)
        # A snapshot that is being written has already taken part of its space, which must not raise the alert.
        taken_bytes = stored_bytes(settings.data_dir) - last_bytes
        return max(0, next_bytes - taken_bytes) + settings.disk_reserve_bytes

    @staticmethod
    def _log_failed_transfer(error: str | None) -> None:
        if error is not None:
            log.warning("the disk is nearly full, and the leadership transfer failed", error=error)

    def check_certificates(self) -> None:
        """Reload renewed certificates, and publish their expiry times."""
        for reload in self._cert_reloads:
            reload.check()
            now = datetime.datetime.fromtimestamp(self._runtime.clock.wall_ms() / 1000, datetime.UTC)
            for setting, validity in reload.validities.items():
                self._runtime.metrics.certificates_expire.labels(setting).set(validity.ends.timestamp())
                self._runtime.metrics.certificates_expiring.labels(setting).set(bool(validity.warning(now)))
        ends = [validity.ends.timestamp() for reload in self._cert_reloads for validity in reload.validities.values()]
        self._runtime.certificate_ends_wall_ms = int(min(ends, default=0) * 1000)

    def check_skew(self) -> None:
        offsets = self._runtime.node.clock_offsets_ms()
        worst_ms = max((abs(offset_ms) for _, offset_ms in offsets), default=0)
        self._runtime.metrics.clock_skew.set(worst_ms / 1000)
        if worst_ms > self._runtime.settings.skew_max_ms:
            finding = "; ".join(warn_of_clocks(self._runtime.clock_offsets_ms()))
            log.warning(
                "wall clocks differ",
                finding=finding,
                offsets_ms=dict(offsets),
                allowed_ms=self._runtime.settings.skew_max_ms,
            )

    def check_rules(self) -> None:
        """Log when this node's time-zone rules start or stop differing from the cluster's."""
        has_other_rules = self._runtime.scheduler.other_rules()
        if has_other_rules == self._has_other_rules:
            return
        self._has_other_rules = has_other_rules
        cluster_tzdata = self._runtime.proposer.machine.tzdata
        log.warning("time-zone rules differ" if has_other_rules else "time-zone rules agree", cluster=cluster_tzdata)

    def check_drops(self) -> None:
        found = list(warn_of_drops(self._runtime.proposer.machine, "", self._runtime.clock.wall_ms()))
        if news := [each for each in found if each not in self._logged_drops]:
            log.warning("notifications were dropped", finding="; ".join(news))
        self._logged_drops = found

    def count(self, events: Sequence[Event]) -> None:
        """Count the outcomes of occurrences and runs.

        Only the leader counts them. Otherwise a sum over all nodes would include each outcome once per node.
        """
        if self._runtime.node.is_leader():
            for event in events:
                if event.kind in _JOB_EVENT_KINDS:
                    self._count(event)
                elif event.kind in _REPORT_KINDS and event.reason == LATE:
                    # The agent reported this outcome after its session was lost.
                    self._runtime.metrics.late_outcomes.labels(event.cause or "completed").inc()

    def _count(self, event: Event) -> None:
        """Update the metric that corresponds to one event of an occurrence or a run."""
        metrics = self._runtime.metrics
        due_s = event.due_ms / 1000
        if event.kind is Kind.OCCURRENCE_ENDED:
            metrics.due_times_ended(event.cause, metric_label(event.reason), 1, due_s)
        elif event.kind is Kind.OCCURRENCE_MISSED:
            metrics.due_times_ended("missed", metric_label(event.reason), event.count, due_s)
        elif event.kind is Kind.RUN_ASSIGNED and event.attempt == 1:
            metrics.start_lateness.observe(max(0, event.wall_ms - event.due_ms) / 1000)
        elif event.kind is Kind.RUN_ENDED:
            metrics.run_ends.labels(event.cause).inc()
        elif event.kind is Kind.RUN_INTERRUPTED:
            # Remember the time until the acknowledgement. Some never arrive, so the number of entries is bounded.
            self._interrupts[event.run] = event.cluster_ms
            if len(self._interrupts) > INTERRUPTS_MAX:
                self._interrupts.popitem(last=False)
        elif event.kind is Kind.RUN_INTERRUPT_ACKNOWLEDGED and event.run in self._interrupts:
            metrics.interrupt_seconds.observe((event.cluster_ms - self._interrupts.pop(event.run)) / 1000)

    def refresh(self) -> None:
        """Update the gauges from the current state. Called just before each scrape."""
        metrics = self._runtime.metrics
        runtime = self._runtime
        status = runtime.node.status()
        metrics.is_leader.set(runtime.node.is_leader())
        metrics.term.set(status.term)
        metrics.commit_index.set(status.commit_index)
        metrics.applied_index.set(status.applied_index)
        metrics.last_index.set(status.last_index)
        metrics.snapshot_index.set(status.snapshot_index)
        metrics.snapshot_missing.set(status.snapshot_missing_bytes)
        metrics.peers_connected.set(sum(connected for connected, _, _ in status.peers.values()))
        metrics.voter_connected.clear()  # A removed voter must lose its series.
        for voter in runtime.node.roster().voters:
            metrics.voter_connected.labels(voter).set(voter == runtime.settings.node_id or runtime.is_connected(voter))
        contact_ms = status.leader_contact_ms
        metrics.leader_contact.set(contact_ms / 1000 if contact_ms >= 0 else -1)
        metrics.state_differs.set(bool(status.differs))
        metrics.state_differed.set(runtime.node.mismatches.last_wall_ms / 1000)
        not_ready_reason = runtime.ready()
        metrics.ready.set(not not_ready_reason)
        metrics.log_bytes.set(self._store.size_bytes)
        metrics.log_entries.set(len(self._store))
        metrics.disk_free.set(self._disk().free_bytes)
        metrics.disk_needed.set(self._disk_needed_bytes())
        metrics.sealed_bytes.set(measure_files(runtime.settings.data_dir, ["sealed/*"]))
        metrics.sealed_unwritten.set(runtime.proposer.sealed.unwritten_bytes)
        self._refresh_state()

    def _refresh_state(self) -> None:
        metrics = self._runtime.metrics
        machine = self._runtime.proposer.machine
        proposer = self._runtime.proposer
        counts = machine.counts()
        for key, gauge in metrics.counts.items():
            gauge.set(counts[key])
        for tenant in self._runtime.settings.tenants:
            metrics.keys_in_doubt.labels(tenant).set(machine.key_alerts.count(tenant))
        self._refresh_limits()
        metrics.revision.set(machine.revision)
        metrics.cluster_time.set(proposer.cluster_now_ms() / 1000)
        metrics.in_flight.set(proposer.in_flight)
        metrics.queued.set(proposer.queued)
        metrics.watchers.set(self._runtime.hub.count)
        metrics.streams.set(len(self._runtime.streams))
        self._refresh_jobs()

    def _refresh_limits(self) -> None:
        metrics = self._runtime.metrics
        measured = self._runtime.proposer.machine.fullness(self._runtime.clock.wall_ms())
        for kind, used, limit, tenant, is_quota in measured:
            gauge = metrics.quotas_used.labels(tenant, kind) if is_quota else metrics.limits_used.labels(kind)
            gauge.set(used / max(1, limit))
        metrics.keys_rejected.set(any(rejects_keys(*each[:3]) for each in measured if not each.is_quota))
        quotas = {(each.tenant, each.kind) for each in measured if each.is_quota}
        for labels in self._quotas - quotas:
            metrics.quotas_used.remove(*labels)
        self._quotas = quotas

    def _refresh_jobs(self) -> None:
        metrics = self._runtime.metrics
        machine = self._runtime.proposer.machine
        scheduler = self._runtime.scheduler
        metrics.kill_epoch.set(machine.kill_epoch)
        leads = self._runtime.node.is_leader()
        metrics.scheduler_running.set(leads and not scheduler.held_reason)
        metrics.schedule_lag.set(scheduler.lag_ms() / 1000)
        metrics.tzdata_mismatch.set(scheduler.other_rules())


def metric_label(stored: str) -> str:
    """Return the keyword of a stored reason, such as "timeout", as a label value.

    A reason without a label of its own becomes "other", to keep the cardinality low.
    """
    why = parse(stored).why
    if why and why not in (Why.OVER_CAP, Why.RESOLVED):
        return why.replace(" ", "_")
    return "other" if stored else ""
