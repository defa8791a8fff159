"""Counts each replica's failures at each of its handlers. backoff.py decides from them which replicas must wait.

For example, a replica with a wrong password serves the pattern `mail-*`. Three different occurrences fail there in a
row, so its row for `mail-*` moves from `healthy` to `failing`, and other replicas get that work first. It still gets
`report`, which has a row of its own. Its next success at `mail-*` moves the row back.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Iterator
from typing import Annotated

import msgspec
from msgspec.structs import replace

from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, TimelineEntry
from sidecar.core.jobs.reasons import EndCause, parse
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature, Since
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import EndedSession
from sidecar.core.kernel.snapshot import Saved, Table

FAILURES_MIN = 3
# A session can poll for any number of names. Beyond this many, its oldest row is forgotten.
HANDLERS_MAX = 1_000
WHOLE_REPLICA = ""  # the handler of the row that counts all runs of a replica


class HandlerHealth(msgspec.Struct, frozen=True, array_like=True, gc=False):
    session: str  # the replica
    tenant: str
    handler: str  # the job name, or else the longest pattern, under which it got the run
    polled_ms: int = 0  # when it claimed its latest run, or 0 if that run was assigned
    has_succeeded: bool = False
    # The latest occurrences that have failed since the last success, as (job, due_ms, sequence). The row of a
    # whole replica has (handler, 0, 0).
    failed: tuple[tuple[str, int, int], ...] = ()
    since_ms: int = 0  # when the current series of failures, or of successes, began
    failed_ms: int = 0
    delay_ms: int = 0  # 0 unless the replica is failing
    error: str = ""
    succeeded_ms: Annotated[int, Since(Feature.BACKOFF_EVIDENCE)] = 0
    # The times of the latest failures in the series.
    failures_ms: Annotated[tuple[int, ...], Since(Feature.BACKOFF_EVIDENCE)] = ()
    redone: Annotated[bool, Since(Feature.BACKOFF_EVIDENCE)] = False  # work of the series has succeeded elsewhere

    @property
    def job(self) -> str:
        """The job of the latest failure at a handler."""
        return self.failed[-1][0]


REPLICA_HEALTH = Table(44, list[HandlerHealth], since=Feature.REPLICA_BACKOFF)


class ReplicaHealth(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._runs = context.part(Runs)
        self.table: dict[str, dict[str, HandlerHealth]] = {}  # by session and handler
        # Derived: each row is in one of these, by (tenant, handler) and session.
        self.failing: dict[Key, dict[str, HandlerHealth]] = {}
        self.healthy: dict[Key, dict[str, HandlerHealth]] = {}
        for row in context.stored.rows(REPLICA_HEALTH):
            self._put(row)

    def collect_state(self) -> Saved:
        return {REPLICA_HEALTH: [row for rows in self.table.values() for row in rows.values()]}

    def end_session(self, ended: EndedSession) -> None:
        for row in self.table.pop(ended.session, {}).values():
            self._unindex(row)

    def on_run_started(self, run: Run) -> None:
        if not run.handler:
            return
        rows = self.table.get(run.session, {})
        if WHOLE_REPLICA not in rows and self._keeps_evidence:
            self._put(HandlerHealth(run.session, run.tenant, WHOLE_REPLICA))
        row = rows.get(run.handler)
        polled_ms = run.started_ms if run.claimed else 0
        if row is None:
            self._put(HandlerHealth(run.session, run.tenant, run.handler, polled_ms))
        elif row.polled_ms != polled_ms:
            self._put(replace(row, polled_ms=polled_ms))

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        # Evicting at a start could end a backoff in the middle of a pass, after its side queue was checked.
        rows = self.table.get(run.session)
        if rows is not None and len(rows) - (WHOLE_REPLICA in rows) > HANDLERS_MAX:
            self._unindex(rows.pop(next(name for name in rows if name != WHOLE_REPLICA)))

    def on_job_changed(self, job: Job) -> None:
        """End each series of failures to which a job without ``replica_backoff`` has contributed."""
        if job.spec.replica_backoff:
            return
        for handler in (job.name, *(f"{job.name[:length]}*" for length in range(len(job.name) + 1))):
            key = (job.tenant, handler)
            for row in (self.failing.get(key, {}) | self.healthy.get(key, {})).values():
                if row.failed and any(name == job.name for name, _, _ in row.failed):
                    self._forget_failures(row.session, handler)

    def _forget_failures(self, session: str, handler: str) -> None:
        for row in self._of_handler(session, handler):
            if row.handler == handler or (handler, 0, 0) in row.failed:
                self._put(replace(row, failed=(), failures_ms=(), delay_ms=0, error="", redone=False))

    def on_jobs_erased(self, jobs: Collection[Key]) -> None:
        for rows in self.table.values():
            # The row of the whole replica repeats the error of a handler's row.
            errors = [row.error for row in rows.values() if row.error and (row.tenant, row.job) in jobs]
            for row in [each for each in rows.values() if each.error in errors]:
                self._put(replace(row, error=""))

    def count_success(self, run: Run) -> None:
        """Make the replica healthy again, both at this handler and as a whole."""
        now_ms = self._context.now_ms
        for row in self._of_handler(run.session, run.handler):
            healthy = HandlerHealth(row.session, row.tenant, row.handler, row.polled_ms, has_succeeded=True)
            if self._keeps_evidence:
                since_ms = now_ms if row.failed else row.since_ms
                healthy = replace(healthy, since_ms=since_ms, failed_ms=row.failed_ms, succeeded_ms=now_ms)
            self._put(healthy)
        if self._keeps_evidence and run.attempt > 1:
            self._mark_redone(run)

    def _mark_redone(self, run: Run) -> None:
        for entry in list_failures(self._runs.occurrence_of(run)):
            for row in self._of_handler(entry.session, run.handler):
                if row.failed and row.since_ms <= entry.cluster_ms:
                    self._put(replace(row, redone=True))

    def count_failure(self, run: Run, error: str, next_delay_ms: Callable[[HandlerHealth, Run], int]) -> None:
        """Count a failure. ``next_delay_ms`` gets each failing row, still with its previous ``failed_ms``."""
        if not self._counts(run):
            return
        now_ms = self._context.now_ms
        for before in self._of_handler(run.session, run.handler):
            work = (run.handler, 0, 0) if before.handler == WHOLE_REPLICA else (run.job, run.due_ms, run.sequence)
            failed = (*(each for each in before.failed if each != work), work)[-FAILURES_MIN:]
            row = replace(before, failed=failed, since_ms=before.since_ms if before.failed else now_ms, error=error)
            if self._keeps_evidence:
                row = replace(row, failures_ms=(*row.failures_ms, now_ms)[-FAILURES_MIN:])
            # A replica is failing at a handler after FAILURES_MIN different occurrences in a row, and as a whole after
            # as many different handlers. ends.py decides which failures and timeouts count.
            delay_ms = next_delay_ms(row, run) if len(failed) == FAILURES_MIN else 0
            self._put(replace(row, failed_ms=now_ms, delay_ms=delay_ms))

    # ---- reads ---------------------------------------------------------------------------------------------------

    @property
    def _keeps_evidence(self) -> bool:
        return self._context.has(Feature.BACKOFF_EVIDENCE)

    def _counts(self, run: Run) -> bool:
        job = self._jobs.table.get((run.tenant, run.job))
        return job is None or job.spec.replica_backoff

    def failing_at(self, tenant: str, handler: str) -> list[HandlerHealth]:
        """Return the rows that can hold back the handler."""
        rows = list(self.failing.get((tenant, handler), {}).values())
        wholes = self.failing.get((tenant, WHOLE_REPLICA), {}).values()
        return rows + [row for row in wholes if self._has_failed(row.session, handler)]

    def by_handler(self, row: HandlerHealth) -> list[HandlerHealth]:
        """Return the row itself, or for a whole replica those of the handlers that have failed in its series."""
        if row.handler != WHOLE_REPLICA:
            return [row]
        rows = self.table[row.session].values()
        return [each for each in rows if each is not row and each.failed and each.failed_ms >= row.since_ms]

    def against(self, session: str, handler: str) -> list[HandlerHealth]:
        """Return the replica's rows that can hold back the handler. That of the whole replica comes last."""
        rows = self.table.get(session, {})
        own = rows.get(handler)
        # Failing as a whole holds back only the handlers whose latest run has failed there.
        if own is None or not own.failed:
            return []
        return [row for row in (own, rows.get(WHOLE_REPLICA)) if row is not None and row.delay_ms]

    def without_failing(self, tenant: str, handler: str, sessions: Iterable[str]) -> Iterator[str]:
        """Yield the replicas that are failing neither at the handler nor as a whole."""
        at_handler = self.failing.get((tenant, handler), {})
        as_whole = self.failing.get((tenant, WHOLE_REPLICA), {})
        return (name for name in sessions if name not in at_handler and name not in as_whole)

    def of_failing(self, tenant: str, handler: str) -> list[HandlerHealth]:
        """Return the row at the handler of each replica that is failing there or as a whole."""
        names = self.failing.get((tenant, handler), {}) | self.failing.get((tenant, WHOLE_REPLICA), {})
        return [row for name in names if (row := self.table[name].get(handler))]

    def _has_failed(self, session: str, handler: str) -> bool:
        row = self.table[session].get(handler)
        return row is not None and bool(row.failed)

    def is_running(self, row: HandlerHealth) -> bool:
        """Return whether the replica runs the handler. For a whole replica, that is any handler that has failed."""
        runs = filter(self._counts, self._runs.of_session(row.session))
        if row.handler == WHOLE_REPLICA:
            return any(self._has_failed(row.session, run.handler) for run in runs)
        return any(run.handler == row.handler for run in runs)

    # ---- the table -----------------------------------------------------------------------------------------------

    def _of_handler(self, session: str, handler: str) -> list[HandlerHealth]:
        """Return the replica's row at the handler and as a whole, as far as it has them."""
        rows = self.table.get(session, {}) if handler else {}
        return [rows[name] for name in (handler, WHOLE_REPLICA) if name in rows]

    def _put(self, row: HandlerHealth) -> None:
        rows = self.table.setdefault(row.session, {})
        if row.handler in rows and rows[row.handler].delay_ms != row.delay_ms:
            self._unindex(rows[row.handler])
        rows[row.handler] = row
        index = self.failing if row.delay_ms else self.healthy
        index.setdefault((row.tenant, row.handler), {})[row.session] = row

    def _unindex(self, row: HandlerHealth) -> None:
        unindex(self.failing if row.delay_ms else self.healthy, (row.tenant, row.handler), row.session)


def list_failures(row: Occurrence) -> list[TimelineEntry]:
    """Return the entries of the timeline at which an attempt has failed or timed out."""
    return [entry for entry in row.steps if parse(entry.cause).head in (EndCause.FAILED, EndCause.TIMEOUT)]
