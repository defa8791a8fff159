"""The approval service. An approval is decided by an operator or by anyone who has an approval link.

Only an operator of all tenants may let a run exceed a fleet budget, or create a link that allows it.
"""

from __future__ import annotations

import sys
from functools import partial

from msgspec.structs import replace
from tenure.v1 import approval_pb2 as pb
from tenure.v1 import lease_pb2

from sidecar.core import commands
from sidecar.core.jobs.occurrence_rows import Occurrence, OccurrenceKey
from sidecar.core.jobs.specification import Decision, notify_of
from sidecar.core.kernel import field_bounds
from sidecar.core.kernel.field_bounds import NAME_BYTES_MAX, URL_BYTES_MAX
from sidecar.core.kernel.identity import Role
from sidecar.core.kernel.results import Reason
from sidecar.duties.approval_links import digest_of, new_link
from sidecar.services.calls import fields as check
from sidecar.services.calls.caller import Access, Answer, Caller, allows_empty_tenant
from sidecar.services.calls.errors import Problem, rejection
from sidecar.services.calls.pages import Page
from sidecar.services.calls.resource import revision_response
from sidecar.services.machine_resource import MachineResource
from sidecar.services.translate import approval_views, webhooks

LISTED_MAX = 500
ID_BYTES_MAX = 64
LINK_BYTES_MAX = 256
_POSITION_FORM = r"(\d{1,19}/){4}[^/]+/.+"


class Approvals(MachineResource):
    @allows_empty_tenant
    def list_approvals(self, request: pb.ListApprovalsRequest, caller: Caller, answer: Answer) -> None:
        """Return a page of open requests, or the one that ``approval_id`` names in full."""
        job = check.job_name(request.job, "job") if request.job else ""
        approval_id = check.optional_identifier(request.approval_id, "approval_id", ID_BYTES_MAX)
        prefix = check.text(request.job_prefix, "job_prefix", NAME_BYTES_MAX)
        page = Page(
            ("approvals", caller.tenant, f"{job} {prefix}*" if prefix else job),
            LISTED_MAX,
            request.page_token,
            _POSITION_FORM,
        )

        def produce_one(info: lease_pb2.ReadInfo) -> pb.ListApprovalsResponse:
            row = self._machine.approval(approval_id)
            if (
                row is None
                or row.tenant not in caller.tenants
                or job not in ("", row.job)
                or not row.job.startswith(prefix)
            ):
                message = (
                    f"there is no open approval {approval_id}: it was decided or has expired, or the job has changed"
                )
                raise rejection(Reason.APPROVAL_NOT_FOUND, message)
            shown = approval_views.approval(self._machine, row, listed=False)
            return pb.ListApprovalsResponse(approvals=[shown], total=1, read=info)

        def produce_page(info: lease_pb2.ReadInfo) -> pb.ListApprovalsResponse:
            page.restart(lambda: self._machine.read_bytes)
            rows = self._machine.approvals(caller.tenants, job, *_parse_position(page.after), prefix=prefix)
            shown = page.fill(rows, _position, lambda row: approval_views.approval(self._machine, row, listed=True))
            total = self._machine.count_approvals(caller.tenants, job, prefix)
            return pb.ListApprovalsResponse(approvals=shown, total=total, next_page_token=page.next_token, read=info)

        self._read(request, caller, answer, produce_one if approval_id else produce_page)

    def decide_approval(self, request: pb.DecideApprovalRequest, caller: Caller, answer: Answer) -> None:
        command = commands.DecideApproval(
            tenant=caller.tenant,
            approval=check.identifier(request.approval_id, "approval_id", ID_BYTES_MAX),
            decision=Decision(check.enum(request, "decision")),
            **caller.attribution(request, needs_reason=False),
            for_fleet=not caller.peer.access.tenant,
        )
        self._change(command, request, caller, answer, revision_response(pb.DecideApprovalResponse))

    def create_approval_link(self, request: pb.CreateApprovalLinkRequest, caller: Caller, answer: Answer) -> None:
        link = new_link(check.identifier(request.approval_id, "approval_id", ID_BYTES_MAX))
        command = commands.AddApprovalLink(
            tenant=caller.tenant,
            approval=request.approval_id,
            digest=digest_of(link),
            **caller.attribution(request, needs_reason=False),
            for_fleet=not caller.peer.access.tenant,
        )
        # No request id is used: a retry generates another link, whose hash must be stored too.
        self._propose(command, caller.key(""), caller, answer, lambda _: pb.CreateApprovalLinkResponse(link=link))

    def trust_approval_target(self, request: pb.TrustApprovalTargetRequest, caller: Caller, answer: Answer) -> None:
        """Allow a webhook to receive the approval links of one job, or of all jobs that match "PREFIX*"."""
        command: commands.TrustApprovalTarget | commands.TrustApprovalPattern
        warnings: list[str] = []
        if request.job.endswith("*"):
            command = commands.TrustApprovalPattern(
                tenant=caller.tenant,
                name=_check_pattern(request.job),
                notify=check.url(request.notify, "notify") if request.notify else "",
                **caller.attribution(request, needs_reason=False),
            )
            prefix = command.name.removesuffix("*")
            jobs = self._machine.jobs(caller.tenant, prefix, after="", limit=sys.maxsize)
            if command.notify and all(notify_of(job.spec) != command.notify for job in jobs):
                warnings.append("no matching job has this address as its approval.notify yet")
        else:
            command = commands.TrustApprovalTarget(
                tenant=caller.tenant,
                name=check.job_name(request.job, "job"),
                notify=check.required_text(request.notify, "notify", URL_BYTES_MAX),
                **caller.attribution(request, needs_reason=False),
            )
        if command.notify:
            warnings += webhooks.warnings(self._runtime, caller.tenant, {"approval.notify": command.notify})
            warnings += webhooks.no_link_warnings(self._runtime, command.notify)
        respond = partial(pb.TrustApprovalTargetResponse, warnings=warnings)
        self._change(command, request, caller, answer, revision_response(respond))

    def open_approval_link(self, request: pb.OpenApprovalLinkRequest, caller: Caller, answer: Answer) -> None:
        link = check.required_text(request.link, "link", LINK_BYTES_MAX)

        def produce(_: lease_pb2.ReadInfo) -> pb.OpenApprovalLinkResponse:
            row, _creator = self._resolve_link(link)
            return pb.OpenApprovalLinkResponse(approval=approval_views.approval(self._machine, row, listed=False))

        self._read(request, caller, answer, produce)

    def redeem_approval_link(self, request: pb.RedeemApprovalLinkRequest, caller: Caller, answer: Answer) -> None:
        """Decide a request by its link. For this one decision, the holder acts as an operator of its tenant."""
        link = check.required_text(request.link, "link", LINK_BYTES_MAX)
        decision = Decision(check.enum(request, "decision"))
        actor = caller.actor_of(request.actor, "somebody with a link")
        reason = check.text(request.reason, "reason", field_bounds.REASON_BYTES_MAX)

        def proceed(caller: Caller) -> None:
            row, maker = self._resolve_link(link)
            access = Access(f"approval link of {maker}", Role.OPERATOR, row.tenant)
            holder = replace(caller, tenant=row.tenant, peer=replace(caller.peer, access=access))
            _, question = row.approval_request()
            command = commands.DecideApproval(
                tenant=row.tenant,
                approval=question.approval,
                decision=decision,
                actor=actor,
                reason=reason,
                for_fleet=True,  # the rights were checked when the link was created
            )
            self._propose(command, holder.key(""), holder, answer, revision_response(pb.RedeemApprovalLinkResponse))

        self._read_then(caller, answer, proceed)

    def _resolve_link(self, link: str) -> tuple[Occurrence, str]:
        """Return a link's occurrence and the link's creator. Unknown and expired links get the same error."""
        approval_id, _, _ = link.partition(".")
        row = self._machine.approval(approval_id)
        maker = None
        if row is not None:
            _, request = row.approval_request()
            maker = dict(request.links).get(digest_of(link))
        if row is None or maker is None:
            message = "this link is not valid: the approval was decided or has expired, or the job has changed"
            raise rejection(Reason.APPROVAL_NOT_FOUND, message)
        return row, maker


def _position(row: Occurrence) -> str:
    """Encode a request's place in the list, for a page token."""
    _, request = row.approval_request()
    return f"{row.start_by_ms}/{row.due_ms}/{row.sequence}/{request.number}/{row.tenant}/{row.job}"


def _parse_position(position: str) -> tuple[tuple[int, OccurrenceKey] | tuple[()], int]:
    """Decode ``_position`` into the occurrence's sort key and the request's number. "" is the start of the list."""
    if not position:
        return (), 0
    deadline_ms, due_ms, sequence, number, tenant, job = position.split("/", 5)
    return (int(deadline_ms), (tenant, job, int(due_ms), int(sequence))), int(number)


def _check_pattern(pattern: str) -> str:
    check.text(pattern, "job", field_bounds.JOB_NAME_BYTES_MAX)
    prefix = pattern.removesuffix("*")
    if not pattern.isprintable() or any(character in prefix for character in "*?[/"):
        raise check.invalid(Problem.NAME_INVALID, "job", pattern, "a job's name, or the start of one followed by '*'")
    return pattern
