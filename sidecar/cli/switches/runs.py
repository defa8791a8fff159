"""``tenure runs`` and ``tenure interrupt``: list and stop single runs."""

from __future__ import annotations

from typing import Annotated

from sidecar.cli.switches.scopes import NO_REASON
from sidecar.cli.terminal import calls, job_helpers, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument, Option
from sidecar.cli.terminal.completion import name_completer
from sidecar.cli.terminal.options import Actor, AllTenants, Limit
from sidecar.cli.terminal.stubs import Channel, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.files import times
from sidecar.text import display
from sidecar.text.durations import rounded_duration
from sidecar.text.reasons import in_words


async def fetch_runs(target: Target, channel: Channel, tenant: str, job: str, limit: int = 0) -> list[job_pb2.Run]:
    request = job_pb2.ListRunsRequest(tenant=tenant, job=job)
    return await calls.fetch_all(target, request, "runs", channel, limit=limit)


@calling
async def runs(
    target: Target,
    job: Annotated[
        str, Argument("JOB", help="The job: NAME, or TENANT/NAME.", show_default="all of the tenant's jobs")
    ] = "",
    limit: Limit = 0,
    everywhere: AllTenants = False,
) -> None:
    """List the current runs, with their agent, attempt and remaining time."""
    if job:
        tenant, name = job_helpers.split_name(target, job)
    else:
        tenant = "" if everywhere else target.tenant
        name = ""
    async with target.channel() as channel:
        found = await fetch_runs(target, channel, tenant, name, limit)
    rows = (_run_row(run, everywhere=not tenant) for run in found)
    headings = ("run", "job", "due (UTC)", "attempt", "agent", "host", "session", "state", "left")
    extra = ("host", "agent", "left", "attempt", "state", "session")
    calls.print_list(target, found, headings, rows, empty="no runs are in progress", extra=extra)


def _run_row(run: job_pb2.Run, *, everywhere: bool) -> tuple[object, ...]:
    return (
        run.run_id,
        display.qualified_name(run, run.job, everywhere=everywhere),
        times.rfc3339(run.due_wall_ms),
        run.attempt,
        run.agent or "-",
        run.host or "-",
        run.session_id,
        f"stopping: {in_words(run.interrupt_cause)}" if run.interrupted else "running",
        rounded_duration(run.remaining_ms),
    )


@calling
async def interrupt(
    target: Target,
    run: Annotated[str, Argument("RUN", help="The run's id, from 'tenure runs'.", complete=name_completer("run"))],
    actor: Actor,
    reason: Annotated[str, Option("--reason", help="The reason, for the audit log.")] = NO_REASON,
) -> None:
    """Stop one run. Its occurrence is cancelled and not retried. The job's later occurrences are not affected."""
    request = job_pb2.InterruptRunRequest(
        tenant=target.tenant, run_id=run, actor=actor, reason=reason, request_id=calls.new_request_id()
    )
    response = await calls.send(target, request)
    if target.json:
        target.print(calls.as_dict(response))
        return
    found = response.run
    who = f"{found.agent or 'its agent'} on {found.host or 'an unknown host'}"
    output.line(f"{run} of {found.job}: {who} is interrupted, and has {rounded_duration(found.remaining_ms)} to stop")
    name = display.quote(f"{found.tenant}/{found.job}")
    due = times.rfc3339(found.due_wall_ms)
    output.line(f"  tenure explain {name} {due}{target.connection_flags}")
