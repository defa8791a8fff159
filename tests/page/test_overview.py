"""The order of the overview, its folded approvals, and a job's definition, in Chromium."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Route, expect
from tenure.v1 import switch_pb2

from sidecar.web.server import DashboardServer
from tests.page.test_dashboard import TOKEN, confirm, held_for_doubts, open_dashboard
from tests.page.test_dashboard import browser as browser
from tests.page.test_dashboard import cluster as cluster
from tests.page.test_dashboard import server as server
from tests.services.cluster import Cluster
from tests.services.work import apply, clear_switch, definition, set_switch, trigger


@pytest.mark.parametrize("width", [375, 1_440])
async def test_approvals_fold_below_incidents_and_stay_open(
    browser: Browser, server: DashboardServer, cluster: Cluster, width: int
) -> None:
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("reply", approval={}))
    payloads = [b'{"to":"ann","id":12345678901234567890}', b'{"usd":900,"usd":1}', b"text", b"[]"]
    for payload in payloads:
        await trigger(stubs, "reply", payload=payload)
    page = await open_dashboard(browser, server, TOKEN, width)
    summary = page.locator(".folded > summary")
    values = page.locator(".folded pre:visible")
    await expect(summary).to_contain_text("4 requests of default/reply. If no one acts on the most urgent: it is rej")
    assert (await page.locator("h2").all_inner_texts())[:2] == ["Needs attention", "Awaiting approval"]
    await expect(values).to_have_count(0)

    await summary.press("Enter")
    formatted = '{\n  "to": "ann",\n  "id": 12345678901234567890\n}'
    assert sorted(await values.all_inner_texts()) == sorted([formatted, *(each.decode() for each in payloads[1:])])
    assert await page.evaluate("document.documentElement.scrollWidth") <= width
    await expect(page.locator(".folded .wrong")).to_have_count(0)
    await page.get_by_role("button", name="Reject… default/reply").first.press("Enter")
    await confirm(page, "Reject", "too much")
    await expect(summary).to_contain_text("3 requests")
    await expect(values).to_have_count(3)


async def test_incidents_link_to_their_occurrences(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await held_for_doubts(cluster, "ann")
    page = await open_dashboard(browser, server, TOKEN)
    for job, fact in (("broken", "onerror"), ("mail", "TimeoutError: ann")):
        await page.get_by_role("link", name=f"What happened to {job}").click()
        await expect(page.locator("main .occurrence")).to_contain_text(fact)
        await page.go_back()
    await expect(page.get_by_role("link", name="What happened")).to_have_count(2)  # "nobody" has not been due


async def test_definition_is_in_plain_words(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    schedule = {"cron": "0 7 * * *", "zone": "Asia/Tokyo"}
    await apply(cluster.stubs(), definition("digest", schedule=schedule, payload=b'{"to":"ann"}'), actor="ann")
    for token in (TOKEN, ""):
        page = await open_dashboard(browser, server, token)
        await expect(page.locator("table.jobs")).to_contain_text("Daily at 07:00, Asia/Tokyo")
        await page.get_by_role("link", name="default/digest").last.click()
        await expect(page.locator(".definition b")).to_have_text("Daily at 07:00, Asia/Tokyo")
        await expect(page.locator(".definition")).to_contain_text("gets up to 3 attempts")
        assert await page.locator(".definition pre").all_inner_texts() == ['{\n  "to": "ann"\n}'] * bool(token)
        await expect(page.locator("main")).not_to_contain_text("anybody")


async def test_deploy_and_fleet_resume_look_healthy(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    stubs = cluster.stubs(local=True)
    page = await open_dashboard(browser, server, TOKEN)

    async def add_surge(route: Route) -> None:
        overview = await (await route.fetch()).json()
        overview["teams"][0] |= {"agentsMost": "4", "agentsLost": lost}
        await route.fulfill(json=overview)

    lost = "0"
    await page.route("**/OverviewService.GetOverview", add_surge)
    switch = await set_switch(stubs, switch_pb2.SWITCH_SCOPE_FLEET, switch_pb2.SWITCH_MODE_PAUSE)
    await clear_switch(stubs, switch.switch_id)
    await expect(page.locator(".log")).to_contain_text("resumed everything")
    await expect(page.locator(".say b")).to_have_count(0)
    lost = "1"
    await page.reload()
    await expect(page.locator(".say b")).to_have_text("1 agent recently lost.")
    await page.unroute_all(behavior="wait")


async def test_long_payload_leaves_approve_on_screen(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    await apply(cluster.stubs(), definition("reply", approval={}))
    await trigger(cluster.stubs(), "reply", payload=str([[0]] * 30).encode())
    page = await open_dashboard(browser, server, TOKEN, 375)
    await expect(page.locator(".approval")).to_contain_text("expires in")
    await page.locator(".approval").evaluate("row => row.scrollIntoView()")
    await expect(page.get_by_role("button", name="Approve…")).to_be_in_viewport(ratio=1)
