"""``tenure job prune``: delete jobs that were removed from the agents' code or from a job file."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Annotated

from sidecar.cli import limits
from sidecar.cli.jobs import budget_changes
from sidecar.cli.jobs.commands import source_label
from sidecar.cli.jobs.explain import lacks_definer
from sidecar.cli.terminal import calls, failures, output, prompts
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Option
from sidecar.cli.terminal.failures import CliError, UsageError
from sidecar.cli.terminal.job_helpers import DryRun
from sidecar.cli.terminal.options import Actor
from sidecar.cli.terminal.stubs import Channel, budget_pb2, job_pb2, limit_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display

_FLEET = ""  # the tenant of a limit or budget that belongs to the fleet


@dataclass(frozen=True)
class _Removed:
    """The definitions that have left the code or the files, and that the cluster still stores."""

    reason: str
    jobs: Sequence[job_pb2.Job]
    limits: Sequence[limit_pb2.Limit] = ()
    budgets: Sequence[budget_pb2.Budget] = ()  # without their specs, so that storing them deletes them
    kept: Sequence[job_pb2.Job] = ()  # scheduled jobs that an agent still serves, which are only mentioned

    @property
    def count(self) -> int:
        return len(self.jobs) + len(self.limits) + len(self.budgets)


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
    cancels its waiting occurrences. Protected jobs are deleted only with -f, by an operator. A scheduled job that
    an agent still serves but no longer defines is listed, and never deleted.
    """
    async with target.channel() as channel:
        if file:
            removed = await _find_removed_from_files(target, channel, file)
        else:
            removed = await _find_removed_from_code(target, channel)
        _print_removed(removed, is_preview=dry_run or not yes)
        _print_kept(target, removed.kept)

        if dry_run:
            await _check_deletion(target, channel, removed, actor)
            return
        if not removed.count:
            return
        if not yes and not confirm_removal(target, removed.count):
            return
        responses = await _delete(target, channel, removed, actor)
    _report_deleted_jobs(target, responses)


async def _fetch_jobs(target: Target, channel: Channel, tenants: Sequence[str]) -> list[job_pb2.Job]:
    jobs: list[job_pb2.Job] = []
    for tenant in tenants:
        jobs += await calls.fetch_all(target, job_pb2.ListJobsRequest(tenant=tenant), "jobs", channel)
    return jobs


async def _find_removed_from_code(target: Target, channel: Channel) -> _Removed:
    jobs = await _fetch_jobs(target, channel, [target.tenant])
    # Skip protected jobs. Otherwise any agent could get one pruned, by defining it in code and then disconnecting.
    candidates = [job for job in jobs if job.defined_by_code and not job.spec.protected]
    abandoned = [job for job in candidates if lacks_definer(job)]
    still_served = [job for job in jobs if job.defined_by_code and not job.definers and not lacks_definer(job)]
    return _Removed(
        reason="it has left the code of the agents",
        jobs=abandoned,
        kept=[job for job in still_served if job.next_due_wall_ms],
    )


async def _find_removed_from_files(target: Target, channel: Channel, paths: Sequence[str]) -> _Removed:
    from sidecar.files import job_files

    files = job_files.load(paths, target.tenant)
    job_keys = {(job.definition.tenant, job.definition.name) for job in files.jobs}
    limit_keys = {(limit.tenant, limit.name) for limit in files.limits}
    budget_keys = {(budget.tenant, budget.name) for budget in files.budgets}
    named_tenants = files.tenants | {tenant for tenant, _ in job_keys | limit_keys}
    tenants = sorted(named_tenants - {_FLEET}) or [target.tenant]
    # Standard input has the empty label, like everything that came from no file.
    sources = {source_label(path) for path in paths} - {""}

    jobs = await _fetch_jobs(target, channel, tenants)
    stored_limits = await limits.fetch_limits(target, channel, tenants)
    # Children first, because a budget cannot be deleted while it is a parent.
    budgets = budget_changes.parents_first(await budget_changes.fetch_budgets(target, channel))[::-1]
    known_sources = sorted({each.source for kind in (jobs, budgets, stored_limits.values()) for each in kind} - {""})
    if sources.isdisjoint(known_sources) and (job_keys or limit_keys or budget_keys):
        todo = f"name the file as 'tenure job apply' did: {', '.join(known_sources)}" if known_sources else ""
        raise CliError(f"nothing was applied from {', '.join(paths)}", reason="NOT_FOUND", todo=todo)

    budget_tenants = {_FLEET, *tenants, *(tenant for tenant, _ in budget_keys)}
    applied_budgets = [each for each in budgets if each.source in sources and each.tenant in budget_tenants]
    return _Removed(
        reason=f"it has left {', '.join(paths)}",
        jobs=[job for job in jobs if job.source in sources and (job.tenant, job.name) not in job_keys],
        limits=[each for key, each in stored_limits.items() if each.source in sources and key not in limit_keys],
        budgets=[
            budget_changes.with_spec(each, None)
            for each in applied_budgets
            if (each.tenant, each.name) not in budget_keys
        ],
    )


def _print_removed(removed: _Removed, *, is_preview: bool) -> None:
    status = f"to be removed, {removed.reason}" if is_preview else f"is removed, {removed.reason}"
    for job in removed.jobs:
        output.line(f"{job.tenant}/{job.name}: {status}")
        if job.pending:
            waiting = display.pluralize(job.pending, "waiting occurrence")
            output.line(f"  this would cancel {waiting}" if is_preview else f"  this cancels {waiting}")
    for limit in removed.limits:
        output.line(f"limit {limit.name}: {status}")
    for budget in removed.budgets:
        output.line(f"budget {budget.name}: {status}")
    if not removed.count:
        output.line("nothing to remove")


def _print_kept(target: Target, jobs: Sequence[job_pb2.Job]) -> None:
    for job in jobs:
        name = f"{job.tenant}/{job.name}"
        output.line(
            f"{name}: kept. No running code defines it, but an agent serves it, so it still runs on its schedule."
        )
        output.line(f"  To delete it: tenure job delete {display.quote(name)} --reason '...'{target.connection_flags}")


def _build_job_requests(removed: _Removed, actor: str) -> list[job_pb2.DeleteJobRequest]:
    return [
        job_pb2.DeleteJobRequest(
            tenant=job.tenant, name=job.name, actor=actor, reason=removed.reason, request_id=calls.new_request_id()
        )
        for job in removed.jobs
    ]


def _build_limit_requests(removed: _Removed, actor: str) -> list[limit_pb2.SetLimitRequest]:
    # Setting a limit without bounds deletes it.
    unbounded = [limit_pb2.Limit(tenant=limit.tenant, name=limit.name) for limit in removed.limits]
    return [limits.build_request(limit, actor, removed.reason) for limit in unbounded]


async def _check_deletion(target: Target, channel: Channel, removed: _Removed, actor: str) -> None:
    """Send each deletion as a dry run, and raise the first rejection."""
    for request in (*_build_limit_requests(removed, actor), *_build_job_requests(removed, actor)):
        await calls.send_dry_run(target, request, channel)
    for budget in removed.budgets:
        try:
            await calls.send_dry_run(target, budget_changes.build_request(budget, actor, removed.reason), channel)
        except Exception as error:
            failure = failures.explain(error)
            if failure is None or failure.reason != "BUDGET_IN_USE":
                raise
            # The dry run has deleted nothing, so the budget's users may all be part of this prune.
            await reject_if_still_used(target, channel, budget, removed.jobs, removed.budgets)


async def _delete(target: Target, channel: Channel, removed: _Removed, actor: str) -> list[job_pb2.DeleteJobResponse]:
    """Delete the limits, jobs and budgets. Return the response for each job."""
    for request in _build_limit_requests(removed, actor):
        await calls.send(target, request, channel)
    responses = [await calls.send(target, each, channel) for each in _build_job_requests(removed, actor)]
    await budget_changes.store(target, channel, removed.budgets, actor, removed.reason)
    return responses


def _report_deleted_jobs(target: Target, responses: Sequence[job_pb2.DeleteJobResponse]) -> None:
    cancelled = sum(each.cancelled for each in responses)
    interrupted = sum(each.interrupted for each in responses)
    target.print_notice(f"removed {display.pluralize(len(responses), 'job')}; their history stays until it expires")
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
        if (kind, tenant, name) in removed:
            continue
        # Both the tenant and the fleet may have a budget of this name. The reference then remains valid.
        owners = {owner for owner in (tenant, _FLEET) if (owner, budget.name) in budgets}
        is_only_match = owners == {budget.tenant}
        if is_only_match:
            message = f"{kind} {name} names budget {budget.name}: change or remove the {kind} first"
            raise CliError(message, reason="BUDGET_IN_USE")


def confirm_removal(target: Target, count: int) -> bool:
    if not sys.stdin.isatty():
        raise UsageError(f"{count} would be removed", todo="add --yes to remove them")
    return prompts.confirm(target, f"Remove {count}?")
