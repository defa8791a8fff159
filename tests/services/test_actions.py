"""Approvals of single actions through the API: who sees their arguments, and who can decide."""

import json

from tenure.v1 import approval_pb2, audit_pb2, audit_pb2_grpc, job_pb2

from sidecar.text.redacted import HIDDEN
from tests.services.api import DEADLINE_S, Code, refused
from tests.services.test_approvals import OVER_BUDGET, running_fleet
from tests.services.work import BY, apply, assigned, definition, explain, fail, trigger, worker

ARGUMENTS = json.dumps({"to": "ann", "note": "x" * 2_000 + "the end"})
FOLLOWS_PATHS = job_pb2.ServeJobsRequest(jobs=["j"], slots=1, plain_keys=True, follows_paths=True)


def asking(run, *keys, arguments=ARGUMENTS):
    return fail(run, actions=[job_pb2.ActionRequest(key=key, function="refund", arguments=arguments) for key in keys])


async def start(fleet, agent):
    await agent.do(2, serve_jobs=FOLLOWS_PATHS)
    await trigger(fleet.stubs, "j")
    return await assigned(agent)


async def test_each_link_decides_its_own_action():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.operator_applies(approval={**OVER_BUDGET, "notify": fleet.ours})
        assert (await agent.do(3, **asking(await start(fleet, agent), "ann", "bob"))).fail_run.retrying
        first, second = listed = await fleet.listed()
        assert (first.cause, first.function, first.shortened) == (approval_pb2.APPROVAL_CAUSE_ACTION, "refund", True)
        assert first.arguments.endswith("more characters)")
        explained = await explain(fleet.stubs, "j")
        assert "2 requests are undecided" in explained.explanation and explained.job.pending == 1
        for approval, decision in zip(listed, ("DECISION_APPROVE", "DECISION_REJECT"), strict=True):
            notified = await fleet.notification(fleet.ours, approval.approval_id)
            assert (notified["function"], notified["arguments"]) == ("refund", ARGUMENTS)
            link = notified["approval_path"].partition("#")[2]
            opening = approval_pb2.OpenApprovalLinkRequest(link=link)
            shown = (await fleet.approvals.OpenApprovalLink(opening, timeout=DEADLINE_S)).approval
            assert (shown.approval_id, shown.arguments, shown.shortened) == (approval.approval_id, ARGUMENTS, False)
            if approval is first:
                other = approval_pb2.OpenApprovalLinkRequest(
                    link=link.replace(first.approval_id, second.approval_id, 1)
                )
                assert (
                    await refused(fleet.approvals.OpenApprovalLink(other, timeout=DEADLINE_S))
                ).code == Code.NOT_FOUND
            request = approval_pb2.RedeemApprovalLinkRequest(link=link, decision=decision, actor="cy", reason="no way")
            await fleet.approvals.RedeemApprovalLink(request, timeout=DEADLINE_S)
        run = await assigned(agent, 2)
        assert run.has_path
        assert list(run.decisions) == [
            job_pb2.ActionDecision(key="ann", approved=True),
            job_pb2.ActionDecision(key="bob", actor="cy", reason="no way"),
        ]


async def test_agent_gets_no_link_and_viewer_no_arguments():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.agent_applies(approval={**OVER_BUDGET, "notify": fleet.theirs})
        await agent.do(3, **asking(await start(fleet, agent), "ann"))
        (shown,) = await fleet.listed(fleet.as_viewer)
        assert (shown.function, shown.arguments) == ("refund", HIDDEN)
        notified = await fleet.notification(fleet.theirs, shown.approval_id)
        assert notified["function"] == "refund" and not {"arguments", "approval_path"} & notified.keys()
        about = {"tenant": "default", "approval_id": shown.approval_id, **BY}
        trust = approval_pb2.TrustApprovalTargetRequest(tenant="default", job="j", notify=fleet.theirs, **BY)
        for method, request in (
            (fleet.approvals.DecideApproval, approval_pb2.DecideApprovalRequest(**about, decision="DECISION_APPROVE")),
            (fleet.approvals.CreateApprovalLink, approval_pb2.CreateApprovalLinkRequest(**about)),
            (fleet.approvals.TrustApprovalTarget, trust),
        ):
            assert (
                await refused(method(request, timeout=DEADLINE_S, metadata=fleet.as_agent))
            ).code == Code.PERMISSION_DENIED

        await fleet.approve(shown.approval_id)
        audit = audit_pb2_grpc.AuditServiceStub(fleet.stubs.channel)
        request = audit_pb2.ListChangesRequest(object="j")
        for metadata, arguments in (((), f"{ARGUMENTS[:1_000]}…"), (fleet.as_viewer, HIDDEN)):
            change = (await audit.ListChanges(request, timeout=DEADLINE_S, metadata=metadata)).changes[0]
            assert (change.detail, change.arguments) == (f"approved {shown.approval_id}: refund", arguments)


async def test_largest_report_is_accepted_and_larger_ones_are_not():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.operator_applies()
        run = await start(fleet, agent)
        keys = [f"{number:064}" for number in range(1_000)]
        for number, (report, field) in enumerate(
            (
                (asking(run, *keys, "one more", arguments="{}"), "actions is 1001"),
                (asking(run, *keys, arguments="x" * 731), "actions has 801000 bytes"),
                (asking(run, "ann", ""), "actions[1].key is required"),
            ),
            3,
        ):
            assert field in (await agent.do(number, **report)).error.message
        assert (await agent.do(6, **asking(run, *keys, arguments="x" * 730))).fail_run.retrying
        listed = await fleet.approvals.ListApprovals(approval_pb2.ListApprovalsRequest(), timeout=DEADLINE_S)
        assert (len(listed.approvals), listed.total) == (500, 1_000)


async def test_edit_during_an_approval_keeps_the_payload_and_the_checkpoint():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.operator_applies(payload=b"to ann")
        run = await start(fleet, agent)
        await agent.do(3, checkpoint_run=job_pb2.CheckpointRunRequest(run_id=run.run_id, token=run.token, state=b"1/2"))
        await agent.do(4, **asking(run, "ann"))
        await fleet.operator_applies(payload=b"to bob")
        request = job_pb2.GetOccurrenceRequest(
            tenant="default", job="j", due_wall_ms=run.due_wall_ms, sequence=run.sequence
        )
        waiting = await fleet.stubs.job.GetOccurrence(request, timeout=DEADLINE_S)
        (shown,) = await fleet.listed()
        await fleet.approve(shown.approval_id)
        assert (shown.payload_text, (await assigned(agent, 2)).payload) == ("to ann", b"to ann")
        assert waiting.checkpoint == b"1/2"


async def test_prefix_selects_and_counts_requests():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.operator_applies()
        await agent.do(3, **asking(await start(fleet, agent), "ann", "bob"))
        for name in ("j:1", "k"):
            await apply(fleet.stubs, definition(name, approval={}))
            await trigger(fleet.stubs, name)
        for job, prefix, names in (("", "j", ["j", "j", "j:1"]), ("", "j:", ["j:1"]), ("", "x", []), ("k", "j", [])):
            request = approval_pb2.ListApprovalsRequest(job=job, job_prefix=prefix)
            response = await fleet.approvals.ListApprovals(request, timeout=DEADLINE_S)
            assert ([each.job for each in response.approvals], response.total) == (names, len(names))


async def test_only_an_operator_cancels_and_that_is_audited():
    async with running_fleet() as fleet, worker(fleet.stubs, ["j"]) as agent:
        await fleet.operator_applies()
        run = await start(fleet, agent)
        await agent.do(3, **asking(run, "ann"))

        def cancel(metadata=(), **fields):
            named = {"tenant": "default", "job": "j", "due_wall_ms": run.due_wall_ms, "sequence": run.sequence}
            request = job_pb2.InterruptRunRequest(**named | fields, **BY)
            return fleet.stubs.job.InterruptRun(request, timeout=DEADLINE_S, metadata=metadata)

        assert (await refused(cancel(fleet.as_agent))).code == Code.PERMISSION_DENIED
        assert (await refused(cancel(run_id=run.run_id))).code == Code.INVALID_ARGUMENT
        assert (await refused(cancel(sequence=0))).code == Code.NOT_FOUND
        assert (await cancel()).occurrence.state == job_pb2.OCCURRENCE_STATE_CANCELLED
        assert not await fleet.listed()
        audit = audit_pb2_grpc.AuditServiceStub(fleet.stubs.channel)
        change = (await audit.ListChanges(audit_pb2.ListChangesRequest(object="j"), timeout=DEADLINE_S)).changes[0]
        assert (change.call, change.actor, change.refusal) == ("InterruptRun", "me", "")
