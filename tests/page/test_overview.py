"""The order of the overview, its folded approvals, and a job's definition, in Chromium."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from sidecar.web.server import DashboardServer
from tests.page.test_dashboard import TOKEN, confirm, held_for_doubts, open_dashboard
from tests.page.test_dashboard import browser as browser
from tests.page.test_dashboard import cluster as cluster
from tests.page.test_dashboard import server as server
from tests.services.cluster import Cluster
from tests.services.work import apply, definition, trigger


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
    summary, values = page.locator(".folded > summary"), page.locator(".folded pre:visible")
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
