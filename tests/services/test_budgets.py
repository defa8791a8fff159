"""Budgets and approvals over the API. tests/core/testdata has their rules."""

import json

from tenure.v1 import approval_pb2, approval_pb2_grpc, budget_pb2, budget_pb2_grpc, job_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S, Code, agent, refused
from tests.services.overview.reading import overview
from tests.services.translate.webhook_server import hooked
from tests.services.work import BY, apply, assigned, complete, definition, explain, get_job, machine, trigger, worker
from tests.support.waiting import eventually


async def set_budget(stubs, tenant="default", amount=1_000_000, name="b", **spec):
    caps = [{"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": amount}]
    request = budget_pb2.SetBudgetRequest(tenant=tenant, name=name, spec={"caps": caps, **spec}, **BY)
    await budget_pb2_grpc.BudgetServiceStub(stubs.channel).SetBudget(request, timeout=DEADLINE_S)


async def test_budget_file_is_applied_atomically(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stub = budget_pb2_grpc.BudgetServiceStub(cluster.stubs(local=True).channel)
    state = machine(cluster)
    own = {"tenant": "default", **BY}
    caps = [{"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_DAY", "amount": 9}]

    def apply_file(parent="top", limits=1, **jobs):
        request = budget_pb2.ApplyFileRequest(
            limits=[{"name": f"l{each}", "bounds": {"runs_at_once": 1}, **own} for each in range(limits)],
            budgets=[{"name": n, "spec": {"caps": caps, "parent": p}, **own} for n, p in (("top", ""), ("b", parent))],
            **(jobs or {"apply": {"jobs": [definition("j", budget="b")], **BY}}),
        )
        return stub.ApplyFile(request, timeout=DEADLINE_S)

    stale = definition("j")
    stale.expected_revision = 7
    for reason, wrong in {
        "BUDGET_NOT_FOUND": {"parent": "missing"},
        "SHARED_LIMITS_FULL": {"limits": 101},
        "JOB_REVISION_MISMATCH": {"apply": {"jobs": [stale]}},
        "JOB_NOT_FOUND": {"rollback": {"name": "j", **own}},
        "FIELD_INVALID": {"apply": {"jobs": [definition("j")], "dry_run": True}},
    }.items():
        assert (await refused(apply_file(**wrong))).reason == reason
        assert not (state.budgets.table or state.shared_limits("default") or state.job("default", "j"))
    assert not (await apply_file()).apply.jobs[0].warnings
    audited = [f"{row.call} {row.objects[0]}" for row in state.audit_entries()]
    assert audited[:4] == ["ApplyJobs j", "SetBudget b", "SetBudget top", "SetLimit l0"]


async def test_run_reserves_allowance_and_other_runs_wait(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    assert "spec.caps[0].amount is -1" in (await refused(set_budget(stubs, amount=-1))).message
    await set_budget(stubs, "", all_jobs=True)
    await apply(stubs, *(definition(name, estimated_cost_micros=600_000) for name in ("one", "two")))
    async with worker(stubs, ["*"], slots=2) as agent:
        assert (await trigger(stubs, "one")).run_id, "the entry of the trigger also reserves and starts"
        run = await assigned(agent)
        assert run.share == job_pb2.Share(usd_micros=600_000)
        await trigger(stubs, "two")
        assert "b has $0.40 left of $1, this run needs about $0.60" in (await explain(stubs, "two")).explanation
        more = budget_pb2.ExtendShareRequest(run_id=run.run_id, token=run.token, needed={"usd_micros": 1_000_001})
        answer = (await agent.do(2, extend_share=more)).extend_share
        assert (answer.refused_by, answer.held_by_others, answer.share) == ("b", False, run.share)
        end = complete(run)
        end["complete_run"].spent.usd_micros = 250_000
        await agent.do(3, **end)
        await assigned(agent, 2)
        seen = await overview(cluster)
        assert (seen.budgets[0].uses[0].spent, seen.budgets[0].uses[0].reserved) == (250_000, 600_000)
        assert [each.job for each in seen.budgets[0].spenders] == [each.name for each in seen.costliest] == ["one"]
        assert not (await overview(cluster, tenant="other")).budgets[0].spenders


async def test_job_reporting_no_cost_gets_warning(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    assert "there is no budget b" in (await apply(stubs, definition("j", budget="b"))).jobs[0].warnings[0]
    await set_budget(stubs)
    async with worker(stubs, ["j"]) as agent:
        for number in (1, 2, 3):
            assert not (await get_job(stubs, "j")).warnings
            await trigger(stubs, "j")
            await agent.do(number + 1, **complete(await assigned(agent, number)))
    assert "its last 3 runs reported no cost" in (await get_job(stubs, "j")).warnings[0]


async def test_approval_link_survives_restart_and_works_only_once(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("one", approval={}), definition("two", approval={}))
    one, two = [(await trigger(stubs, name)).approval_id for name in ("one", "two")]
    assert "it is missed if there is no decision within" in (await explain(stubs, "one")).explanation
    request = approval_pb2.CreateApprovalLinkRequest(tenant="default", approval_id=one, **BY)
    approvals = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
    link = (await approvals.CreateApprovalLink(request, timeout=DEADLINE_S)).link
    await cluster[0].stop()
    await cluster[0].start()
    await cluster.ready()
    stubs = cluster.stubs(local=True)
    approvals = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)

    def redeem(text, decision=job_pb2.DECISION_APPROVE):
        request = approval_pb2.RedeemApprovalLinkRequest(link=text, decision=decision)
        return approvals.RedeemApprovalLink(request, timeout=DEADLINE_S)

    for wrong in (one, link[:-1], link.replace(one, two, 1)):
        assert (await refused(redeem(wrong))).code == Code.NOT_FOUND
    assert (await refused(redeem(link, 0))).code == Code.INVALID_ARGUMENT
    async with worker(stubs, ["*"], slots=2) as agent:
        await redeem(link)
        assert (await assigned(agent)).job == "one"
        assert (await refused(redeem(link))).code == Code.NOT_FOUND
        assert [each.approval_id for each in (await overview(cluster)).approvals] == [two]
    change = next(machine(cluster).audit_entries())
    assert (change.identity, change.objects) == ("approval link of anybody", ("one",))


async def test_approval_link_survives_opening_but_expires_when_job_changes(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    approvals = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
    await apply(stubs, definition("j", approval={}))
    old = (await trigger(stubs, "j")).approval_id
    request = approval_pb2.CreateApprovalLinkRequest(tenant="default", approval_id=old, **BY)
    link = (await approvals.CreateApprovalLink(request, timeout=DEADLINE_S)).link
    await approvals.OpenApprovalLink(approval_pb2.OpenApprovalLinkRequest(link=link), timeout=DEADLINE_S)
    assert machine(cluster).approval(old)
    assert link.partition(".")[2] not in repr(machine(cluster).approval(old))
    await apply(stubs, definition("j", approval={}, payload=b"other"))
    (new,) = (await overview(cluster)).approvals
    for text in (link, link.replace(old, new.approval_id, 1)):
        request = approval_pb2.RedeemApprovalLinkRequest(link=text, decision=job_pb2.DECISION_APPROVE)
        assert (await refused(approvals.RedeemApprovalLink(request, timeout=DEADLINE_S))).code == Code.NOT_FOUND


async def test_webhook_gets_approval_link_except_for_fleet_budget():
    async with hooked() as (stubs, server, address):
        await set_budget(stubs, "", 0, when_spent="WHEN_SPENT_ASK")
        await apply(stubs, definition("j", budget="b", approval={"notify": f"{address}/tenure"}))
        approvals = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
        async with worker(stubs, ["j"]):
            name = (await trigger(stubs, "j")).approval_id
            await eventually(lambda: server.requests)
            link = json.loads(server.requests[0][2])["data"]["approval_path"].removeprefix("/approve.html#")
            request = approval_pb2.OpenApprovalLinkRequest(link=link)
            assert (await approvals.OpenApprovalLink(request, timeout=DEADLINE_S)).approval.approval_id == name
            request = approval_pb2.RedeemApprovalLinkRequest(link=link, decision=job_pb2.DECISION_APPROVE)
            await approvals.RedeemApprovalLink(request, timeout=DEADLINE_S)
            await eventually(lambda: b"b has $0 left" in server.requests[-1][2])
        assert b"approval_path" not in server.requests[-1][2]


async def test_budgets_are_listed_whole_in_pages_or_by_name(cluster, monkeypatch):
    monkeypatch.setattr("sidecar.services.budgets.BUDGETS_STEP", 2)
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    keys = [("", "b"), ("default", "a"), ("default", "b"), ("default", "bb"), ("other", "a"), ("other", "b")]
    for tenant, name in reversed(keys):
        await set_budget(stubs, tenant, name=name)

    async def pages(**fields):
        request = budget_pb2.ListBudgetsRequest(**fields)
        found = []
        while not found or request.page_token:
            response = await budget_pb2_grpc.BudgetServiceStub(stubs.channel).ListBudgets(request, timeout=DEADLINE_S)
            found.append([(each.tenant, each.name) for each in response.budgets if each.revisions])
            request.page_token = response.next_page_token
        return found

    assert await pages() == [keys]
    assert await pages(page_size=3) == [keys[:3], keys[3:]]
    assert await pages(page_size=1, tenant="other") == [[keys[0]], [keys[4]], [keys[5]]]
    assert await pages(page_size=2, name="b") == [[keys[0], keys[2]], [keys[5]]]
    assert await pages(name="bb", tenant="other") == [[]]
    assert (await refused(pages(page_token="x"))).reason == "PAGE_TOKEN_INVALID"


async def test_oversized_whole_list_leaves_out_history(cluster, monkeypatch):
    monkeypatch.setattr("sidecar.services.budgets.WHOLE_LIST_BYTES_MAX", 1)
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    for amount in (1, 2):
        await set_budget(stubs, amount=amount)
    stub = budget_pb2_grpc.BudgetServiceStub(stubs.channel)
    (budget,) = (await stub.ListBudgets(budget_pb2.ListBudgetsRequest(), timeout=DEADLINE_S)).budgets
    assert [each.revision for each in budget.revisions] == [2] and "history is left out" in budget.warnings[0]


def cap_request(amount, **fields):
    caps = [{"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_DAY", "amount": amount}]
    return budget_pb2.SetBudgetRequest(name="b", spec={"caps": caps}, **BY, **fields)


async def test_unary_repeat_of_a_streamed_change_keeps_a_later_one(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    stub = budget_pb2_grpc.BudgetServiceStub(stubs.channel)
    first = cap_request(1, tenant="default", request_id="first")
    async with agent(stubs) as one:
        applied = (await one.do(1, set_budget=first)).set_budget
        await one.do(2, close_session={})
    await stub.SetBudget(cap_request(2, tenant="default"), timeout=DEADLINE_S)
    assert await stub.SetBudget(first, timeout=DEADLINE_S) == applied
    assert machine(cluster).budgets.table["default", "b"].spec.caps[0].amount == 2


async def test_streamed_change_without_request_id_is_applied_once(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    async with agent(cluster.stubs(local=True)) as one:
        applied = await one.do(1, set_budget=cap_request(1))
        await one.do(2, set_budget=cap_request(2))
        del one.results[1]
        assert await one.do(1, set_budget=cap_request(1)) == applied
    assert machine(cluster).budgets.table["default", "b"].spec.caps[0].amount == 2


async def test_stream_reads_one_budget_of_its_own_tenant(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    for tenant in ("", "default", "other"):
        await set_budget(stubs, tenant)
    request = budget_pb2.ListBudgetsRequest(tenant="default", name="b")
    unary = await budget_pb2_grpc.BudgetServiceStub(stubs.channel).ListBudgets(request, timeout=DEADLINE_S)
    async with agent(stubs) as one:
        listed = (await one.do(1, list_budgets={"name": "b"})).list_budgets
        assert listed.read.linearizable and listed.budgets == unary.budgets
        assert [each.tenant for each in listed.budgets] == ["", "default"]
        assert (await one.do(2, list_budgets={})).error.detail.reason == "NAME_INVALID"
        assert (await one.do(3, list_budgets={"name": "b", "tenant": "other"})).error.detail.reason == "FIELD_INVALID"
        assert (await one.do(4, set_budget=cap_request(1, tenant="other"))).error.detail.reason == "FIELD_INVALID"


async def test_streamed_and_unary_changes_are_audited_alike(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    await budget_pb2_grpc.BudgetServiceStub(stubs.channel).SetBudget(
        cap_request(1, tenant="default"), timeout=DEADLINE_S
    )
    async with agent(stubs) as one:
        await one.do(1, set_budget=cap_request(2, request_id="second"))
        await one.do(2, set_budget=cap_request(3))
    rows = [row for row in machine(cluster).audit_entries() if row.call == "SetBudget"]
    assert len(rows) == 3
    assert len({(row.identity, row.role, row.address, row.tenant, row.objects, row.note) for row in rows}) == 1
