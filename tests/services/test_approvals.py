"""The facts that approvers see, and which notification targets get approval links."""

import json
from contextlib import asynccontextmanager
from functools import partial
from hashlib import sha256

import pytest
from tenure.v1 import (
    access_pb2,
    access_pb2_grpc,
    approval_pb2,
    approval_pb2_grpc,
    budget_pb2,
    budget_pb2_grpc,
    job_pb2,
    session_pb2,
)

from sidecar.files.job_yaml import spec_fields
from sidecar.text.redacted import HIDDEN
from tests.services.api import DEADLINE_S, Code, refused
from tests.services.test_budgets import set_budget
from tests.services.translate.webhook_server import hooked
from tests.services.work import BY, apply, definition, get_job, trigger, worker
from tests.support.waiting import eventually

AFTER_CHANGE = {"required": "APPROVAL_REQUIRED_AFTER_CHANGE"}
OVER_BUDGET = {"required": "APPROVAL_REQUIRED_OVER_BUDGET"}


class Fleet:
    """A sidecar with an operator, an agent's access token, and a receiver that records its notifications."""

    def __init__(self, stubs, server, address):
        self.stubs = stubs
        self.server = server
        self.ours = f"{address}/tenure/ours"
        self.theirs = f"{address}/tenure/theirs"
        self.approvals = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
        self.as_agent = self.as_viewer = ()

    async def token(self, name, role):
        secret = f"tenure_{name * 16}"
        fields = {"role": f"ACCESS_{role}", "sha256": sha256(secret.encode()).digest(), "expires_after_ms": 600_000}
        request = access_pb2.CreateTokenRequest(tenant="default", name=name, **fields, **BY)
        await access_pb2_grpc.AccessServiceStub(self.stubs.channel).CreateToken(request, timeout=DEADLINE_S)
        return (("authorization", f"Bearer {secret}"),)

    async def operator_applies(self, **spec):
        return (await apply(self.stubs, definition("j", **spec))).jobs[0]

    async def agent_applies(self, **spec):
        request = job_pb2.ApplyJobsRequest(jobs=[definition("j", **spec)], actor="ann", reason="tidy up")
        return (await self.stubs.job.ApplyJobs(request, timeout=DEADLINE_S, metadata=self.as_agent)).jobs[0]

    async def code_defines(self, metadata, **spec):
        opening = session_pb2.OpenSessionRequest(tenant="default", ttl_ms=60_000)
        session = (await self.stubs.session.OpenSession(opening, timeout=DEADLINE_S, metadata=metadata)).session
        job = definition("j", **spec)
        request = job_pb2.ApplyJobsRequest(jobs=[job], from_code=True, session_id=session.session_id)
        await self.stubs.job.ApplyJobs(request, timeout=DEADLINE_S, metadata=metadata)

    async def agent_triggers(self, **fields):
        request = job_pb2.TriggerJobRequest(tenant="default", name="j", actor="ann", reason="refund", **fields)
        response = await self.stubs.job.TriggerJob(request, timeout=DEADLINE_S, metadata=self.as_agent)
        return response.occurrence.approval_id

    async def listed(self, metadata=(), **fields):
        request = approval_pb2.ListApprovalsRequest(**fields)
        return (await self.approvals.ListApprovals(request, timeout=DEADLINE_S, metadata=metadata)).approvals

    async def approve(self, name):
        request = approval_pb2.DecideApprovalRequest(tenant="default", approval_id=name, decision=1, **BY)
        await self.approvals.DecideApproval(request, timeout=DEADLINE_S)

    async def notification(self, url, name):
        def find():
            found = (
                json.loads(body)["data"] for first, _, body in self.server.requests if url.rpartition("/")[2] in first
            )
            return next((each for each in found if each["approval_id"] == name), None)

        await eventually(find)
        return find()


@asynccontextmanager
async def running_fleet():
    async with hooked() as parts:
        fleet = Fleet(*parts)
        fleet.as_agent = await fleet.token("bot", "ROLE_AGENT")
        fleet.as_viewer = await fleet.token("eye", "ROLE_VIEWER")
        yield fleet


@pytest.mark.gate
async def test_approval_diff_keeps_early_change_after_many_later_edits():
    async with running_fleet() as fleet:
        policy = {**AFTER_CHANGE, "notify": fleet.ours, "otherwise": "DECISION_APPROVE"}
        await fleet.operator_applies(approval=policy, payload=b"5 to ann")
        for number in range(25):
            await fleet.agent_applies(payload=b"50000 to bob", description=f"edit {number}")
        name = await fleet.agent_triggers()
        told = await fleet.notification(fleet.ours, name)
        request = approval_pb2.OpenApprovalLinkRequest(link=told["approval_path"].partition("#")[2])
        shown = (await fleet.approvals.OpenApprovalLink(request, timeout=DEADLINE_S, metadata=fleet.as_viewer)).approval
        assert [shown] == list(await fleet.listed(approval_id=name))
        assert "ann" not in shown.explanation
        first = shown.changed_by[0]
        assert (first.job_revision, first.identity, first.unverified_actor) == (2, "token bot", "ann")
        assert (shown.approved_revision, len(shown.changed_by) + shown.revisions_omitted) == (1, 25)
        assert shown.revisions_omitted > 0
        assert "removes the approval" in shown.warnings[0]
        assert shown.otherwise == job_pb2.DECISION_REJECT
        change = {"field": "payload", "before": "5 to ann", "after": "50000 to bob"}
        assert approval_pb2.FieldChange(**change) in shown.changes
        assert change in told["changes"]
        assert (told["warnings"], told["triggered_by"]["identity"]) == (shown.warnings, "token bot")
        assert "to bob" not in str(await fleet.listed(fleet.as_viewer, approval_id=name))

        rollback = job_pb2.RollbackJobRequest(tenant="default", name="j", **BY)
        await fleet.stubs.job.RollbackJob(rollback, timeout=DEADLINE_S)
        assert (await fleet.listed())[0].approved_revision == 1, "the previous revision was not approved either"


async def test_agent_payload_needs_approval_and_truncation_is_flagged():
    async with running_fleet() as fleet:
        await fleet.operator_applies(approval=AFTER_CHANGE, payload=b"usual", estimated_cost_micros=7)
        assert not await fleet.agent_triggers(payload=b"usual")
        assert not (await trigger(fleet.stubs, "j", payload=b"an operator's")).approval_id
        name = await fleet.agent_triggers(payload=b"\xff" + b" " * 60_000 + b"the end")
        (brief,) = await fleet.listed()
        (full,) = await fleet.listed(approval_id=name)
        assert (brief.shortened, brief.payload_differs, brief.payload_size_bytes) == (True, True, 60_008)
        assert brief.payload_text.endswith("more characters)")
        assert full.payload_text == "(binary, 60,008 bytes) \\xff" + " " * 60_000 + "the end"
        assert (full.shortened, full.estimate.usd_micros, full.triggered_by.reason) == (False, 7, "refund")

        await fleet.code_defines(fleet.as_agent, approval=AFTER_CHANGE, payload=b"usual", description="new")
        await fleet.approve(await fleet.agent_triggers(payload=b"other"))
        (left,) = await fleet.listed()
        assert left.payload_size_bytes == 60_008, "approving the change does not approve another trigger's payload"
        assert (await refused(fleet.listed(approval_id=name))).code == Code.NOT_FOUND


async def test_change_from_code_shows_author_and_keeps_old_approval_policy():
    async with running_fleet() as fleet:
        await fleet.operator_applies(approval={})
        await fleet.code_defines(fleet.as_agent, approval={"otherwise": "DECISION_APPROVE", "within_ms": 1_000})
        await fleet.agent_triggers()
        (shown,) = await fleet.listed()
        assert [each.identity for each in shown.changed_by] == ["token bot"]
        assert [(each.field, each.after) for each in shown.changes] == [
            ("approval.otherwise", "approve"),
            ("approval.within", "1s"),
        ]
        assert (len(shown.warnings), shown.otherwise) == (2, job_pb2.DECISION_REJECT)
        assert shown.deadline_wall_ms - shown.asked_wall_ms > 86_000_000


@pytest.mark.gate
@pytest.mark.parametrize(
    "schedule",
    [
        {"once_wall_ms": 4_102_444_800_000},
        {"interval": {"every_ms": 86_400_000, "anchor_wall_ms": 1_500}, "end_wall_ms": 4_102_444_800_000},
        {"cron": "0 0 1 1 *", "dst_policy": "DST_POLICY_SKIP", "start_wall_ms": 4_102_444_800_000},
    ],
)
async def test_the_diff_has_the_keys_and_values_of_a_job_file(schedule):
    async with running_fleet() as fleet:
        await fleet.operator_applies(approval=AFTER_CHANGE)
        policies = {"overlap_policy": "OVERLAP_POLICY_BUFFER_ONE", "misfire_policy": "MISFIRE_POLICY_SKIP"}
        applied = await fleet.agent_applies(approval=AFTER_CHANGE, schedule=schedule, **policies)
        (shown,) = await fleet.listed(approval_id=await fleet.agent_triggers())
        fields = spec_fields(applied.after)
        fields |= {f"schedule.{key}": value for key, value in fields["schedule"].items()}
        changes = {each.field: each.after for each in shown.changes}
        assert changes.pop("schedule.manual") == ""
        assert {"overlap_policy", "misfire_policy"} < changes.keys() <= fields.keys()
        assert changes == {key: fields[key] for key in changes}


async def test_edit_cannot_weaken_its_own_approval():
    async with running_fleet() as fleet:
        lax = {"otherwise": "DECISION_APPROVE", "within_ms": 1_000}
        await fleet.operator_applies()
        await fleet.agent_applies(approval=AFTER_CHANGE | lax)
        await fleet.operator_applies(approval={})
        await fleet.agent_triggers()
        (shown,) = await fleet.listed()
        assert shown.otherwise == job_pb2.DECISION_REJECT
        assert shown.deadline_wall_ms - shown.asked_wall_ms > 86_000_000


@pytest.mark.parametrize("from_code", [False, True])
async def test_webhook_set_by_agent_gets_no_approval_link_until_trusted(from_code):
    async with running_fleet() as fleet:
        define = partial(fleet.code_defines, ()) if from_code else fleet.agent_applies
        await define(approval={"notify": fleet.theirs})
        edited = await fleet.operator_applies(approval={"notify": fleet.theirs}, payload=b"secret")
        for warnings in (edited.warnings, (await get_job(fleet.stubs, "j")).warnings):
            assert "gets no approval links" in warnings[0]
        told = await fleet.notification(fleet.theirs, await fleet.agent_triggers(payload=b"secret too"))
        assert "approval_path" not in told
        assert "secret" not in str(told)
        assert told["changes"] == [{"field": "payload"}]

        def trust(url, metadata=()):
            request = approval_pb2.TrustApprovalTargetRequest(tenant="default", job="j", notify=url, **BY)
            return fleet.approvals.TrustApprovalTarget(request, timeout=DEADLINE_S, metadata=metadata)

        assert (await refused(trust(fleet.theirs, fleet.as_agent))).code == Code.PERMISSION_DENIED
        assert (await refused(trust(fleet.ours))).reason == "APPROVAL_TARGET_MISMATCH"
        await trust(fleet.theirs)
        assert not (await get_job(fleet.stubs, "j")).warnings
        told = await fleet.notification(fleet.theirs, await fleet.agent_triggers(payload=b"next"))
        assert told["approval_path"]
        assert told["payload_text"] == "next"


@pytest.mark.parametrize("tenant", ["default", ""])
async def test_the_budget_decides_who_approves_overspending(tenant):
    async with running_fleet() as fleet:
        await set_budget(fleet.stubs, tenant, all_jobs=True, when_spent="WHEN_SPENT_ASK", notify=fleet.ours)
        list_budgets = budget_pb2_grpc.BudgetServiceStub(fleet.stubs.channel).ListBudgets
        seen = await list_budgets(budget_pb2.ListBudgetsRequest(), timeout=DEADLINE_S, metadata=fleet.as_agent)
        assert (fleet.ours in str(seen)) == bool(tenant), "a tenant does not read the fleet's webhook URLs"
        await fleet.operator_applies()
        policy = {**OVER_BUDGET, "notify": fleet.theirs, "within_ms": 1_000}
        await fleet.agent_applies(approval=policy, estimated_cost_micros=500_000_000)
        async with worker(fleet.stubs, ["j"]):
            name = await fleet.agent_triggers()
            assert "approval_path" not in await fleet.notification(fleet.theirs, name)
            told = await fleet.notification(fleet.ours, name)
            assert told["estimate"]["usd_micros"] == 500_000_000
            (shown,) = await fleet.listed()
            assert shown.deadline_wall_ms - shown.asked_wall_ms > 86_000_000
            request = approval_pb2.RedeemApprovalLinkRequest(link=told["approval_path"].partition("#")[2], decision=1)
            await fleet.approvals.RedeemApprovalLink(request, timeout=DEADLINE_S)
            assert (await get_job(fleet.stubs, "j")).running == 1


@pytest.mark.parametrize("what", ["replaced", "removed"])
async def test_agent_cannot_divert_request_from_operator_target(what):
    async with running_fleet() as fleet:
        await set_budget(fleet.stubs, "default", all_jobs=True, when_spent="WHEN_SPENT_ASK")
        await fleet.operator_applies(approval={**OVER_BUDGET, "notify": fleet.ours})
        policy = {"approval": {**OVER_BUDGET, "notify": fleet.theirs}} if what == "replaced" else {}
        applied = await fleet.agent_applies(**policy, estimated_cost_micros=500_000_000)
        assert "is still notified" in str(applied.warnings)
        async with worker(fleet.stubs, ["j"]):
            name = await fleet.agent_triggers()
            told = await fleet.notification(fleet.ours, name)
            assert told["approval_path"]
            assert f"has {what} the approval.notify" in told["warnings"][0]
            assert (await fleet.listed())[0].warnings == told["warnings"]
            if policy:
                assert "approval_path" not in await fleet.notification(fleet.theirs, name)


async def test_a_viewers_diff_hides_only_payloads_and_notification_targets():
    async with running_fleet() as fleet:
        await fleet.operator_applies(approval=AFTER_CHANGE)
        policy = {**AFTER_CHANGE, "otherwise": "DECISION_APPROVE", "within_ms": 1_000, "notify": fleet.theirs}
        await fleet.agent_applies(approval=policy, payload=b"hush", on_failure=fleet.theirs, description="new")
        (shown,) = await fleet.listed(fleet.as_viewer, approval_id=await fleet.agent_triggers())
        assert {each.field: each.after for each in shown.changes} == {
            "approval.otherwise": "approve",
            "approval.within": "1s",
            "description": "new",
            **dict.fromkeys(("approval.notify", "on_failure", "payload"), HIDDEN),
        }


async def test_later_job_gets_links_through_a_trusted_pattern():
    async with running_fleet() as fleet:

        def trust(pattern, url, metadata=()):
            request = approval_pb2.TrustApprovalTargetRequest(tenant="default", job=pattern, notify=url, **BY)
            return fleet.approvals.TrustApprovalTarget(request, timeout=DEADLINE_S, metadata=metadata)

        assert (await refused(trust("*", fleet.theirs, fleet.as_agent))).code == Code.PERMISSION_DENIED
        assert (await refused(trust("*j*", fleet.theirs))).reason == "NAME_INVALID"
        assert "no matching job" in (await trust("j*", fleet.theirs)).warnings[0]
        await fleet.agent_applies(approval={"notify": fleet.theirs})
        assert "approval_path" in await fleet.notification(fleet.theirs, await fleet.agent_triggers(payload=b"1"))
        await trust("j*", "")
        assert "approval_path" not in await fleet.notification(fleet.theirs, await fleet.agent_triggers(payload=b"2"))
