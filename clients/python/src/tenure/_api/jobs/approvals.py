"""Lists and decides approval requests. See `Client.list_approvals`."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import dataclass
from datetime import UTC, datetime

from tenure._api.jobs.listing import literal_prefix, matches
from tenure._base import errors
from tenure._session.connection.connection import Connection
from tenure._session.connection.unary import iterate_pages
from tenure._session.switches import enum_name
from tenure.v1 import approval_pb2, approval_pb2_grpc


@dataclass(frozen=True, slots=True)
class ApprovalRequest:
    """A request that waits for a decision.

    ``cause`` is "action", "run", "change" or "budget". For an action, ``function`` is the effect's name, and
    ``arguments`` has its exact arguments as JSON. ``warnings`` are for the approver, such as that a change weakens
    the approval policy.
    """

    id: str
    job: str
    due: datetime
    cause: str
    explanation: str
    function: str
    arguments: str
    deadline: datetime
    warnings: tuple[str, ...] = ()


async def list_approvals(connection: Connection, tenant: str, job: str, timeout: float) -> list[ApprovalRequest]:
    """Return the pending approval requests, with their exact arguments."""

    async def fetch(**which: str) -> list[approval_pb2.Approval]:
        request = approval_pb2.ListApprovalsRequest(tenant=tenant, **which)  # type: ignore[arg-type]
        pages = iterate_pages(connection, approval_pb2_grpc.ApprovalServiceStub, request, timeout)
        return [each async for page in pages for each in page.approvals]

    found = []
    for each in await (fetch(job_prefix=literal_prefix(job)) if "*" in job else fetch(job=job)):
        if job and not matches(each.job, job):
            continue
        if not each.shortened:
            found.append(each)
            continue
        # The listing has cut this request's arguments short. Fetching the request by its ID returns them whole.
        with suppress(errors.NotFound):  # It was decided in the meantime.
            found += await fetch(approval_id=each.approval_id)
    return list(map(_convert, found))


def _convert(each: approval_pb2.Approval) -> ApprovalRequest:
    due, deadline = (datetime.fromtimestamp(ms / 1000, UTC) for ms in (each.due_wall_ms, each.deadline_wall_ms))
    cause = enum_name(approval_pb2.ApprovalCause, each.cause, "APPROVAL_CAUSE_")
    return ApprovalRequest(
        each.approval_id,
        each.job,
        due,
        cause,
        each.explanation,
        each.function,
        each.arguments,
        deadline,
        tuple(each.warnings),
    )
