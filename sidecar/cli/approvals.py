"""``tenure approval``: list, show, approve and reject occurrences and actions that need approval."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Annotated

from sidecar.cli.approval_facts import fact_lines
from sidecar.cli.terminal import calls, job_helpers, output
from sidecar.cli.terminal.calls import calling
from sidecar.cli.terminal.commands import Argument
from sidecar.cli.terminal.dashboard_url import At, find_dashboard
from sidecar.cli.terminal.job_helpers import JobName, format_utc, label
from sidecar.cli.terminal.options import Actor, AllTenants, Reason
from sidecar.cli.terminal.stubs import approval_pb2, job_pb2
from sidecar.cli.terminal.target import Target
from sidecar.text import display
from sidecar.text.money import round_quoted

Approval = Annotated[str, Argument("APPROVAL", help="ID or TENANT/ID, from 'tenure approval ls'.")]


@calling
async def list_(target: Target, everywhere: AllTenants = False) -> None:
    """List the occurrences and actions that await approval, nearest deadline first."""
    request = approval_pb2.ListApprovalsRequest(tenant="" if everywhere else target.tenant)
    found = await calls.fetch_all(target, request, "approvals")
    if target.json:
        target.print([calls.as_dict(each) for each in found])
    elif found:
        print_approvals(target, found, everywhere=everywhere)
        for each in found:
            name = display.qualified_name(each, each.approval_id, everywhere=everywhere)
            output.lines(["", f"{label('approval')}{name} of {each.job}", *fact_lines(each, target.connection_flags)])
    else:
        output.line("no approvals are pending")


def print_approvals(target: Target, approvals: Sequence[approval_pb2.Approval], *, everywhere: bool) -> None:
    rows = (
        (display.qualified_name(each, each.approval_id, everywhere=everywhere), each.job, format_utc(each.due_wall_ms),
         format_utc(each.deadline_wall_ms), display.enum(each, "otherwise"), round_quoted(each.explanation))
        for each in approvals
    )  # fmt: skip
    target.table(("approval", "job", "due (UTC)", "decide by (UTC)", "otherwise", "why"), ("due (UTC)",)).print(rows)


@calling
async def show(target: Target, approval: Approval) -> None:
    """Show one approval in full: an action's arguments, who asks, the payload, what has changed, and the cost."""
    tenant, name = job_helpers.split_name(target, approval)
    request = approval_pb2.ListApprovalsRequest(tenant=tenant, approval_id=name)
    response: approval_pb2.ListApprovalsResponse = await calls.send(target, request)
    found = response.approvals[0]
    if target.json:
        target.print(calls.as_dict(found))
        return
    output.line(f"{label('approval')}{name} of {found.tenant}/{found.job}, due {format_utc(found.due_wall_ms)} UTC")
    output.line(f"{label('why')}{display.one_line(round_quoted(found.explanation))}")
    output.line(f"{label('deadline')}{format_utc(found.deadline_wall_ms)} UTC, then {display.enum(found, 'otherwise')}")
    output.lines(fact_lines(found, target.connection_flags))


@calling
async def trust(
    target: Target,
    job: JobName,
    url: Annotated[str, Argument("URL", help="The job's approval.notify. Every reader of it can approve.")],
    actor: Actor,
    reason: Reason = "",
) -> None:
    """Send approval links, payloads and arguments to a job's approval.notify that no operator is known to have set.

    A JOB that ends with a star, such as 'care-*', covers present and future jobs. An empty URL withdraws that pattern.
    """
    tenant, name = job_helpers.split_name(target, job)
    request = approval_pb2.TrustApprovalTargetRequest(
        tenant=tenant, job=name, notify=url, actor=actor, reason=reason, request_id=calls.new_request_id()
    )
    response: approval_pb2.TrustApprovalTargetResponse = await calls.send(target, request)
    if not url:
        result = "is no longer trusted"
    elif response.warnings:  # The warnings explain why the URL still gets no approval links.
        result = "is now trusted"
    else:
        result = "now gets approval links"
    calls.print_result(target, response, f"{name}: approval.notify {result}")


@calling
async def approve(target: Target, approval: Approval, actor: Actor, reason: Reason = "") -> None:
    """Allow an occurrence to run, or an action to happen. The first decision is final."""
    await _decide(target, approval, actor, reason, approved=True)


@calling
async def reject(target: Target, approval: Approval, actor: Actor, reason: Reason = "") -> None:
    """Skip an occurrence, or forbid an action. Its run then continues with the reason. The first decision is final."""
    await _decide(target, approval, actor, reason, approved=False)


async def _decide(target: Target, approval: str, actor: str, reason: str, *, approved: bool) -> None:
    tenant, name = job_helpers.split_name(target, approval)
    request = approval_pb2.DecideApprovalRequest(
        tenant=tenant, approval_id=name, decision=job_pb2.DECISION_APPROVE if approved else job_pb2.DECISION_REJECT,
        actor=actor, reason=reason, request_id=calls.new_request_id(),
    )  # fmt: skip
    response = await calls.send(target, request)
    calls.print_result(target, response, f"{name} is {'approved' if approved else 'rejected'}")


@calling
async def link(
    target: Target,
    approval: Approval,
    actor: Actor,
    at: At = "",
    reason: Reason = "",
) -> None:
    """Print a link that lets anyone decide this one approval. Opening the link does not decide it."""
    tenant, name = job_helpers.split_name(target, approval)
    dashboard = await find_dashboard(target, at)
    request = approval_pb2.CreateApprovalLinkRequest(tenant=tenant, approval_id=name, actor=actor, reason=reason)
    response: approval_pb2.CreateApprovalLinkResponse = await calls.send(target, request)
    url = f"{dashboard}/approve.html#{response.link}"
    if target.json:
        target.print({"link": url})
    else:
        print(url)
