"""Each control does what its label says, and the next view shows the result."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Browser, Route, expect
from tenure.v1 import job_pb2, switch_pb2

from sidecar.web.server import DashboardServer
from tests.client.budget_helpers import set_budget
from tests.page.browsing import (
    TOKEN,
    browser,
    cluster,
    confirm,
    create_token,
    held_for_doubts,
    open_dashboard,
    server,
    visit,
)
from tests.services.api import DEADLINE_S, acquire, open_session
from tests.services.cluster import Cluster
from tests.services.work import apply, definition, explain, get_job, machine, set_switch, trigger
from tests.support.waiting import eventually

__all__ = ["browser", "cluster", "server"]


@pytest.mark.parametrize(
    ("scope", "mode", "where", "target"),
    [
        ("JOB", "KILL", {"tenant": "other", "job": "nobody"}, "other/nobody"),
        ("TENANT", "DRAIN", {"tenant": "other"}, "all jobs of other"),
        ("FLEET", "PAUSE", {}, "the whole fleet"),
    ],
)
async def test_stopped_job_shows_who_why_and_resume(
    browser: Browser, server: DashboardServer, cluster: Cluster, scope: str, mode: str, where: dict, target: str
) -> None:
    request = switch_pb2.SetSwitchRequest(
        scope=f"SWITCH_SCOPE_{scope}", mode=f"SWITCH_MODE_{mode}", actor="eve", reason="wrong prices", **where
    )
    await cluster.stubs().switch.SetSwitch(request, timeout=DEADLINE_S)
    page = await open_dashboard(browser, server, await create_token(cluster, "root", "ADMIN"))
    await visit(page, "job/other/nobody")
    await expect(page.get_by_role("heading", level=1)).to_have_text("nobody")
    for text in (target, 'by "eve"', "wrong prices"):
        await expect(page.locator("section", has_text="Stopped by a switch")).to_contain_text(text)
    next_due = page.locator(".facts > div", has_text="Next due").locator("time")
    for absent in (next_due, page.get_by_text("Upcoming"), page.get_by_role("button", name="Run now…")):
        await expect(absent).to_have_count(0)
    await expect(page.get_by_role("button", name="Kill…")).to_have_count(int(mode != "KILL"))
    await page.get_by_role("button", name="Resume…").click()
    await confirm(page, "Resume", "fixed")
    await expect(next_due).to_be_visible()


async def test_resume_names_the_wider_switch(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await set_switch(cluster.stubs(), switch_pb2.SWITCH_SCOPE_FLEET, switch_pb2.SWITCH_MODE_PAUSE)
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/default/well")
    await page.get_by_role("button", name="Kill…").click()
    await confirm(page, "Stop", "")
    await expect(page.locator(".need")).to_contain_text("Killed")
    await page.get_by_role("button", name="Resume…").click()
    await confirm(page, "Resume", "fixed")
    await expect(page.locator("#notice")).to_contain_text("still stops default/well")
    await expect(page.locator(".need")).to_contain_text("the whole fleet")


async def test_action_shows_without_a_poll_and_outlasts_an_older_one(browser: Browser, server: DashboardServer) -> None:
    page = await browser.new_page()
    await page.add_init_script("window.setInterval = () => {}")
    await page.goto(f"http://127.0.0.1:{server.port}/#token={TOKEN}")
    await expect(page.get_by_role("heading", level=1)).to_be_visible()
    delayed: asyncio.Queue = asyncio.Queue()

    async def delay(route: Route) -> None:
        delayed.put_nowait((route, await route.fetch()))

    await page.route("**/OverviewService.GetOverview", delay, times=1)
    await page.evaluate("document.dispatchEvent(new Event('visibilitychange'))")
    route, old = await asyncio.wait_for(delayed.get(), 60)
    await page.get_by_role("button", name="Stop jobs…").click()
    await confirm(page, "Stop", "now")
    await expect(page.locator("main")).to_contain_text("Stopped by a switch")
    async with page.expect_event("requestfinished", lambda request: request == route.request):
        await route.fulfill(response=old)
    await page.get_by_role("button", name="Resume…").click()
    await confirm(page, "Resume", "fixed")
    await expect(page.locator("main")).not_to_contain_text("Stopped by a switch")


async def test_raise_by_nothing_is_rejected(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await set_budget(cluster.stubs(local=True), amount=10_000_000, unit="USD_MICROS")
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "budgets")
    await page.get_by_role("button", name="Raise…").click()
    await page.get_by_label("Reason").fill("a launch")
    await page.get_by_label("Additional dollars").fill("0")
    await page.keyboard.press("Enter")
    await expect(page.get_by_role("alert")).to_have_text("Enter an amount above 0.")
    await expect(page.get_by_role("button", name="Raise", exact=True)).to_be_disabled()


async def test_lease_is_killed_without_a_reason(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    await acquire(stubs, await open_session(stubs, ttl_ms=600_000), "ledger")
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Kill… the lease").click()
    await confirm(page, "Kill", "")


async def test_skip_link_keeps_the_view(browser: Browser, server: DashboardServer) -> None:
    page = await open_dashboard(browser, server)
    await visit(page, "jobs")
    await expect(page.get_by_role("heading", level=1)).to_have_text("Jobs")
    await page.get_by_role("link", name="Skip to content").press("Enter")
    await expect(page.locator("main")).to_be_focused()
    assert page.url.endswith("#/jobs")


@pytest.mark.parametrize(("token", "actor"), [("bob", "token bob"), ("page-0123abcd", "Eve")])
async def test_rejection_names_who_rejected(
    browser: Browser, server: DashboardServer, cluster: Cluster, token: str, actor: str
) -> None:
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("refund", approval={}))
    await trigger(stubs, "refund")
    page = await open_dashboard(browser, server, await create_token(cluster, token))
    await page.get_by_role("button", name="Reject…").click()
    if actor == "Eve":
        await page.get_by_label("Your name").fill(actor)
    await confirm(page, "Reject", "too much")
    assert (await explain(stubs, "refund")).occurrences[0].reason.endswith(f"by {actor}")


async def test_stop_through_a_link_names_its_user(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, await create_token(cluster, "page-0123abcd"))
    await visit(page, "job/default/well")
    await page.get_by_role("button", name="Stop… default/well").click()
    await page.get_by_label("Your name").fill("Eve")
    await confirm(page, "Stop", "smoke")
    await expect(page.locator("main")).to_contain_text('a dashboard user ("Eve")')
    await page.get_by_role("button", name="Resume…").click()
    await expect(page.get_by_label("Your name")).to_have_value("Eve")


async def test_undo_of_a_trigger_keeps_other_work(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("orders", "other"))
    await trigger(stubs, "orders", "other", payload=b"1")
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/other/orders")
    await page.get_by_role("button", name="Run now…").click()
    await confirm(page, "Run", "test")
    await page.get_by_role("button", name="Undo").click()
    await expect(page.locator("#notice")).to_contain_text("cancelled 1 occurrence")
    assert (await get_job(stubs, "orders", "other")).pending == 1


async def test_retried_occurrence_counts_once(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/default/broken")
    await page.get_by_role("button", name="Retry… the occurrence").click()
    await confirm(page, "Retry", "fixed")
    await eventually(lambda: machine(cluster).runs_of_job("default", "broken"))
    (run,) = machine(cluster).runs_of_job("default", "broken")  # the fixture's worker has it
    request = job_pb2.CompleteRunRequest(tenant="default", session_id=run.session, run_id=run.run, token=run.token)
    await cluster.stubs(local=True).job.CompleteRun(request, timeout=DEADLINE_S)
    await expect(page.locator(".top .facts")).to_contain_text("1 of 1")


async def test_phone_shows_the_whole_call_in_doubt(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await held_for_doubts(cluster, "customer=cus_4711, invoice=in_20481, amount=555.00, currency=usd")
    page = await open_dashboard(browser, server, TOKEN, 375)
    await page.get_by_role("button", name="Settle… other/mail").click()
    await expect(page.locator(".callee")).to_contain_text("amount=555.00")
    assert await page.locator(".callee").evaluate("each => each.scrollWidth <= each.clientWidth")
