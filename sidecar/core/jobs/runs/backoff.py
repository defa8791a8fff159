"""Decides from replica_health.py which attempts a failing replica must wait for, and whether it is to blame.

Example: replica A has a wrong API key, and fails every run at once. It always has a free slot, so it would get most of
the work and use up its attempts. But replica B succeeds at the same handler, which shows that A is broken. So A gets
only one run at a time, after ever longer delays. If B failed too, the cause could be an outage, and A is not blamed.

Rules
  * A failing replica backs off only while it has a *substitute* (assignment.py): a healthier replica that could run the
    occurrence, and is not stuck or draining. A replica is healthier if it is not failing, or has succeeded at the
    handler since these failures began. So two replicas never wait for each other.
  * A replica that backs off gets one such run at a time, each a delay after its last failure. Retries wait longer
    (``AttemptKind``), so first attempts go first. The delay doubles when a run fails that had waited for it.
  * *Evidence* is a *witness*, which has not failed since these failures began, and has succeeded since or is running
    the handler. Against a whole replica, any run counts that started with or after the failures. That witness must
    serve or have run one of the latest handlers that failed, because other agents do not share an outage.
  * One bad input fails everywhere, and must not release a broken replica for good. So a replica is a witness again
    once it has only succeeded since before the latest ``FAILURES_MIN`` failures. And once evidence has raised the
    delay beyond ``UNPROVEN_MAX_MS``, a success since the first failure counts unless its replica has stopped trying
    after a failure.
  * Without evidence, a broken replica looks like an outage or like bad inputs. Only last retries then wait beyond
    ``UNPROVEN_MAX_MS`` after the first failure. They are *rationed*: each waits until the replica runs none of that
    work, and for a pause as long as the failures have lasted, up to ``DELAY_MAX_MS``. So the pauses double.
  * A job with a single attempt needs no evidence, and waits whenever the handler has worked elsewhere.
  * A replica is *to blame* once work that failed there has succeeded elsewhere, and a witness has succeeded.
  * A job is exempt while one of its occurrences has used half of its time to start (assignment.py).
  * A job without ``replica_backoff`` is always exempt. Its failures do not count, not even earlier ones, and no other
    job waits for its runs to end (replica_health.py).

Terms
  * A replica is *stuck* while it reports a stall that concerns no lease.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Iterator
from enum import IntEnum
from itertools import chain

from sidecar.core.coordination.stalls import Stalls
from sidecar.core.jobs.jobs import Job, Jobs
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.runs.replica_health import WHOLE_REPLICA, HandlerHealth, ReplicaHealth
from sidecar.core.jobs.runs.rows import Run
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.jobs.specification import Delivery
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature
from sidecar.core.kernel.part import Part

DELAY_MIN_MS = 1_000
DELAY_MAX_MS = 600_000
UNPROVEN_MAX_MS = 30_000
# Runs that were assigned together start shortly before the first of them fails.
START_SLACK_MS = 5_000


class AttemptKind(IntEnum):
    """The kind of attempt that a failing replica would use up."""

    FIRST_ATTEMPT = 0
    RETRY = 1
    LAST_RETRY = 2
    ONLY_ATTEMPT = 3


class Backoff(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._jobs = context.part(Jobs)
        self._runs = context.part(Runs)
        self._stalls = context.part(Stalls)
        self._health = context.part(ReplicaHealth)
        self.served: dict[str, Container[str]] = {}  # Derived by assignment.py: the handlers of each worker.
        self._likely_witness = ""  # Searches start here, because one witness usually speaks against many replicas.

    @property
    def _needs_evidence(self) -> bool:
        return self._context.has(Feature.BACKOFF_EVIDENCE)

    def next_delay_ms(self, row: HandlerHealth, run: Run) -> int:
        """Return the delay of a failing replica at which this run has just failed."""
        if not row.delay_ms:
            return DELAY_MIN_MS
        has_waited = run.started_ms >= self.next_run_ms(row, AttemptKind.FIRST_ATTEMPT)
        if not has_waited:
            return row.delay_ms
        job = self._jobs.table.get((run.tenant, run.job))
        needs_evidence = self._needs_evidence and not (job is not None and _has_single_attempt(job))
        if self.has_evidence(row) if needs_evidence else any(self.proven(row.tenant, row.handler)):
            return min(2 * row.delay_ms, DELAY_MAX_MS)
        # An outage that all replicas share leaves no long delays behind.
        return min(2 * row.delay_ms, UNPROVEN_MAX_MS) if needs_evidence else row.delay_ms

    # ---- evidence ---------------------------------------------------------------------------------------------------

    def has_evidence(self, row: HandlerHealth) -> bool:
        return self._has_witness(row, self._is_evidence)

    def _has_witness(self, row: HandlerHealth, is_evidence: Callable[[HandlerHealth, HandlerHealth], bool]) -> bool:
        others = self._health.healthy.get((row.tenant, row.handler), {})
        likely = others.get(self._likely_witness)
        for other in chain([likely] if likely else [], others.values()):
            if is_evidence(other, row) and self._shares_work(other, row):
                self._likely_witness = other.session
                return True
        return False

    def _shares_work(self, other: HandlerHealth, row: HandlerHealth) -> bool:
        if row.handler != WHOLE_REPLICA:
            return True
        served = self.served.get(other.session, ())
        has_run = self._health.table[other.session]
        return any(handler in served or handler in has_run for handler, _, _ in row.failed)

    def _is_evidence(self, other: HandlerHealth, row: HandlerHealth) -> bool:
        return self._has_succeeded_since(other, row) or (_is_witness(other, row) and self._is_trying(other, row))

    def _has_succeeded_since(self, other: HandlerHealth, row: HandlerHealth) -> bool:
        """Return whether a success of the other replica is evidence."""
        if other.succeeded_ms <= row.since_ms:
            return False
        has_lasted = row.delay_ms > UNPROVEN_MAX_MS
        return _is_witness(other, row) or (has_lasted and (not other.failed or self._is_trying(other, row)))

    def _is_trying(self, other: HandlerHealth, row: HandlerHealth) -> bool:
        is_whole = row.handler == WHOLE_REPLICA
        for run in self._runs.of_session(other.session):
            if run.started_ms >= row.since_ms - START_SLACK_MS if is_whole else run.handler == row.handler:
                return not self.is_stuck(other.session)
        return False

    def is_to_blame(self, row: HandlerHealth) -> bool:
        if not self._needs_evidence:
            return any(not other.failed for other in self.proven(row.tenant, row.handler))
        return row.redone and self._has_witness(row, self._has_succeeded_since)

    def proven(self, tenant: str, handler: str) -> Iterator[HandlerHealth]:
        """Yield, in any order, the replicas that are neither failing nor stuck, and have succeeded or are running."""
        for row in self._health.healthy.get((tenant, handler), {}).values():
            if not self.is_stuck(row.session) and (row.has_succeeded or self._health.is_running(row)):
                yield row

    def is_stuck(self, session: str) -> bool:
        return any(not stall.lease for stall in self._stalls.table.get(session, ()))

    def is_polling(self, row: HandlerHealth) -> bool:
        """Return whether the replica still seems to poll for the handler. A session does not announce that it stops."""
        is_recent = self._context.now_ms < row.polled_ms + DELAY_MAX_MS
        return bool(row.polled_ms) and (is_recent or self._health.is_running(row))

    # ---- waits ------------------------------------------------------------------------------------------------------

    def holds_back(self, rows: list[HandlerHealth], kind: AttemptKind) -> bool:
        """Return whether the rows ``against`` a replica that has a substitute keep such an attempt from it now.

        A start can add evidence in the middle of a pass, after the side queues were checked. So more evidence must
        never release an attempt.
        """
        # The delay of the whole replica caps that of the handler, except where no retry would follow.
        if len(rows) > 1 and kind is not AttemptKind.ONLY_ATTEMPT and not self.must_wait(rows[-1], kind):
            return False
        return any(self.must_wait(row, kind) and self.backs_off(row, kind) for row in rows)

    def backs_off(self, row: HandlerHealth, kind: AttemptKind) -> bool:
        """Return whether a failing replica that has a substitute backs off from such attempts."""
        if not self._needs_evidence or self._context.now_ms < self._unproven_until_ms(row, kind):
            return True
        if self._is_rationed(kind) and self._health.is_running(row):
            return True
        if kind is AttemptKind.ONLY_ATTEMPT and any(self.proven(row.tenant, row.handler)):
            return True
        return self.has_evidence(row)

    def _is_rationed(self, kind: AttemptKind) -> bool:
        return kind is AttemptKind.LAST_RETRY and self._context.has(Feature.LAST_RETRIES)

    def _unproven_until_ms(self, row: HandlerHealth, kind: AttemptKind) -> int:
        """Return when a wait without evidence ends. A lead of milliseconds lets first attempts go first."""
        until_ms = row.since_ms + UNPROVEN_MAX_MS - (2, 1, 0, 2)[kind]
        return max(until_ms, row.failed_ms + _pause_ms(row)) if self._is_rationed(kind) else until_ms

    def must_wait(self, row: HandlerHealth, kind: AttemptKind) -> bool:
        """Return whether a replica that backs off gets no such attempt now."""
        return self._context.now_ms < self.next_run_ms(row, kind) or self._health.is_running(row)

    def next_run_ms(self, row: HandlerHealth, kind: AttemptKind) -> int:
        wait_ms = row.delay_ms
        if kind is AttemptKind.RETRY:
            wait_ms *= 2
        elif kind is AttemptKind.LAST_RETRY and self._needs_evidence:
            wait_ms = max(4 * wait_ms, DELAY_MAX_MS)
        elif kind is AttemptKind.LAST_RETRY:
            wait_ms += DELAY_MAX_MS
        return row.failed_ms + wait_ms

    def list_wakeups_ms(self, tenant: str, handler: str, kind: AttemptKind) -> Iterator[int]:
        """Yield the times at which a failing replica may stop waiting for such an attempt."""
        for row in self._health.failing_at(tenant, handler):
            yield self.next_run_ms(row, kind)
            if self._needs_evidence:
                yield self._unproven_until_ms(row, kind)

    def attempt_kind(self, row: Occurrence, job: Job) -> AttemptKind:
        if self._needs_evidence and _has_single_attempt(job):
            return AttemptKind.ONLY_ATTEMPT
        if row.state is not OccurrenceState.RETRYING:
            return AttemptKind.FIRST_ATTEMPT
        is_last = row.attempts_counted > 0 and row.attempts_counted + 1 >= job.spec.retry.attempts_max
        return AttemptKind.LAST_RETRY if is_last else AttemptKind.RETRY


def _pause_ms(row: HandlerHealth) -> int:
    return min(row.failed_ms - row.since_ms, DELAY_MAX_MS)


def _has_single_attempt(job: Job) -> bool:
    retry = job.spec.retry
    return retry.attempts_max == 1 or not retry.on_failure or job.spec.delivery is Delivery.AT_MOST_ONCE


def _is_witness(other: HandlerHealth, row: HandlerHealth) -> bool:
    if other.failed_ms < row.since_ms:
        return True
    return not other.failed and bool(row.failures_ms) and other.since_ms < row.failures_ms[0]
