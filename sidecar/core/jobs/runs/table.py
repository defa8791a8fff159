"""The table of active runs. starts.py adds a run, and ends.py decides when and how it ends.

Rules
  * A run belongs to one session and has one fencing token. Both never change. Only a command that names both can
    report on the run (``held_by``), so a holder that was replaced cannot change the occurrence any more.
"""

from __future__ import annotations

from itertools import islice
from typing import Any

from msgspec.structs import replace

from sidecar.core.coordination.switches import Switches
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.limits.shared_limits import SharedLimits
from sidecar.core.jobs.occurrence_rows import Occurrence
from sidecar.core.jobs.occurrences import Occurrences
from sidecar.core.jobs.runs.commands import HolderCommand
from sidecar.core.jobs.runs.rows import Run, RunEnd
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.events import Kind
from sidecar.core.kernel.ordering import Key, unindex
from sidecar.core.kernel.part import Part
from sidecar.core.kernel.results import Reason, Rejected, reject
from sidecar.core.kernel.snapshot import Saved, Table

RUNS = Table(12, list[Run])


class Runs(Part):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._switches = context.part(Switches)
        self._shared_limits = context.part(SharedLimits)
        self._occurrences = context.part(Occurrences)
        self.table: dict[str, Run] = {}
        # Derived indexes, which map fencing tokens to run ids.
        self.by_session: dict[str, dict[int, str]] = {}
        self._by_job: dict[Key, dict[int, str]] = {}
        self.by_tenant: dict[str, dict[int, str]] = {}
        # Each session's run ids by idempotency key, for ``owner_of_key``. A session's entry is built only when the
        # session first begins an idempotency record.
        self._by_key: dict[str, dict[str, str]] = {}
        for run in context.stored.rows(RUNS):
            self._add(run)

    def collect_state(self) -> Saved:
        return {RUNS: list(self.table.values())}

    def start(self, run: Run) -> None:
        self._add(run)
        for listener in self._context.overriding(JobListener, "on_run_started"):
            listener.on_run_started(run)
        self.emit(Kind.RUN_ASSIGNED, run)

    def put(self, run: Run) -> Run:
        """Replace the row of an active run, and return it."""
        self.table[run.run] = run
        return run

    def end(self, run: Run, end: RunEnd, reason: str = "") -> None:
        """Remove the run. The caller must then update the occurrence."""
        self._remove(run)
        self.emit(Kind.RUN_ENDED, run, cause=end.cause.value, reason=reason)
        for listener in self._context.overriding(JobListener, "on_run_ended"):
            listener.on_run_ended(run, end)
        if run.interrupt_switch:
            self._switches.run_ended(run.interrupt_switch, acknowledged=end.acknowledged)

    def share_grant(self, run_id: str) -> None:
        if run := self.table.get(run_id):
            self.put(replace(run, grant_shared=True))

    def held_by(self, command: HolderCommand) -> Run | Rejected:
        """Return the run that the command names, or a rejection if the caller does not hold it."""
        run = self.table.get(command.run)
        if run is None or run.tenant != command.tenant:
            return run_not_found(command.run)
        if run.token == command.token and run.session == command.session:
            return run
        whose = "belongs to another session" if run.token == command.token else f"has token {run.token}"
        return reject(Reason.RUN_STALE, f"run {run.run} {whose}", run=run.run, token=run.token, holder=run.session)

    def occurrence_of(self, run: Run) -> Occurrence:
        return self._occurrences.table[(run.tenant, run.job, run.due_ms, run.sequence)]

    # ---- reads ---------------------------------------------------------------------------------------------------

    def page(self, tenant: str, job: str, after: int, limit: int) -> list[Run]:
        """Return a page of runs, sorted by fencing token."""
        tokens = self._by_job.get((tenant, job), {}) if job else self.by_tenant.get(tenant, {})
        later = (self.table[name] for token, name in tokens.items() if token > after)
        return list(islice(later, limit))

    def of_job(self, job: Key) -> list[Run]:
        return [self.table[name] for name in self._by_job.get(job, {}).values()]

    def of_session(self, session: str) -> list[Run]:
        return [self.table[name] for name in self.by_session.get(session, {}).values()]

    def owner_of_key(self, session: str, key: str) -> Run | None:
        """Return the session's run that the record key ``key`` belongs to, or None.

        The record key must start with the run's idempotency key, followed by "-" or "/". The longest match wins.
        """
        if session not in self.by_session:
            return None
        if session not in self._by_key:
            self._by_key[session] = {self._occurrences.key_of(run): run.run for run in self.of_session(session)}
        runs = self._by_key[session]
        for end in reversed(range(1, len(key))):
            if key[end] in "-/" and key[:end] in runs:
                return self.table[runs[key[:end]]]
        return None

    def count_of_job(self, tenant: str, job: str) -> int:
        return len(self._by_job.get((tenant, job), {}))

    def count_in_scope(self, tenant: str, job: str) -> int:
        """Return the number of runs in the scope of a switch."""
        if job:
            return self.count_of_job(tenant, job)
        if tenant:
            return len(self.by_tenant.get(tenant, {}))
        return len(self.table)

    # ---- the table -----------------------------------------------------------------------------------------------

    def _add(self, run: Run) -> None:
        self.table[run.run] = run
        self.by_session.setdefault(run.session, {})[run.token] = run.run
        if run.session in self._by_key:  # ``owner_of_key`` builds this index on demand.
            self._by_key[run.session][self._occurrences.key_of(run)] = run.run
        self._by_job.setdefault((run.tenant, run.job), {})[run.token] = run.run
        self.by_tenant.setdefault(run.tenant, {})[run.token] = run.run
        self._shared_limits.count(run.tenant, run.limits, 1)

    def _remove(self, run: Run) -> None:
        del self.table[run.run]
        unindex(self.by_session, run.session, run.token)
        if run.session in self._by_key:  # ``owner_of_key`` builds this index on demand.
            self._unindex_key(run)
        unindex(self._by_job, (run.tenant, run.job), run.token)
        unindex(self.by_tenant, run.tenant, run.token)
        self._shared_limits.count(run.tenant, run.limits, -1)

    def _unindex_key(self, run: Run) -> None:
        """Remove a run from its session's index of idempotency keys. The run must already have left ``by_session``."""
        runs_by_key = self._by_key[run.session]
        remaining_runs = self.by_session.get(run.session)
        if remaining_runs is None:
            del self._by_key[run.session]
            return
        runs_by_key.pop(self._occurrences.key_of(run), None)
        # A backfill shares its idempotency key with the scheduled occurrence, so the key just removed may still belong
        # to another run of this session. Drop the session's index, so that it is rebuilt on its next use.
        if len(runs_by_key) != len(remaining_runs):
            del self._by_key[run.session]

    def emit(self, kind: Kind, run: Run, **facts: Any) -> int:
        facts |= {"session": run.session, "token": run.token, "attempt": run.attempt, "run": run.run}
        return self._context.emit(kind, run.tenant, run.job, due_ms=run.due_ms, sequence=run.sequence, **facts)


def run_not_found(run: str) -> Rejected:
    message = f"there is no run {run}: it has ended, or never was"
    return reject(Reason.RUN_NOT_FOUND, message, run=run)
