"""Workers: the sessions that serve jobs, and their free slots.

Rules
  * A worker gets runs only while its session is live and connected, and while it has a free slot.
  * The worker with the fewest runs per slot is chosen. Ties go to the worker that has waited longest since its last
    assignment, and then to the lowest session id.
  * A retry prefers a free worker where it has not failed. A worker that keeps failing backs off (backoff.py).
  * A run that a session has claimed by polling takes no slot.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator

from msgspec.structs import replace

from sidecar.core.coordination.sessions import Session, Sessions
from sidecar.core.jobs.interfaces import JobListener
from sidecar.core.jobs.jobs import Job
from sidecar.core.jobs.runs.assignment import Assignment
from sidecar.core.jobs.runs.commands import ServeJobs
from sidecar.core.jobs.runs.groups import Free, Group, demand_of, fits
from sidecar.core.jobs.runs.rows import Run, RunEnd, Worker
from sidecar.core.jobs.runs.table import Runs
from sidecar.core.kernel.context import Context
from sidecar.core.kernel.part import EndedSession, Handlers
from sidecar.core.kernel.results import Done, Rejected
from sidecar.core.kernel.snapshot import Saved, Table

# A worker's load is its runs per slot times this factor, as an integer. The factor is large enough to keep different
# loads distinct for workers with up to 1,000 slots.
_LOAD_SCALE = 1_000_000_000

WORKERS = Table(13, list[Worker])


class Workers(JobListener):
    def __init__(self, context: Context) -> None:
        super().__init__(context)
        self._sessions = context.part(Sessions)
        self._runs = context.part(Runs)
        self.table = {row.session: row for row in context.stored.rows(WORKERS)}
        # Derived: each session's slots in use, and the sessions of clients that need legacy/level_1.py.
        self._busy = Counter(run.session for run in self._runs.table.values() if not run.claimed)
        self.outdated = {session: None for session, row in self.table.items() if not row.plain_keys}
        self.assignment = Assignment(context, self._free_rank, self.outdated, self.follows_paths, self._is_available)
        for worker in self.table.values():
            self.assignment.join(worker.session, worker.tenant, worker.jobs)

    def handlers(self) -> Handlers:
        return {ServeJobs: self.serve}

    def collect_state(self) -> Saved:
        return {WORKERS: list(self.table.values())}

    def next_deadline_ms(self) -> int | None:
        return self.assignment.next_deadline_ms()

    def end_session(self, ended: EndedSession) -> None:
        if self.table.pop(ended.session, None) is not None:
            self.outdated.pop(ended.session, None)
            self.assignment.leave(ended.session)

    def on_run_started(self, run: Run) -> None:
        if not run.claimed:
            self._busy[run.session] += 1

    def on_run_ended(self, run: Run, end: RunEnd) -> None:
        if not run.claimed:
            self._busy[run.session] -= 1
            if not self._busy[run.session]:
                del self._busy[run.session]
            self.assignment.on_slot_freed(run.session)

    def on_assigned(self, session: str) -> None:
        self.table[session] = replace(self.table[session], assigned=self._context.revision)
        self.assignment.on_assigned(session)

    def serve(self, command: ServeJobs) -> Done | Rejected:
        session = self._sessions.find(command.tenant, command.session)
        if isinstance(session, Rejected):
            return session
        before = self.table.get(session.session)
        self.table[session.session] = Worker(
            session=session.session,
            tenant=session.tenant,
            jobs=command.jobs,
            slots=command.slots,
            assigned=0 if before is None else before.assigned,
            plain_keys=command.plain_keys,
            follows_paths=command.follows_paths,
        )
        # An outdated client forms other keys for effects, so it cannot continue every occurrence.
        if command.plain_keys:
            self.outdated.pop(session.session, None)
        else:
            self.outdated[session.session] = None
        self.assignment.join(session.session, session.tenant, command.jobs)
        return Done(revision=self._context.revision)

    def on_attached(self, session: str) -> None:
        """Make a session available for runs after its stream has connected or reconnected."""
        self.assignment.on_slot_freed(session)

    def on_nodes_returned(self, nodes: list[str]) -> None:
        """Offer work again to the workers of the nodes that the leader can reach again."""
        for session in self.table:
            if self._sessions.table[session].node in nodes:
                self.assignment.on_slot_freed(session)

    def takes_runs(self, session: str) -> bool:
        worker = self.table.get(session)
        return worker is not None and bool(worker.slots and worker.jobs)

    def _is_available(self, session: str) -> bool:
        return self.takes_runs(session) and self._sessions.can_be_given_work(session)

    def follows_paths(self, session: str) -> bool:
        return session in self.table and self.table[session].follows_paths

    def _free_rank(self, session: str) -> Free | None:
        """Return the sort key that puts the least busy worker first, or None if this one cannot take a run now."""
        worker = self.table.get(session)
        busy = self._busy.get(session, 0)
        if worker is None or busy >= worker.slots or not self._sessions.can_be_given_work(session):
            return None
        return (busy * _LOAD_SCALE // worker.slots, worker.assigned, session)

    def list_connected(self, group: Group) -> Iterator[tuple[Session, int]]:
        """Yield the session of each connected worker in a group, with the number of its free slots."""
        for session in group.members:
            slots = self.table[session].slots
            if slots and self._sessions.can_be_given_work(session):
                # A worker that has lowered its slots can have more runs than slots.
                yield self._sessions.table[session], max(0, slots - self._busy.get(session, 0))

    def has_worker(self, job: Job, canary: bool) -> bool:
        """Return whether a connected worker matches the job. ``canary`` selects the canary workers or the others."""
        demand = demand_of(job, canary)
        groups = self.assignment.groups.serving(job.tenant, job.name)
        return any(fits(session, demand) for group in groups for session, _ in self.list_connected(group))

    def counts(self) -> dict[str, tuple[int, int, int]]:
        """Return (connected workers, free slots, runs) for each tenant."""
        found = {tenant: (0, 0, len(tokens)) for tenant, tokens in self._runs.by_tenant.items()}
        for session, worker in self.table.items():
            if worker.slots and self._sessions.can_be_given_work(session):
                tenant = self._sessions.table[session].tenant
                workers, free, runs = found.get(tenant, (0, 0, 0))
                # A worker that has lowered its slots can have more runs than slots.
                found[tenant] = (workers + 1, free + max(0, worker.slots - self._busy.get(session, 0)), runs)
        return found

    def any_stopping(self) -> bool:
        """Return whether a worker that has given up its slots still has a run."""
        busy = (self.table[session] for session in self._runs.by_session if session in self.table)
        return any(not worker.slots for worker in busy)
