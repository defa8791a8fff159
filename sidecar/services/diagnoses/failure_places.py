"""Finds out whether all failures of a problem were on one replica. That is a hint, which blames nobody."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, filterfalse, islice, takewhile

from tenure.v1.overview_pb2 import JobCause

from sidecar.core.jobs.occurrence_rows import TIMELINE_MAX, Occurrence, OccurrenceState
from sidecar.core.jobs.runs.replica_health import list_failures
from sidecar.core.machine import Machine
from sidecar.services.diagnoses.health import JobHealth
from sidecar.text.replicas import name_replica

SAMPLE_MAX = 200  # occurrences


def describe_place(machine: Machine, members: Sequence[JobHealth]) -> str:
    """Return a clause such as "; all 9 failures were on one replica, shop on vm (pid 7)", or ""."""
    first = members[0]
    if first.cause != JobCause.JOB_CAUSE_FAILED or not first.about or first.about.state is not OccurrenceState.FAILED:
        return ""
    rows = list(islice(chain.from_iterable(_list_failed(machine, each) for each in members), SAMPLE_MAX))
    failures = {entry.run: entry.session for row in rows for entry in list_failures(row) if entry.run}
    sessions = set(failures.values())
    is_only_replica = sessions == {worker.session for worker in machine.workers_serving(first.job)}
    start = next((each for row in rows for each in row.steps if each.what == "assigned" and each.run in failures), None)
    if start is None or len(failures) < 2 or len(sessions) > 1 or is_only_replica:
        return ""
    is_complete = len(rows) < SAMPLE_MAX and all(len(row.steps) < TIMELINE_MAX for row in rows)
    replica = name_replica(start.agent, start.host, start.pid, start.session)
    return f"; all {len(failures)} {'' if is_complete else 'sampled '}failures were on one replica, {replica}"


def _list_failed(machine: Machine, health: JobHealth) -> Iterator[Occurrence]:
    recent = takewhile(lambda row: row.ended_wall_ms >= health.since_ms, machine.walk_failures(health.job))
    return filterfalse(machine.is_rejected, recent)
