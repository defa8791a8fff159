"""Standings: how each replica has fared at each of its handlers, and the backoff of one that keeps failing.

Rules
  * A replica is *failing* at a handler once ``FAILURES_MIN`` different occurrences in a row have failed or timed out
    there. Its next success ends that. ends.py decides which ends count.
  * A failing replica backs off only while another replica could run the occurrence, is not
    stuck, draining or failing, and has succeeded at the handler or is running it.
  * It then gets one run of the handler at a time, each a delay after its last failure. Retries wait longer (``Stake``),
    so first attempts go first.
  * The delay doubles when a run fails that had waited for it, unless the handler works nowhere else. So an outage that
    all replicas share leaves no long delays behind.
  * A job is exempt while one of its occurrences has used half of its time to start (assignment.py).

Terms
  * A *replica* is a session. A *handler* is the job name, or else the longest pattern, under which it got the run.
  * A replica is *stuck* while it reports a stall that concerns no lease.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import IntEnum

import msgspec
from msgspec.structs import replace

from sidecar.core.coordination.stalls import Stalls
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import EndedSession
from sidecar.core.kernel.snapshot import Saved, Table

FAILURES_MIN = 3
DELAY_MIN_MS = 1_000
DELAY_MAX_MS = 600_000
# A session can poll for any number of names. Beyond this many, its oldest standing is forgotten.
HANDLERS_MAX = 1_000


class Stake(IntEnum):
    """The kind of attempt that a failing replica would use up."""

    FIRST_ATTEMPT = 0
    RETRY = 1
    LAST_RETRY = 2


class Standing(msgspec.Struct, frozen=True, array_like=True, gc=False):
    session: str
    tenant: str
    handler: str
    polled_ms: int = 0  # when it claimed its latest run, or 0 if that run was assigned
    has_succeeded: bool = False
    # The other fields describe the failures since the last success.
    failed: tuple[tuple[str, int, int], ...] = ()  # the latest occurrences, as (job, due_ms, sequence)
    since_ms: int = 0
    failed_ms: int = 0
    delay_ms: int = 0  # 0 unless the replica is failing
    error: str = ""

    @property
    def job(self) -> str:
        """The job of the latest failure."""
        return self.failed[-1][0]

    def next_run_ms(self, stake: Stake) -> int:
        return self.failed_ms + self.delay_ms + (0, self.delay_ms, DELAY_MAX_MS)[stake]


STANDINGS = Table(44, list[Standing], since=Feature.REPLICA_BACKOFF)


class Standings(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._runs = context.part(Runs)
        self._stalls = context.part(Stalls)
        self.table: dict[str, dict[str, Standing]] = {}  # by session and handler
        # Derived: each row is in one of these, by (tenant, handler) and session.
        self.failing: dict[Key, dict[str, Standing]] = {}
        self._sound: dict[Key, dict[str, Standing]] = {}
        for row in context.stored.rows(STANDINGS):
            self._put(row)

    def collect_state(self) -> Saved:
        return {STANDINGS: [row for rows in self.table.values() for row in rows.values()]}

    def end_session(self, ended: EndedSession) -> None:
        for row in self.table.pop(ended.session, {}).values():
            self._unindex(row)

    def on_run_started(self, run: Run) -> None:
        if not run.handler:
            return
        row = self._of_run(run)
        polled_ms = run.started_ms if run.claimed else 0
        if row is None:
            self._put(Standing(run.session, run.tenant, run.handler, polled_ms))
        elif row.polled_ms != polled_ms:
            self._put(replace(row, polled_ms=polled_ms))

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        # Evicting at a start could end a backoff in the middle of a pass, after its side queue was checked.
        rows = self.table.get(run.session)
        if rows is not None and len(rows) > HANDLERS_MAX:
            self._unindex(rows.pop(next(iter(rows))))

    def count_success(self, run: Run) -> None:
        row = self._of_run(run)
        if row is not None and (row.failed or not row.has_succeeded):
            self._put(Standing(row.session, row.tenant, row.handler, row.polled_ms, has_succeeded=True))

    def count_failure(self, run: Run, error: str) -> None:
        row = self._of_run(run)
        if row is None:
            return
        occurrence = (run.job, run.due_ms, run.sequence)
        failed = (*(each for each in row.failed if each != occurrence), occurrence)[-FAILURES_MIN:]
        delay_ms = self._next_delay_ms(row, run) if len(failed) == FAILURES_MIN else 0
        now_ms = self._context.now_ms
        since_ms = row.since_ms if row.failed else now_ms
        self._put(replace(row, failed=failed, since_ms=since_ms, failed_ms=now_ms, delay_ms=delay_ms, error=error))

    def _next_delay_ms(self, row: Standing, run: Run) -> int:
        if not row.delay_ms:
            return DELAY_MIN_MS
        has_waited = run.started_ms >= row.next_run_ms(Stake.FIRST_ATTEMPT)
        if has_waited and any(self.proven(row.tenant, row.handler)):
            return min(2 * row.delay_ms, DELAY_MAX_MS)
        return row.delay_ms

    # ---- reads ---------------------------------------------------------------------------------------------------

    def proven(self, tenant: str, handler: str) -> Iterator[Standing]:
        """Yield, in any order, the replicas that are neither failing nor stuck, and have succeeded or are running."""
        for row in self._sound.get((tenant, handler), {}).values():
            if not self.is_stuck(row.session) and (row.has_succeeded or self.is_running(row)):
                yield row

    def is_stuck(self, session: str) -> bool:
        return any(not stall.lease for stall in self._stalls.table.get(session, ()))

    def is_running(self, row: Standing) -> bool:
        return any(run.handler == row.handler for run in self._runs.of_session(row.session))

    def is_polling(self, row: Standing) -> bool:
        """Return whether the replica still seems to poll for the handler. A session does not announce that it stops."""
        return bool(row.polled_ms) and (self._context.now_ms < row.polled_ms + DELAY_MAX_MS or self.is_running(row))

    def must_wait(self, row: Standing, stake: Stake) -> bool:
        """Return whether a replica that backs off gets no such attempt now."""
        return self._context.now_ms < row.next_run_ms(stake) or self.is_running(row)

    # ---- the table -----------------------------------------------------------------------------------------------

    def _of_run(self, run: Run) -> Standing | None:
        rows = self.table.get(run.session)
        return None if rows is None else rows.get(run.handler)

    def _put(self, row: Standing) -> None:
        rows = self.table.setdefault(row.session, {})
        if row.handler in rows:
            self._unindex(rows[row.handler])
        rows[row.handler] = row
        index = self.failing if row.delay_ms else self._sound
        index.setdefault((row.tenant, row.handler), {})[row.session] = row

    def _unindex(self, row: Standing) -> None:
        unindex(self.failing if row.delay_ms else self._sound, (row.tenant, row.handler), row.session)


def stake_of(row: Occurrence, job: Job) -> Stake:
    if row.state is not OccurrenceState.RETRYING:
        return Stake.FIRST_ATTEMPT
    is_last = row.attempts_counted > 0 and row.attempts_counted + 1 >= job.spec.retry.attempts_max
    return Stake.LAST_RETRY if is_last else Stake.RETRY
