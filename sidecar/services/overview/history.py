"""Recent history for the overview: occurrence outcomes, and agents that connected or were lost.

Outcomes are counted in *buckets* of EVERY_MS, by due time.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Iterable, Iterator, Sequence
from itertools import islice, takewhile
from math import ceil
from typing import NamedTuple

from tenure.v1 import overview_pb2

from sidecar.core.history_reads import Listed
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import OccurrenceState
from sidecar.core.kernel.events import Event, Kind
from sidecar.core.machine import Machine
from sidecar.services.runtime import Runtime

EVERY_MS = 5 * 60_000
BUCKETS = 36
SCAN_MAX = 1_000
MINUTE_MS = 60_000
HOUR_MS = 3_600_000
LOST_MAX = 200  # per tenant

_KINDS = {
    OccurrenceState.SUCCEEDED: "succeeded",
    OccurrenceState.FAILED: "failed",
    OccurrenceState.UNKNOWN: "failed",
    OccurrenceState.MISSED: "missed",
    OccurrenceState.SKIPPED: "skipped",
    OccurrenceState.CANCELLED: "skipped",
}
# Occurrence counts by (time bucket, outcome). Buckets are numbered from the Unix epoch.
Counts = Counter[tuple[int, str]]
_SESSION_EVENTS = frozenset(kind for kind in Kind if kind.name.startswith("SESSION_"))


class OccurrenceCounts:
    """Occurrence counts for each tenant. A job's history is re-read only when the job's row has changed."""

    def __init__(self, runtime: Runtime) -> None:
        self._machine = runtime.proposer.machine
        self._by_job: dict[tuple[str, str], tuple[Job | None, Counts]] = {}
        self._by_tenant: dict[str, Counts] = {}

    def count_job(self, job: Job, from_bucket: int) -> Counts:
        """Count a job's occurrences, unless the job is unchanged since ``update_job``."""
        counted_job, counts = self._by_job.get((job.tenant, job.name), (None, Counts()))
        if counted_job is job:  # Rows are immutable, so each change makes a new object.
            return counts
        counts = Counts()
        since_ms = from_bucket * EVERY_MS
        rows = islice(self._machine.walk_listed(job.tenant, job.name, since_ms=since_ms, step=SCAN_MAX), SCAN_MAX)
        for row in takewhile(lambda row: row.due_ms >= since_ms, rows):
            for bucket, count in _spread(row, from_bucket):
                kind = "failed" if row.held else _KINDS.get(shown_state(self._machine, row), "open")
                counts[bucket, kind] += count
                if row.held:
                    counts[bucket, "held"] += count
        return counts

    def update_job(self, job: Job, counts: Counts) -> None:
        key = (job.tenant, job.name)
        _, old_counts = self._by_job.get(key, (None, Counts()))
        if counts is not old_counts:
            total = self._by_tenant.setdefault(job.tenant, Counts())
            total.subtract(old_counts)
            total.update(counts)
        # A sweep trims the history without changing the job, so these counts must be taken again.
        self._by_job[key] = (None if self._machine.has_sweep(*key) else job, counts)

    def forget(self, from_bucket: int) -> None:
        """Drop the counts of deleted jobs and of time buckets before ``from_bucket``."""
        deleted = [key for key in self._by_job if self._machine.job(*key) is None]
        for tenant, name in deleted:
            _, counts = self._by_job.pop((tenant, name))
            self._by_tenant[tenant].subtract(counts)
        for total in self._by_tenant.values():
            for key, count in list(total.items()):
                bucket = key[0]
                if bucket < from_bucket or not count:
                    del total[key]

    def summarize(self, tenant: str, from_bucket: int) -> overview_pb2.Lately:
        total = self._by_tenant.get(tenant, Counts())
        buckets = range(from_bucket, from_bucket + BUCKETS)
        lists = {kind: [total[at, kind] for at in buckets] for kind in {*_KINDS.values(), "open", "held"}}
        return overview_pb2.Lately(from_wall_ms=from_bucket * EVERY_MS, every_ms=EVERY_MS, **lists)


def shown_state(machine: Machine, row: Listed) -> OccurrenceState:
    """Return the state for a summary, in which a rejected call counts as skipped, as a rejected run does."""
    return OccurrenceState.SKIPPED if machine.is_rejected(row) else row.state


def first_bucket(wall_ms: int) -> int:
    """Return the oldest time bucket of the window that ends at ``wall_ms``."""
    return wall_ms // EVERY_MS - BUCKETS + 1


def _spread(row: Listed, from_bucket: int) -> Iterator[tuple[int, int]]:
    """Yield (time bucket, count) pairs for an occurrence row.

    One row can stand for several consecutive missed occurrences. They are assumed to be evenly spaced.
    """
    if row.count < 2 or not row.first_due_ms:
        yield row.due_ms // EVERY_MS, row.count
        return
    spacing_ms = max(1.0, (row.due_ms - row.first_due_ms) / (row.count - 1))
    left = row.count
    newest_bucket = row.due_ms // EVERY_MS
    oldest_bucket = max(from_bucket, row.first_due_ms // EVERY_MS)
    for bucket in range(newest_bucket, oldest_bucket - 1, -1):
        # Of the occurrences that newer buckets have left, this bucket gets all but those due before its start.
        bucket_start_ms = bucket * EVERY_MS
        due_earlier = ceil((bucket_start_ms - row.first_due_ms) / spacing_ms)
        due_earlier = min(left, max(0, due_earlier))
        yield bucket, left - due_earlier
        left = due_earlier


class LostAgent(NamedTuple):
    wall_ms: int
    tenant: str
    agent: str
    host: str
    node: str
    silent: bool


class AgentHistory:
    """Tracks the agents that connected or were lost since this node started or last installed a snapshot."""

    def __init__(self, runtime: Runtime) -> None:
        self._clock = runtime.clock
        self._machine = runtime.proposer.machine
        self._tenants = runtime.settings.tenants
        self._lost: dict[str, deque[LostAgent]] = {}
        self._reset()
        runtime.proposer.subscribe(self._on_events, self._reset, _SESSION_EVENTS)

    def _reset(self) -> None:
        """Start counting anew from the sessions that exist now."""
        self._since_ms = self._clock.wall_ms()
        self._changes: dict[str, Counter[int]] = {}  # net change in connected agents, by tenant and minute
        # Each session's agent, host and node. Its row is already gone when the event of its end arrives.
        self._known: dict[str, tuple[str, str, str]] = {}
        self._detached: set[str] = set()  # the sessions that the end of their stream has shortened
        for tenant in self._tenants:
            after = ""
            while rows := self._machine.sessions(tenant, after, SCAN_MAX):
                self._known |= {row.session: (row.agent, row.host, row.node) for row in rows}
                after = rows[-1].session

    def _on_events(self, events: Sequence[Event]) -> None:
        """Count the sessions that open and end, and track each one's agent and stream."""
        for event in events:
            if event.kind not in _SESSION_EVENTS:
                continue
            if event.kind is Kind.SESSION_DETACHED and self._was_shortened(event):
                self._detached.add(event.subject)
            if event.kind in (Kind.SESSION_OPENED, Kind.SESSION_ATTACHED):
                row = self._machine.session(event.subject)
                self._detached.discard(event.subject)
                if row is not None:
                    self._known[row.session] = (row.agent, row.host, row.node)

            if event.kind is Kind.SESSION_OPENED:
                self._count(event, 1)
            elif event.kind in (Kind.SESSION_CLOSED, Kind.SESSION_EXPIRED):
                self._count(event, -1)
                self._on_session_ended(event)

    def _on_session_ended(self, event: Event) -> None:
        """Forget the session, and record an expired one as a lost agent.

        A lost agent is *silent* if its whole TTL ran out, rather than the short grace period after a disconnect.
        """
        agent, host, node = self._known.pop(event.subject, ("", "", ""))
        if event.kind is Kind.SESSION_EXPIRED:
            silent = event.subject not in self._detached
            lost = self._lost.setdefault(event.tenant, deque(maxlen=LOST_MAX))
            lost.append(LostAgent(event.wall_ms, event.tenant, agent, host, node, silent))
        self._detached.discard(event.subject)

    def _was_shortened(self, event: Event) -> bool:
        """Return whether the end of a stream shortened the session's deadline to its disconnect grace period.

        The deadline is not shortened if the agent had already stopped responding when the stream ended.
        """
        row = self._machine.session(event.subject)
        return row is None or row.deadline_ms == row.grace_deadline_ms(event.cluster_ms)

    def _count(self, event: Event, change: int) -> None:
        """Add ``change`` to the tenant's agents in the event's minute, and drop minutes older than an hour."""
        if event.wall_ms >= self._since_ms:
            minutes = self._changes.setdefault(event.tenant, Counter())
            minutes[event.wall_ms // MINUTE_MS] += change
            oldest_minute = (event.wall_ms - HOUR_MS) // MINUTE_MS
            for old in [minute for minute in minutes if minute < oldest_minute]:
                del minutes[old]

    def fill_agent_counts(self, team: overview_pb2.Team) -> None:
        """Fill in a team's peak and lost agent counts for the last hour. ``team.agents`` must already be set."""
        since_ms = max(self._since_ms, self._clock.wall_ms() - HOUR_MS)
        changes = self._changes.get(team.tenant, Counter())
        # Start from the present number, and undo each minute's change to get the earlier numbers.
        connected = [team.agents]
        for minute in sorted((at for at in changes if at >= since_ms // MINUTE_MS), reverse=True):
            connected.append(connected[-1] - changes[minute])
        team.agents_most = max(connected)
        team.since_wall_ms = since_ms
        team.agents_lost = sum(each.wall_ms >= since_ms for each in self._lost.get(team.tenant, ()))

    def last_lost(self, tenants: Iterable[str], limit: int) -> list[overview_pb2.LostAgent]:
        lost = (row for tenant in sorted(tenants) for row in reversed(self._lost.get(tenant, ())))
        rows = sorted(lost, key=lambda row: -row.wall_ms)[:limit]
        return [
            overview_pb2.LostAgent(
                wall_ms=row.wall_ms,
                tenant=row.tenant,
                agent=row.agent,
                host=row.host,
                node_id=row.node,
                silent=row.silent,
            )
            for row in rows
        ]
