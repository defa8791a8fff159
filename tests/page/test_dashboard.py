"""Tests of the dashboard in Chromium against a real sidecar, as an on-call engineer would use it."""

from __future__ import annotations

import asyncio
import json
import re

import pytest
from playwright.async_api import Browser, expect
from tenure.v1 import (
    approval_pb2,
    approval_pb2_grpc,
    dedup_pb2,
    job_pb2,
    limit_pb2,
    switch_pb2,
)

from sidecar.web.server import DashboardServer
from tests.cli.agent import Agent
from tests.client.budget_helpers import set_budget
from tests.core.extensions.budget_helpers import budget
from tests.page.browsing import HOSTILE, TOKEN, confirm, held_for_doubts, open_dashboard, open_details
from tests.page.browsing import browser as browser
from tests.page.browsing import cluster as cluster
from tests.page.browsing import server as server
from tests.services.api import DEADLINE_S, acquire, get_lease, open_session
from tests.services.cluster import Cluster
from tests.services.filling import put
from tests.services.test_actions import asking
from tests.services.work import (
    apply,
    assigned,
    definition,
    explain,
    get_job,
    set_switch,
    trigger,
    wall_ms,
    worker,
)
from tests.support.waiting import eventually


async def test_jobs_that_need_attention_are_listed_and_markup_is_escaped(
    browser: Browser, server: DashboardServer
) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.get_by_role("heading", level=1)).to_have_text("2 problems need attention")
    await expect(page.locator("li.problem").first).to_contain_text(HOSTILE)
    await expect(page.locator("li.problem").nth(1)).to_contain_text("other/nobody")
    assert "#token" not in page.url and not await page.locator("main img").count()


@pytest.mark.parametrize("width", [375, 768, 1_440])
async def test_dashboard_fits_screen_width(browser: Browser, server: DashboardServer, width: int) -> None:
    page = await open_dashboard(browser, server, TOKEN, width)
    await expect(page.get_by_role("heading", level=1)).to_be_visible()
    assert await page.evaluate("document.documentElement.scrollWidth") <= width
    await page.get_by_role("link", name="default/broken").first.click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("broken")
    assert await page.evaluate("document.documentElement.scrollWidth") <= width


async def test_dashboard_is_read_only_without_token(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    job = switch_pb2.SWITCH_SCOPE_JOB
    pause = switch_pb2.SWITCH_MODE_PAUSE
    await set_switch(cluster.stubs(), job, pause, tenant="default", job="well")
    page = await open_dashboard(browser, server)
    await expect(page.get_by_role("heading", level=1)).to_have_text("1 problem needs attention")
    await expect(page.locator("#who")).to_have_text("read only")
    await expect(page.locator("main")).to_contain_text("Stopped by a switch")
    assert await page.locator("header button:visible, .need button, .problem button").count() == 0


async def test_job_can_be_stopped_resumed_and_undone(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await open_details(page, "default/broken")
    await page.get_by_role("button", name="Stop… default/broken").click()
    dialog = page.get_by_role("dialog")
    await expect(dialog).to_contain_text("0 active runs")
    await dialog.get_by_role("textbox").fill("it harms \u202e")
    await dialog.get_by_role("button", name="Stop").click()
    await expect(page.locator("main")).to_contain_text("it harms \\u{202e}")
    assert (await get_job(cluster.stubs(), "broken")).switch_id
    await page.locator("#notice").get_by_role("button", name="Resume").click()
    await expect(page.locator("#notice")).to_contain_text("Undone")
    assert not (await get_job(cluster.stubs(), "broken")).switch_id


async def test_rollback_works_by_keyboard_alone(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.locator("li.problem").first).to_be_visible()
    await page.keyboard.press("j")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("heading", level=1)).to_have_text("broken")
    await page.get_by_role("button", name="Roll back to 1…").press("Enter")
    await expect(page.get_by_role("dialog")).to_contain_text("description new old")
    await page.keyboard.type("the new one fails")
    await page.keyboard.press("Enter")
    await expect(page.locator("#notice")).to_contain_text("Done. default/broken is rolled back.")
    assert (await get_job(cluster.stubs(), "broken")).spec.description == "old"


async def test_disabled_job_has_no_due_time(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await apply(cluster.stubs(), definition("resting", schedule={"cron": "@daily"}, enabled=False))
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("link", name="Jobs", exact=True).click()
    await expect(page.get_by_role("row").filter(has_text="resting")).to_contain_text("disabled")
    await page.get_by_role("row").get_by_role("link", name="resting").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("resting")
    await expect(page.get_by_text("disabled", exact=True)).to_be_visible()


async def test_dashboard_reports_when_updates_stop(browser: Browser, server: DashboardServer) -> None:
    page = await open_dashboard(browser, server)
    await expect(page.locator("#live")).to_have_text("Live")
    await server.stop()
    await expect(page.locator("#live")).to_contain_text("Not updating", timeout=60_000)
    await expect(page.get_by_role("heading", level=1)).to_have_text("1 problem needs attention")


@pytest.mark.parametrize("width", [375, 1_440])
async def test_doubts_are_settled_and_the_occurrence_continues(
    browser: Browser, server: DashboardServer, cluster: Cluster, width: int
) -> None:
    keys = await held_for_doubts(cluster, HOSTILE, "bob", steps=30)
    page = await open_dashboard(browser, server, TOKEN, width)
    await page.get_by_role("button", name="Settle… other/mail").click()
    await expect(page.locator(".cause")).to_contain_text(f"TimeoutError: {HOSTILE}")
    await expect(page.locator(".doubt")).to_have_count(2)
    await page.get_by_role("link", name="other/mail").click()
    await expect(page.locator(".due")).to_contain_text("30 steps, 2 effects, 2 in doubt")
    await expect(page.get_by_role("button", name="Run now…")).to_have_count(0)
    await page.get_by_role("button", name="Settle… the occurrence").click()
    await expect(page.locator(".doubt").first).to_contain_text(HOSTILE)
    assert not await page.locator("main img").count()
    assert await page.evaluate("document.documentElement.scrollWidth") <= width

    await page.locator(".doubt").first.get_by_role("button", name="It happened…").click()
    await page.get_by_label("Result that the handler receives").fill("sent")
    await page.get_by_label("Reason").fill("it is in the mail log")
    await expect(page.get_by_role("alert")).to_contain_text("not valid JSON")
    await page.get_by_label("Result that the handler receives").fill('"gesendet ✓"')
    await page.get_by_label("Reason").press("Enter")
    await expect(page.locator("#notice")).to_contain_text("still has 1 effect in doubt")
    await page.get_by_role("button", name="It did not happen… email (bob)").click()
    await confirm(page, "Settle", "it is not in the mail log")
    await expect(page.locator("#notice")).to_contain_text("The occurrence continues.")
    await expect(page.locator(".doubt")).to_have_count(0)

    stubs = cluster.stubs(local=True)
    requests = [dedup_pb2.GetRecordRequest(tenant="other", key=key) for key in keys]
    happened, not_happened = [(await stubs.dedup.GetRecord(each, timeout=DEADLINE_S)).record for each in requests]
    assert happened.result.decode() == '"gesendet ✓"'
    assert not_happened.state == dedup_pb2.RECORD_STATE_RETRYABLE
    assert not (await explain(stubs, "mail", tenant="other")).occurrences[0].held


@pytest.mark.parametrize(
    ("answer", "consequence", "result", "cleared"),
    [
        ("Same work…", "use the earlier result", b"7", False),
        ("New work…", "run only this call", b"", False),
        ("New path…", "is repeated", b"", True),
    ],
)
async def test_changed_path_can_be_resolved_either_way(
    browser: Browser,
    server: DashboardServer,
    cluster: Cluster,
    answer: str,
    consequence: str,
    result: bytes,
    cleared: bool,
) -> None:
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("mail", "other"))
    await trigger(stubs, "mail", "other")
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    run = await agent.claim("mail")
    request = dedup_pb2.GetRecordRequest(tenant="other", key=await agent.change_path(run))
    await agent.complete(run)
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Settle… other/mail").click()
    await expect(page.locator(".doubt")).to_contain_text(
        re.compile(r"Is email the same work as the earlier call\? new.*Earlier call: email \(old\)")
    )
    await page.get_by_role("button", name=f"{answer} email (new)").click()
    await expect(page.get_by_role("dialog")).to_contain_text(consequence)
    await confirm(page, "Settle", "compared both")
    await expect(page.locator("#notice")).to_contain_text("The occurrence continues.")
    record = (await stubs.dedup.GetRecord(request, timeout=DEADLINE_S)).record
    assert (record.result, record.cleared) == (result, cleared)
    run = await agent.claim("mail")
    await agent.reject(f"{run.idempotency_key}/sms")
    await agent.complete(run)
    await page.get_by_role("link", name="other/mail").click()
    await expect(page.locator(".due .story .late")).to_contain_text("1 effect not known to be done")


async def test_retrying_at_most_once_job_requires_confirmation(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    await held_for_doubts(cluster, "ann", delivery="DELIVERY_AT_MOST_ONCE")
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Settle… other/mail").click()
    await page.get_by_role("button", name="It did not happen…").click()
    await confirm(page, "Settle", "it is not in the mail log")
    await expect(page.locator("#notice")).to_contain_text("stays held")
    await page.get_by_role("button", name="Retry…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("Warning: This job is at_most_once")
    await page.get_by_label("Reason").fill("it is safe to continue")
    await page.get_by_role("dialog").get_by_role("button", name="Retry").click()
    await expect(page.locator("dialog input:invalid")).to_have_count(1)
    await page.get_by_label("Start this at-most-once handler again").check()
    await confirm(page, "Retry", "it is safe to continue")
    assert (await explain(cluster.stubs(local=True), "mail", tenant="other")).occurrences[
        0
    ].state == job_pb2.OCCURRENCE_STATE_PENDING


async def test_a_lease_is_released_and_returned(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    holder, other = [await open_session(stubs, info={"agent": name}, ttl_ms=600_000) for name in ("ann", "bob")]
    await acquire(stubs, holder, "ledger", request_id="first")
    waiting = asyncio.create_task(acquire(stubs, other, "ledger", request_id="second", wait_ms=60_000, timeout_s=60))
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.locator("li.lease", has_text="default/ledger")).to_contain_text("Waiting: bob")
    await page.get_by_role("button", name="Release…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("The queue has 1 agent. The first in the queue gets")
    await confirm(page, "Release", "it hangs")
    await waiting
    await page.locator("#notice").get_by_role("button", name="Return the lease").click()
    await expect(page.locator("#notice")).to_contain_text("Undone")
    assert (await get_lease(stubs, "ledger")).holders[0].session_id == holder


async def test_a_backfill_is_started_and_undone(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    page = await open_dashboard(browser, server, TOKEN)
    await page.goto(f"http://127.0.0.1:{server.port}/#/job/other/nobody")
    await page.get_by_role("button", name="Backfill a period…").click()
    await page.get_by_role("dialog").get_by_role("combobox").select_option("the last 3 hours")
    await expect(page.get_by_role("dialog")).to_contain_text("3 occurrences will run")
    await confirm(page, "Backfill", "the outage is over")
    assert (await get_job(stubs, "nobody", "other")).pending == 3
    await page.locator("#notice").get_by_role("button", name="Undo").click()
    await expect(page.locator("#notice")).to_contain_text("cancelled 3 occurrences")
    assert not (await get_job(stubs, "nobody", "other")).pending


async def test_forgotten_due_time_is_backfilled_only_if_confirmed(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    stubs = cluster.stubs(local=True)
    hour_ms = 3_600_000
    await apply(stubs, definition("hourly", "other", schedule={"cron": "0 * * * *"}, history_count=1))
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    times = {"from_wall_ms": wall_ms() - 12 * hour_ms, "to_wall_ms": wall_ms() - 10 * hour_ms}
    request = job_pb2.BackfillJobRequest(tenant="other", name="hourly", actor="ann", reason="an outage", **times)
    for _ in (await stubs.job.BackfillJob(request, timeout=DEADLINE_S)).due:
        await agent.complete(await agent.claim("hourly"))
    page = await open_dashboard(browser, server, TOKEN)
    await page.goto(f"http://127.0.0.1:{server.port}/#/job/other/hourly")
    await page.get_by_role("button", name="Backfill a period…").click()
    dialog = page.get_by_role("dialog")
    await dialog.get_by_role("combobox").select_option("the last 24 hours")
    await expect(dialog).to_contain_text("1 left out: may have run")
    await expect(dialog).to_contain_text("22 occurrences will run")
    await dialog.get_by_label("Also run due times whose outcome is unknown").check()
    await expect(dialog).to_contain_text("23 occurrences will run")
    await confirm(page, "Backfill", "the mail log shows nothing")
    assert (await get_job(stubs, "hourly", "other")).pending >= 23


async def test_alert_links_to_its_runbook_section(browser: Browser, server: DashboardServer) -> None:
    page = await open_dashboard(browser, server)
    await page.locator("li.problem").get_by_role("link", name="What to do").click()
    await expect(page.locator("h2:focus")).to_have_text("Occurrences failed")
    await expect(page.locator("article td").first).to_be_visible()
    await page.get_by_role("link", name="Add the result").click()
    await expect(page.locator("h2:focus")).to_have_text("Add a missing result")
    await page.goto(f"http://127.0.0.1:{server.port}/#/runbook/TenureJobFailed")
    await expect(page.locator("h3:focus")).to_have_text("TenureJobFailed")
    await expect(page.locator("article")).not_to_contain_text("<!--")
    await page.get_by_role("link", name="look up the reason").click()
    await expect(page.locator("h2:focus")).to_have_text("Why did it not run?")
    await page.goto(f"http://127.0.0.1:{server.port}/#/cluster/clocks")
    await expect(page.locator("h2:focus")).to_have_text("Clocks")


async def test_budget_is_raised_and_limit_backoff_is_cleared(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await set_budget(stubs, amount=10_000_000, unit="USD_MICROS")
    await apply(stubs, definition("dear", budget="lab", estimated_cost_micros=12_000_000))
    await trigger(stubs, "dear")
    hold = limit_pb2.HoldLimitRequest(tenant="default", name="model", for_ms=600_000, reason=HOSTILE)
    await stubs.limit.HoldLimit(hold, timeout=DEADLINE_S)
    shorter = limit_pb2.HoldLimitRequest(tenant="default", name="model", for_ms=500_000, actor="ann", reason="outage")
    await stubs.limit.HoldLimit(shorter, timeout=DEADLINE_S)
    page = await open_dashboard(browser, server, TOKEN, 375)
    await open_details(page, 'budget "lab"')
    await page.locator(".attention").get_by_role("link", name="Budgets").click()
    await page.get_by_role("heading", name="Budget lab is exhausted").wait_for()
    await page.locator("li.limit", has_text=HOSTILE).wait_for()
    await expect(page.locator("li.limit p", has_text="outage")).to_contain_text('by "ann"')
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await page.get_by_role("button", name="Raise…").click()
    await page.get_by_label("Additional dollars").fill("2.5")
    await confirm(page, "Raise", "a launch")
    await page.get_by_text("$0 of $12.50 today, $12 reserved").wait_for()
    await page.get_by_role("button", name="End the raise").click()
    await page.get_by_text("$0 of $10 today").wait_for()
    await page.get_by_role("button", name="Reopen…").click()
    await confirm(page, "Reopen", "it is back")
    assert cluster[0].runtime.proposer.machine.shared_limit("default", "model") is None


async def test_expensive_run_is_found_beyond_the_first_page_of_budgets(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    for number in range(200):
        put(cluster, budget(f"a{number}", tenant="default"))
    await set_budget(stubs, amount=10_000_000, unit="USD_MICROS")
    await apply(stubs, definition("dear", budget="lab"))
    await trigger(stubs, "dear")
    (run,) = cluster[0].runtime.proposer.machine.runs_of_job("default", "dear")  # the fixture's worker has it
    holder = {"tenant": "default", "session_id": run.session, "run_id": run.run, "token": run.token}
    await stubs.job.CompleteRun(job_pb2.CompleteRunRequest(**holder, spent={"usd_micros": 9}), timeout=DEADLINE_S)
    page = await open_dashboard(browser, server, TOKEN, 375)
    await page.goto(f"{page.url.partition('#')[0]}#/budgets")
    await expect(page.locator("section", has_text="of the first 200 budgets")).to_contain_text(run.run)


async def test_unconfirmed_cost_is_shown_with_its_cause(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await set_budget(stubs, amount=10_000_000, unit="USD_MICROS")
    await apply(stubs, definition("dear", budget="lab", estimated_cost_micros=2_000_000))
    await trigger(stubs, "dear")
    cost = {"usd_micros": 9_000_000}
    in_doubt = cost | {"causes": [{"code": "http_500", "count": 5}, {"code": HOSTILE, "count": 1}]}
    (run,) = cluster[0].runtime.proposer.machine.runs_of_job("default", "dear")  # the fixture's worker has it
    report = job_pb2.FailRunRequest(
        tenant="default", session_id=run.session, run_id=run.run, token=run.token, retryable=True
    )
    report.MergeFrom(job_pb2.FailRunRequest(error="no", spent=cost, in_doubt=in_doubt))
    await stubs.job.FailRun(report, timeout=DEADLINE_S)
    await eventually(lambda: cluster[0].runtime.proposer.machine.count_budget_waiters(("default", "lab")))
    page = await open_dashboard(browser, server, TOKEN, 375)
    named = "(5 calls got HTTP 500, cause not recorded)"
    await expect(page.locator(".attention > li", has_text="Spent $9 ")).to_contain_text(named)
    for view in ("budgets", "job/default/dear", f"occurrence/default/dear/{run.due_ms}/{run.sequence}"):
        await page.goto(f"{page.url.partition('#')[0]}#/{view}")
        await expect(page.locator("h1")).to_contain_text("lab" if view == "budgets" else "dear")
        await expect(page.locator("main")).to_contain_text(f"$9 is unconfirmed {named}")
        assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await expect(page.locator(".advice")).to_contain_text("tenure budget settle --not-billed --cause http_500")


async def test_approvals_are_decided_on_dashboard_and_by_link(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    for name in ("refund", "send"):
        await apply(stubs, definition(name, approval={}, description=HOSTILE))
        await apply(stubs, definition(name, description=HOSTILE, owner="other"), actor="ann")
        await trigger(stubs, name, payload=b"x" * 300 + b"<b>the end</b>")
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Reject… default/refund").click()
    await page.get_by_role("dialog").get_by_text("<b>the end</b>").wait_for()
    await confirm(page, "Reject", "too much")
    assert (await get_job(stubs, "refund")).skipped_total == 1

    service = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
    (left,) = (await service.ListApprovals(approval_pb2.ListApprovalsRequest(), timeout=DEADLINE_S)).approvals
    wanted = approval_pb2.CreateApprovalLinkRequest(tenant="default", approval_id=left.approval_id, actor="ann")
    link = (await service.CreateApprovalLink(wanted, timeout=DEADLINE_S)).link
    page = await open_dashboard(browser, server, width=375)
    await page.goto(f"http://127.0.0.1:{server.port}/approve.html#{link}")
    for fact in (
        HOSTILE,
        "<b>the end</b>",
        "removes the approval",
        "Revision 2 by an unknown user",
        "approval.required",
    ):
        await page.get_by_text(fact).wait_for()
    await page.get_by_label("Your name").fill("bob")
    await page.get_by_label("Reason").fill("checked")
    assert not (await get_job(stubs, "send")).running
    await page.get_by_role("button", name="Approve").click()
    await page.get_by_role("heading", name="Approved").wait_for()
    assert (await get_job(stubs, "send")).running == 1
    await page.reload()
    await page.get_by_role("heading", name="This link cannot be opened").wait_for()


async def test_actions_are_decided_with_their_full_arguments(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("support", selector=[{"key": "agent", "values": ["helper"]}]))
    arguments = f'{{"order": "A-17", "usd": 250, "note": "{HOSTILE}\u202e {"long " * 40}the end"}}'
    async with worker(stubs, ["support"], info={"agent": "helper"}, ttl_ms=600_000) as one:
        await one.do(2, serve_jobs=job_pb2.ServeJobsRequest(jobs=["support"], slots=1, follows_paths=True))
        await trigger(stubs, "support")
        await one.do(3, **asking(await assigned(one), "ann", "bob", arguments=arguments))
        shown = json.dumps(json.loads(arguments), indent=2, ensure_ascii=False).replace("\u202e", "\\u{202e}")
        page = await open_dashboard(browser, server, TOKEN)
        await expect(page.locator(".approval-facts").first).to_contain_text("more characters")
        await page.get_by_role("button", name="Reject… default/support").first.click()
        await expect(page.get_by_role("dialog").locator("pre")).to_have_text(shown)
        await confirm(page, "Reject", "too much")

        service = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
        (left,) = (await service.ListApprovals(approval_pb2.ListApprovalsRequest(), timeout=DEADLINE_S)).approvals
        wanted = approval_pb2.CreateApprovalLinkRequest(tenant="default", approval_id=left.approval_id, actor="ann")
        link = (await service.CreateApprovalLink(wanted, timeout=DEADLINE_S)).link
        page = await open_dashboard(browser, server, width=375)
        await page.goto(f"http://127.0.0.1:{server.port}/approve.html#{link}")
        await expect(page.get_by_role("heading", level=1)).to_have_text("Approve this action of default/support?")
        await expect(page.locator("pre")).to_have_text(shown)
        await page.get_by_label("Your name").fill("bob")
        await page.get_by_label("Reason").fill("checked")
        await page.get_by_role("button", name="Approve").click()
        decisions = (await assigned(one, 2)).decisions
        assert [(each.key, each.approved, each.reason) for each in decisions] == [
            ("ann", False, "too much"),
            ("bob", True, ""),
        ]
