"""Counts the replicas that an agent loses during runs. Only the overview reads it, so it changes no assignment.

Rules
  * A replica *dies* when its session expires while it has a run, before any of its runs has succeeded.
  * A death extends a series only if the session was opened after the series' latest death. So a deploy by SIGKILL or
    an outage counts once, however many replicas it takes, and its rollback once more.
  * An agent is *dying* from ``DEATHS_MIN`` deaths in a series.
  * A series ends ``GAP_MS`` after its latest death, or when a replica that is newer than its first death succeeds
    on that host at that handler.
  * A rolling deploy can also chase one run through old replicas. ``is_deploy`` tells that from work that crashes them.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator

import msgspec

from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.reasons import EndCause
from sidecar.core.jobs.runs.replica_health import ReplicaHealth
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import unindex
from sidecar.core.kernel.snapshot import Saved, Table

DEATHS_MIN = 3
GAP_MS = 900_000
AGENTS_MAX = 1_000  # per tenant. Beyond this many, the series with the oldest death is forgotten.


class DeathSeries(msgspec.Struct, frozen=True, array_like=True, gc=False):
    tenant: str
    agent: str
    count: int
    since_ms: int
    # The other fields describe the latest death, and the run that had started last.
    died_ms: int
    session: str
    host: str
    pid: str
    job: str
    handler: str


DEATHS = Table(51, list[DeathSeries], since=Feature.DEATHS)


class Deaths(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._runs = context.part(Runs)
        self._health = context.part(ReplicaHealth)
        self._by_tenant: dict[str, dict[str, DeathSeries]] = {}  # The agents are ordered by their latest death.
        for row in context.stored.rows(DEATHS):
            self._by_tenant.setdefault(row.tenant, {})[row.agent] = row

    def collect_state(self) -> Saved:
        return {DEATHS: [row for rows in self._by_tenant.values() for row in rows.values()]}

    def count(self, session: Session) -> None:
        """Count a session that is about to expire, if that is a death."""
        runs = [run for run in self._runs.of_session(session.session) if not run.undelivered]
        health = self._health.table.get(session.session, {}).values()
        if not runs or not self._context.has(Feature.DEATHS) or any(row.has_succeeded for row in health):
            return
        now_ms = self._context.now_ms
        rows = self._by_tenant.setdefault(session.tenant, {})
        while rows and now_ms >= next(iter(rows.values())).died_ms + GAP_MS:
            del rows[next(iter(rows))]
        before = rows.get(session.agent)
        if before is not None and session.opened_ms <= before.died_ms:
            return
        rows.pop(session.agent, None)
        rows[session.agent] = DeathSeries(
            tenant=session.tenant,
            agent=session.agent,
            count=before.count + 1 if before else 1,
            since_ms=before.since_ms if before else now_ms,
            died_ms=now_ms,
            session=session.session,
            host=session.host,
            pid=session.pid,
            job=runs[-1].job,
            handler=runs[-1].handler,
        )
        if len(rows) > AGENTS_MAX:
            del rows[next(iter(rows))]

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        if end.cause is not EndCause.SUCCEEDED or run.tenant not in self._by_tenant:
            return
        session = self._sessions.table[run.session]
        row = self._by_tenant[run.tenant].get(session.agent)
        if row and session.opened_ms > row.since_ms and (session.host, run.handler) == (row.host, row.handler):
            unindex(self._by_tenant, run.tenant, session.agent)

    def dying(self, tenants: Container[str], now_ms: int) -> Iterator[DeathSeries]:
        for tenant, rows in self._by_tenant.items():
            if tenant in tenants:
                yield from (row for row in rows.values() if row.count >= DEATHS_MIN and now_ms < row.died_ms + GAP_MS)


def is_deploy(row: Occurrence, workers: Iterable[Session]) -> bool:
    """Return whether the row has lost only replicas from before its first loss, while new workers have appeared."""
    starts = [entry for entry in row.steps if entry.what == "assigned" and entry.run != row.run]
    first, *later = starts[-row.lost_in_a_row :]
    lost_ms = max(entry.cluster_ms for entry in row.steps if entry.run == first.run)
    were_all_old = all(0 < entry.session_opened_ms <= lost_ms for entry in later)
    return were_all_old and any(worker.opened_ms > first.cluster_ms for worker in workers)
