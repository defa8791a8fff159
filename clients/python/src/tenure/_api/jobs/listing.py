"""Paged listing of jobs and occurrences, selected by name pattern, state and time.

The sidecar filters by the pattern's literal prefix and by a single state. The client applies the rest.
"""

from __future__ import annotations

import re
import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from datetime import UTC, datetime, timedelta
from fnmatch import fnmatchcase

from tenure._api.jobs.options import OccurrenceInfo, occurrence_info, wall_ms
from tenure._base import errors
from tenure._base.durations import Seconds, seconds
from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import iterate_pages
from tenure.v1 import job_pb2, job_pb2_grpc

PAGE_SIZE_MAX = 1_000
_STATES = {
    name.removeprefix("OCCURRENCE_STATE_").lower(): number for name, number in job_pb2.OccurrenceState.items() if number
}
_UNSUCCESSFUL = ("failed", "skipped", "missed", "cancelled", "unknown")


@dataclass(frozen=True, slots=True)
class OccurrenceFilter:
    job: str  # a name, or a pattern if it contains "*"
    states: tuple[str, ...] = ()
    since_ms: int = 0
    held_only: bool = False
    group: str = ""

    def accepts(self, occurrence: OccurrenceInfo) -> bool:
        if self.states and occurrence.state not in self.states:
            return False
        return matches(occurrence.job, self.job)


def parse_states(state: str | Collection[str] | None) -> tuple[str, ...]:
    states = (state,) if isinstance(state, str) else tuple(state or ())
    for each in states:
        if each not in _STATES:
            message = f"state must be one of {', '.join(_STATES)}, not {each!r}"
            raise errors.InvalidArgument(message, facts={"field": "state"})
    return states


def parse_since(since: datetime | Seconds | None) -> int:
    """Convert a time, or a duration before now, to milliseconds since 1970. None becomes 0."""
    if since is None:
        return 0
    if not isinstance(since, datetime):
        since = datetime.now(UTC) - timedelta(seconds=seconds(since, "since", longest=time.time()))
    return max(wall_ms("since", since), 0)


def matches(name: str, pattern: str) -> bool:
    return name == pattern or fnmatchcase(name, pattern)


def literal_prefix(pattern: str) -> str:
    return re.split(r"[*?\[]", pattern, maxsplit=1)[0]


async def iterate_jobs(
    connection: Connection, pattern: str, page_size: int, timeout: float
) -> AsyncIterator[job_pb2.Job]:
    tenant = connection.options.tenant
    prefix = literal_prefix(pattern)
    request = job_pb2.ListJobsRequest(tenant=tenant, prefix=prefix, page_size=page_size)
    async for page in iterate_pages(connection, job_pb2_grpc.JobServiceStub, request, timeout):
        for job in page.jobs:
            if matches(job.name, pattern):
                yield job


async def iterate_occurrences(
    connection: Connection, wanted: OccurrenceFilter, page_size: int, timeout: float
) -> AsyncIterator[OccurrenceInfo]:
    """Yield the occurrences that ``wanted`` accepts, ordered by job name and then newest first."""
    request = job_pb2.ListOccurrencesRequest(
        tenant=connection.options.tenant,
        page_size=min(page_size, PAGE_SIZE_MAX),
        held_only=wanted.held_only,
        group=wanted.group,
        ended_since_wall_ms=wanted.since_ms,
    )
    if "*" in wanted.job:
        request.job_prefix = literal_prefix(wanted.job)
    else:
        request.job = wanted.job
    # The request can name only one state. Several are filtered below.
    if len(wanted.states) == 1:
        request.state = _STATES[wanted.states[0]]
    async for page in iterate_pages(connection, job_pb2_grpc.JobServiceStub, request, timeout):
        for occurrence in filter(wanted.accepts, map(occurrence_info, page.occurrences)):
            yield occurrence


async def find_occurrence_to_retry(
    connection: Connection, job: str, due: datetime | None, timeout: float
) -> OccurrenceInfo:
    """Return the job's latest unsuccessful occurrence, at ``due`` if that is given. Raises NotFound.

    If ``due`` has occurrences but none is unsuccessful, return one of them anyway. The sidecar then rejects the retry
    and explains why.
    """
    if job.endswith("*"):
        message = f"retry_job continues one occurrence. List those of {job!r} with occurrences(), and retry each one"
        raise errors.InvalidArgument(message, facts={"field": "job"})
    due_ms = None if due is None else wall_ms("due", due)
    at_due: OccurrenceInfo | None = None
    async for occurrence in iterate_occurrences(connection, OccurrenceFilter(job), page_size=100, timeout=timeout):
        if occurrence.job != job:
            continue
        if due_ms is not None and occurrence.due_wall_ms != due_ms:
            continue
        if occurrence.state in _UNSUCCESSFUL:
            return occurrence
        if due is not None:
            at_due = occurrence
    if at_due is not None:
        return at_due
    if due is None:
        message = f"job {job!r} has no occurrence that ended without success"
    else:
        message = f"job {job!r} has no occurrence that was due at {due.isoformat()}"
    raise errors.NotFound(message, reason="OCCURRENCE_NOT_FOUND")
