""" "Did you mean" suggestions for mistyped names of jobs and leases."""

from __future__ import annotations

import asyncio
from typing import TYPE_CHECKING

import click

from sidecar.cli.terminal import failures, job_helpers
from sidecar.cli.terminal.failures import CliError
from sidecar.cli.terminal.stubs import find_rpc, job_pb2, lease_pb2

if TYPE_CHECKING:
    from sidecar.cli.terminal.target import Target
from sidecar.text import display

# How many job names to fetch for comparison, and how many to suggest.
CANDIDATES_MAX = 500
SUGGESTIONS_MAX = 3
# The commands whose JOB argument can also name a leader.
LEADER_COMMANDS = ("kill", "pause", "drain", "explain")


def add_suggestions(target: Target, error: Exception, job: object) -> CliError | None:
    """Add similar job names to a JOB_NOT_FOUND error. Return None for other errors."""
    failure = failures.explain(error)
    if failure is None or failure.reason != "JOB_NOT_FOUND" or not isinstance(job, str):
        return None
    import grpc
    from tenure._base.errors import TenureError

    tenant, name = job_helpers.split_name(target, job)
    if click.get_current_context().info_name in LEADER_COMMANDS:
        failure.message = f"there is no job or leader {name}"
        failure.todo = "'tenure job ls' lists jobs, and 'tenure lease ls' leaders; use TENANT/NAME for another tenant"
    context = click.get_current_context()
    if context.info_name == "explain" and not context.params.get("key") and not context.params.get("time"):
        command = f"tenure explain --key {display.pasteable(job)}{target.tenant_flag(target.tenant)}"
        failure.todo += f"\nif it is a trigger key:\n{command}"
    try:
        found = asyncio.run(find_similar_names(target, tenant, name))
    # The search for similar names failed. Return no suggestions, so that the user sees the original error.
    except (CliError, TenureError, grpc.RpcError):
        return failure
    if not found:
        return failure

    prefix = f"{tenant}/" if "/" in job else ""
    meant = " or ".join(prefix + each for each in found)
    todo = f"did you mean {meant}? {failure.todo}"
    # Only a lease can match exactly, because find_similar_names leaves out a job of that name.
    if name in found:
        command = target.shell.command_on("lease get", tenant, name)
        todo = f"{name} is a lease, not a job. To see who holds it and who waits:\n{command}"
    return CliError(failure.message, reason=failure.reason, status=failure.status, todo=todo, facts=failure.facts)


async def find_similar_names(target: Target, tenant: str, name: str) -> list[str]:
    """Return similar names of jobs and leases. Search those with the same first letter, then the first page of all."""
    import difflib

    async with target.channel() as channel:
        for prefix in (name[:1], ""):
            request = job_pb2.ListJobsRequest(tenant=tenant, prefix=prefix, page_size=CANDIDATES_MAX)
            response = await find_rpc(channel, request)(request, timeout=target.timeout)
            # The job may have been created since the failed call. Do not suggest the very name that the user typed.
            known = [job.name for job in response.jobs if job.name != name]
            leases = lease_pb2.ListLeasesRequest(tenant=tenant, prefix=prefix, page_size=CANDIDATES_MAX)
            listed = await find_rpc(channel, leases)(leases, timeout=target.timeout)
            known += [lease.name for lease in listed.leases if "/" not in lease.name and lease.name not in known]
            if found := difflib.get_close_matches(name, known, n=SUGGESTIONS_MAX, cutoff=0.7):
                return found
    return []
