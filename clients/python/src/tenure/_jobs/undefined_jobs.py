"""Warns when a handler serves a job that does not exist. With a misspelled name, the handler would never run."""

from __future__ import annotations

import difflib
import logging
from contextlib import suppress

from tenure._base import errors
from tenure._jobs.job_pages import fetch_jobs
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import GET_JOB
from tenure.v1 import job_pb2

log = logging.getLogger("tenure.unknown")

# How many job names to search for similar spellings, and how many to suggest.
CANDIDATES_MAX = 500
SUGGESTIONS_MAX = 3


async def unknown(connection: Connection, job: str) -> str:
    """Return a warning if the job does not exist, or "" if it does. A name that ends in ``*`` is a prefix."""
    if await _exists(connection, job):
        return ""
    suggestions: list[str] = []
    # Search for similar names first among the jobs with the same first letter, and then among all jobs.
    for prefix in (job[:1], ""):
        names = await _list_names(connection, prefix, CANDIDATES_MAX)
        # The job may have been created after the first check.
        matches_prefix = job.endswith("*") and any(name.startswith(job[:-1]) for name in names)
        if matches_prefix or job in names:
            return ""
        if not suggestions:
            suggestions = difflib.get_close_matches(job, names, n=SUGGESTIONS_MAX, cutoff=0.7)
    hint = f"; did you mean {' or '.join(suggestions)}?" if suggestions else ""
    return f"tenant {connection.options.tenant} has no job {job} yet{hint}"


async def log_unknown(connection: Connection, jobs: list[str]) -> None:
    with suppress(errors.TenureError):  # the warning is optional, so skip it if the lookup fails
        for job in jobs:
            if warning := await unknown(connection, job):
                log.warning("%s", warning)


async def _exists(connection: Connection, job: str) -> bool:
    request = job_pb2.GetJobRequest(name=job)
    try:
        if job.endswith("*"):
            return bool(await _list_names(connection, prefix=job[:-1], limit=1))
        await connection.call(GET_JOB, lambda: request, timeout=connection.options.timeout)
    except errors.NotFound:
        return False
    return True


async def _list_names(connection: Connection, prefix: str, limit: int) -> list[str]:
    response = await fetch_jobs(connection, prefix, limit, page_token="", timeout=connection.options.timeout)
    return [job.name for job in response.jobs]
