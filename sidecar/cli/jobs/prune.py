"""``tenure job prune``: delete jobs that were removed from the agents' code or from a job file."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from typing import Annotated

import click

from sidecar.cli import limits
from sidecar.cli.jobs import budget_changes
from sidecar.cli.jobs.commands import source_label
from sidecar.cli.terminal import calls, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.dry_runs import DryRuns, reason_of
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.job_helpers import DryRun
from sidecar.cli.terminal.options import Actor
from sidecar.cli.terminal.stubs import Channel, budget_pb2, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display


@calling
async def prune(
    target: Target,
    actor: Actor,
    file: Annotated[
        list[str] | None,
        Option(
            "-f",
            "--file",
            metavar="FILE",
            help="Delete the jobs that were applied from this file and are no longer in it.",
        ),
    ] = None,
    dry_run: DryRun = False,
    yes: Annotated[bool, Option("--yes", help="Do not ask for confirmation.")] = False,
) -> None:
    """Delete jobs that were defined in code and that no connected agent defines any more.

    With -f, delete the jobs that were removed from that file instead. Start the new agents, or apply the new file,
    first. Agents that are only temporarily down define their jobs again when they reconnect. Deleting a job
    cancels its waiting occurrences. Protected jobs are deleted only with -f, by an operator.
    """
    from sidecar.files import job_files

    located, limits_wanted, budgets_wanted = job_files.load_all(file, target.tenant) if file else ([], [], [])
    wanted = {each.name for each in located}
    named_tenants = {each.definition.tenant for each in located} | {limit.tenant for limit in limits_wanted}
    tenants = sorted(named_tenants - {""}) or [target.tenant]

    async with target.channel() as channel:
        requests = [job_pb2.ListJobsRequest(tenant=tenant) for tenant in tenants]
        jobs = [job for each in requests for job in await calls.fetch_all(target, each, "jobs", channel)]
        if file:
            sources = {source_label(each) for each in file}
            # Children first, because a budget cannot be deleted while it is a parent.
            budgets = budget_changes.parents_first(await budget_changes.fetch_budgets(target, channel))[::-1]
            known_sources = sorted(({job.source for job in jobs} | {budget.source for budget in budgets}) - {""})
            if not sources & {*known_sources}:
                todo = f"name the file as 'tenure job apply' did: {', '.join(known_sources)}" if known_sources else ""
                raise CliError(f"no job was applied from {', '.join(file)}", reason="NOT_FOUND", todo=todo)
            jobs_gone = [job for job in jobs if job.source in sources and f"{job.tenant}/{job.name}" not in wanted]

            limit_keys = {(limit.tenant, limit.name) for limit in limits_wanted}
            found = await limits.fetch_limits(target, channel, tenants)
            limits_gone = [limit for key, limit in found.items() if limit.source in sources and key not in limit_keys]

            kept = {(budget.tenant, budget.name) for budget in budgets_wanted}
            scopes = {"", *tenants, *(tenant for tenant, _ in kept)}
            of_file = [each for each in budgets if each.source in sources and each.tenant in scopes]
            # Storing a budget without a spec deletes it.
            budgets_gone = [budget_changes.with_spec(b, None) for b in of_file if (b.tenant, b.name) not in kept]
        else:
            # Any agent can send a definition for a protected job. That must not get the job pruned.
            of_code = [job for job in jobs if job.defined_by_code and not job.spec.protected]
            jobs_gone = [job for job in of_code if not job.definers and not job.workers]
            limits_gone = []
            budgets_gone = []

        # List what is removed.
        reason = f"it has left {', '.join(file)}" if file else "it has left the code of the agents"
        is_preview = dry_run or not yes
        removed = "to be removed" if is_preview else "is removed"
        cancels = "would cancel" if is_preview else "cancels"
        for job in jobs_gone:
            output.line(f"{job.tenant}/{job.name}: {removed}, {reason}")
            if job.pending:
                waiting = display.pluralize(job.pending, "waiting occurrence")
                output.line(f"  this {cancels} {waiting}")
        for limit in limits_gone:
            output.line(f"limit {limit.name}: {removed}, {reason}")
        for budget in budgets_gone:
            output.line(f"budget {budget.name}: {removed}, {reason}")
        count = len(jobs_gone) + len(limits_gone) + len(budgets_gone)
        if not count:
            output.line("nothing to remove")

        deletes = [
            job_pb2.DeleteJobRequest(
                tenant=job.tenant, name=job.name, actor=actor, reason=reason, request_id=calls.new_request_id()
            )
            for job in jobs_gone
        ]
        # Setting a limit without bounds removes it.
        removals = [
            limits.build_request(type(each)(tenant=each.tenant, name=each.name), actor, reason) for each in limits_gone
        ]

        if dry_run:
            dry_runs = DryRuns(target, channel)
            for request in (*removals, *deletes):
                await dry_runs.send(request)
            for budget in budgets_gone:
                try:
                    await dry_runs.send(budget_changes.build_request(budget, actor, reason))
                except Exception as error:
                    if reason_of(error) != "BUDGET_IN_USE":
                        raise
                    # The dry run has deleted nothing, so the budget's users may all be part of this prune.
                    await reject_if_still_used(target, channel, budget, jobs_gone, budgets_gone)

        if dry_run or not count:
            return
        if not yes and not confirm_removal(count):
            return

        for removal in removals:
            await calls.send(target, removal, channel)
        cancelled = 0
        interrupted = 0
        for request in deletes:
            response = await calls.send(target, request, channel)
            cancelled += response.cancelled
            interrupted += response.interrupted
        await budget_changes.store(target, channel, budgets_gone, actor, reason)
    target.print_notice(f"removed {display.pluralize(len(jobs_gone), 'job')}; their history stays until it expires")
    if cancelled or interrupted:
        waiting = display.pluralize(cancelled, "waiting occurrence")
        runs = display.pluralize(interrupted, "run")
        target.print_notice(f"cancelled {waiting} and interrupted {runs}")


async def reject_if_still_used(
    target: Target,
    channel: Channel,
    budget: budget_pb2.Budget,
    jobs_gone: Sequence[job_pb2.Job],
    budgets_gone: Sequence[budget_pb2.Budget],
) -> None:
    """Raise CliError if a job or another budget would still refer to ``budget`` after the prune."""
    budgets = await budget_changes.fetch_budgets(target, channel)
    jobs = await calls.fetch_all(target, job_pb2.ListJobsRequest(tenant=budget.tenant), "jobs", channel)
    users = [("budget", *key) for key, each in budgets.items() if each.spec.parent == budget.name]
    users += [("job", job.tenant, job.name) for job in jobs if job.spec.budget == budget.name]
    removed = {("job", job.tenant, job.name) for job in jobs_gone}
    removed |= {("budget", each.tenant, each.name) for each in budgets_gone}
    for kind, tenant, name in users:
        # The name can mean a budget of the user's tenant or of the fleet. Reject only if this is its sole match.
        owners = {owner for owner in (tenant, "") if (owner, budget.name) in budgets}
        if (kind, tenant, name) not in removed and owners == {budget.tenant}:
            message = f"{kind} {name} names budget {budget.name}: change or remove the {kind} first"
            raise CliError(message, reason="BUDGET_IN_USE")


def confirm_removal(count: int) -> bool:
    if not sys.stdin.isatty():
        raise UsageError(f"{count} would be removed", todo="add --yes to remove them")
    return click.confirm(f"Remove {count}?", err=True)
