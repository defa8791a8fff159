"""The rule by which a failing replica backs off, computed from stored rows without the product's indexes or queues."""

from __future__ import annotations

from collections.abc import Iterable

from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceState
from sidecar.core.jobs.runs import standings
from sidecar.core.jobs.runs.groups import demand_of, fits
from sidecar.core.machine import Machine


def find_handler(served: Iterable[str], job: str) -> str:
    matching = [name for name in served if name == job or (name.endswith("*") and job.startswith(name[:-1]))]
    return job if job in matching else max(matching, key=len, default="")


def is_failing(machine: Machine, session: str, job: str) -> bool:
    """Return whether a session is failing at a handler that matches the job."""
    rows = machine._context.part(standings.Standings).table.get(session, {})
    return bool(find_handler((name for name, row in rows.items() if row.delay_ms), job))


def is_backing_off(machine: Machine, session: str, row: Occurrence) -> bool:
    """Return whether its backoff keeps a worker from starting the occurrence now."""
    table = machine._context.part(standings.Standings).table
    handler = find_handler(machine._workers.table[session].jobs, row.job)
    own = table.get(session, {}).get(handler)
    if own is None or len(own.failed) < standings.FAILURES_MIN:
        return False
    wait_ms = own.delay_ms
    if row.state is OccurrenceState.RETRYING:
        attempts_left = machine._jobs.table[row.tenant, row.job].spec.retry.attempts_max - row.attempts_counted
        wait_ms += standings.DELAY_MAX_MS if row.attempts_counted and attempts_left <= 1 else own.delay_ms
    if machine._context.now_ms - own.failed_ms >= wait_ms and not _is_running(machine, own):
        return False
    if any(_is_urgent(machine, each) for each in machine._occurrences.unfinished((row.tenant, row.job))):
        return False
    return any(_can_substitute(machine, rows[handler], row) for rows in table.values() if handler in rows)


def _is_running(machine: Machine, replica: standings.Standing) -> bool:
    return any((run.session, run.handler) == (replica.session, replica.handler) for run in machine._runs.table.values())


def _is_urgent(machine: Machine, row: Occurrence) -> bool:
    return row.has_deadline and row.wait is None and machine._context.now_ms >= (row.ready_ms + row.start_by_ms) // 2


def _can_substitute(machine: Machine, other: standings.Standing, row: Occurrence) -> bool:
    is_stuck = "" in [stall.lease for stall in machine.stalls.get(other.session, ())]
    if other.tenant != row.tenant or is_stuck or len(other.failed) >= standings.FAILURES_MIN:
        return False
    worker = machine.worker(other.session)
    if row.needs_paths and not (worker and worker.follows_paths):
        return False
    if row.needs_plain_keys and worker and not worker.plain_keys:
        return False
    is_running = _is_running(machine, other)
    polls = other.polled_ms > 0 and (is_running or machine._context.now_ms - other.polled_ms < standings.DELAY_MAX_MS)
    serves = worker is not None and worker.slots > 0 and other.handler in worker.jobs
    if not polls and not (serves and machine._sessions.can_be_given_work(other.session)):
        return False
    demand = demand_of(machine._jobs.table[row.tenant, row.job], row.canary)
    return (other.has_succeeded or is_running) and fits(machine._sessions.table[other.session], demand)
