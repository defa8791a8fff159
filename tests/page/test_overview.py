"""The order of the overview, its folded approvals, and a job's definition, in Chromium."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, Route, expect
from tenure.v1 import switch_pb2

from sidecar.core.kernel.costs import Unit
from sidecar.text.money import format_amount
from sidecar.web.server import DashboardServer
from tests.page.browsing import HOSTILE, TOKEN, confirm, held_for_doubts, open_dashboard, open_details
from tests.page.browsing import browser as browser
from tests.page.browsing import cluster as cluster
from tests.page.browsing import server as server
from tests.services.cluster import Cluster
from tests.services.overview.outage import fail_triggers_then_succeed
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
        await page.locator(".problem", has_text=job).locator("a.excerpt").click()
        await expect(page.locator("main .occurrence")).to_contain_text(fact)
        await page.go_back()
    await expect(page.locator("a.excerpt")).to_have_count(2)  # "nobody" has not been due


async def test_definition_is_in_plain_words(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    schedule = {"cron": "0 7 * * *", "zone": "Asia/Tokyo"}
    await apply(cluster.stubs(), definition("digest", schedule=schedule, payload=b'{"to":"ann"}'), actor="ann")
    for token in (TOKEN, ""):
        page = await open_dashboard(browser, server, token)
        await page.get_by_role("link", name="Jobs", exact=True).click()
        await expect(page.locator("table.jobs")).to_contain_text("Daily at 07:00, Asia/Tokyo")
        await page.get_by_role("link", name="digest").click()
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


async def test_details_stay_open_when_a_problem_arrives(browser, server, cluster):
    page = await open_dashboard(browser, server, TOKEN)
    buttons = page.locator(".problem", has_text="broken").get_by_role("button")
    await expect(buttons).to_have_text(["Retry…"])
    await open_details(page, "broken")
    await held_for_doubts(cluster, "ann")
    await expect(page.locator(".problem")).to_have_count(3)
    await expect(buttons).to_have_text(["Retry…", "Roll back…", "Stop…"])
    await expect(page.locator("details[open] > summary")).to_be_focused()


async def test_each_view_shows_the_excerpt_as_text(browser, server, cluster):
    await fail_triggers_then_succeed(cluster, "orders", [HOSTILE.encode()])
    page = await open_dashboard(browser, server, TOKEN)
    excerpt = page.locator(".excerpt", has_text=HOSTILE)
    await excerpt.click()
    await expect(page.locator(".occurrence").locator(excerpt)).to_be_visible()
    for link, view in (("other/orders", ".with-aside"), ("Occurrences", ".across-jobs")):
        await page.get_by_role("link", name=link).click()
        await expect(page.locator(view).locator(excerpt)).to_be_visible()


async def test_cluster_line_names_each_unhealthy_value(browser, server):
    page = await open_dashboard(browser, server)
    await expect(page.locator(".cluster")).to_be_visible()
    await expect(page.locator(".nodes")).to_be_hidden()
    for fault, line in (
        ({}, "Cluster healthy"),
        ({"diskFreeBytes": 1e7}, "Cluster: n1 disk free 10 MB"),
        ({"clockOffsetMs": 0, "leader": True}, "Cluster: n1 clock offset +5 s"),
        ({"connected": False}, "Cluster: n1 is unreachable"),
    ):
        node = {"nodeId": "n1", "connected": True, "heardWallMs": 1, "diskFreeBytes": 1e9, "diskTotalBytes": 2e9}
        summarize = "async now => (await import('./cluster.js')).summarizeCluster(now)[0].textContent"
        others = [node | {"nodeId": name, "clockOffsetMs": "-5000"} for name in ("n2", "n3")]
        assert await page.evaluate(summarize, {"nodes": [node | fault, *others], "status": {"ready": True}}) == line


async def test_changes_read_as_sentences(browser, server):
    page = await open_dashboard(browser, server)
    render = "async row => (await import('./changes.js')).changeList([row]).querySelector('li div').textContent"
    for change, text in (
        ({"call": "SetTenantHooks"}, "set the default webhooks for everything"),
        ({"call": "NewerMethod", "objects": ["pay"]}, "made a change to pay"),
        ({"objects": ["pay"], "detail": "approved a12: refund"}, "approved a call of refund in pay"),
    ):
        row = {"identity": "the operator socket", "actor": "ann"} | change
        assert await page.evaluate(render, row) == f'An operator ("ann") {text}.'


async def test_money_reads_as_in_the_cli(browser, server):
    page = await open_dashboard(browser, server)
    amounts = [0, 1, 5_833, 100_000, 175_675, 999_499, 999_600, 1_000_000, 12_345_678, 5_000_000_000]
    shown = await page.evaluate("async all => all.map((await import('./units.js')).dollars)", amounts)
    assert shown == [format_amount(Unit.USD_MICROS, each) for each in amounts]
