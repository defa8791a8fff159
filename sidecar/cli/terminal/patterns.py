"""Shell-style patterns for job names, such as ``digest-*``.

The sidecar filters by the pattern's literal prefix, and the CLI matches the rest. A job name may itself contain ``?``,
``[`` or ``*``, so an existing job with exactly that name takes precedence over the pattern.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from fnmatch import fnmatchcase
from typing import Annotated

from sidecar.cli.terminal import calls, failures, job_helpers
from sidecar.cli.terminal.commands import Argument
from sidecar.cli.terminal.completion import name_completer
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target

_WILDCARD = re.compile(r"[*?\[]")

JobOrPattern = Annotated[
    str,
    Argument(
        "JOB",
        help="The job: NAME, or TENANT/NAME. A quoted pattern such as 'digest-*' selects many jobs.",
        complete=name_completer("job"),
    ),
]


@dataclass(frozen=True)
class Selection:
    """One job, or all jobs of a tenant whose names match a pattern."""

    tenant: str
    name: str
    is_pattern: bool

    def __str__(self) -> str:
        return f"{self.tenant}/{self.name}"

    @property
    def prefix(self) -> str:
        """The text that every selected name starts with."""
        return _WILDCARD.split(self.name, maxsplit=1)[0] if self.is_pattern else self.name

    def matches(self, name: str) -> bool:
        return fnmatchcase(name, self.name) if self.is_pattern else name == self.name


def has_wildcard(text: str) -> bool:
    return _WILDCARD.search(text) is not None


async def select(target: Target, channel: Channel, argument: str) -> Selection:
    """Parse a JOB argument. Call the sidecar only if the argument could be either a name or a pattern."""
    tenant, name = job_helpers.split_name(target, argument)
    if not has_wildcard(name):
        return Selection(tenant, name, is_pattern=False)
    if name.endswith("*"):  # No job's name can end with "*".
        return Selection(tenant, name, is_pattern=True)
    is_job_name = await _exists(target, channel, tenant, name)
    return Selection(tenant, name, is_pattern=not is_job_name)


async def list_jobs(target: Target, channel: Channel, selection: Selection) -> list[job_pb2.Job]:
    """Return the selected jobs, ordered by name."""
    request = job_pb2.ListJobsRequest(tenant=selection.tenant, prefix=selection.prefix)
    return [job for job in await calls.fetch_all(target, request, "jobs", channel) if selection.matches(job.name)]


async def _exists(target: Target, channel: Channel, tenant: str, name: str) -> bool:
    import grpc

    try:
        await job_helpers.get_job(target, channel, tenant, name)
    except grpc.RpcError as error:
        failure = failures.explain_call(error)
        if failure is None or failure.reason not in ("JOB_NOT_FOUND", "NAME_INVALID"):
            raise
        return False
    return True
