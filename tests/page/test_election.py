"""The dashboard names each sickness with its cause and its action, and shows an election's terms."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect

from sidecar.web.server import DashboardServer
from tests.page.browsing import HOSTILE, TOKEN, browser, cluster, confirm, open_dashboard, open_details, server
from tests.services.cluster import Cluster
from tests.services.overview.sickness import abandon, depart, fail_terms, lead_family, stalled_leader

__all__ = ["browser", "cluster", "server"]


@pytest.mark.parametrize(("token", "width"), [(TOKEN, 1_440), (TOKEN, 375), ("", 1_440)])
async def test_terms_show_errors_only_to_operators(
    browser: Browser, server: DashboardServer, cluster: Cluster, token: str, width: int
) -> None:
    await fail_terms(cluster, "mail/poller", f"KeyError: {HOSTILE}", owner=HOSTILE)
    page = await open_dashboard(browser, server, token, width)
    await page.locator(".attention").get_by_role("link", name="mail/poller").click()
    await expect(page.locator("li.term .state")).to_have_text(["Failed"] * 3)
    await open_details(page, "recent terms")
    text = await page.locator("main").inner_text()
    assert text.count(f"KeyError: {HOSTILE}") == (4 if token else 0)
    assert f"Owner: {HOSTILE}" in text and "(a value)" not in text and not await page.locator("main img").count()
    await expect(page.locator(".attention")).to_contain_text("pid 4711")
    starts = await page.locator(".span").evaluate_all("bars => bars.map(bar => bar.offsetLeft)")
    assert starts[0] > starts[-1]
    assert await page.evaluate("document.documentElement.scrollWidth") <= width
    await page.get_by_role("link", name="What to do").click()
    await expect(page.locator("[data-here]")).to_have_text("A leader or a replica is sick")


async def test_buttons_retire_and_release(
    browser: Browser, server: DashboardServer, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await abandon(cluster, "old", monkeypatch)
    async with stalled_leader(cluster, "poller", HOSTILE) as standby:
        page = await open_dashboard(browser, server, TOKEN)
        rows = page.locator(".attention li")
        await expect(rows.filter(has_text="Stalled")).to_contain_text(HOSTILE)
        await rows.get_by_role("button", name="Release…").click()
        await confirm(page, "Release", "it hangs")
        await standby
    await expect(rows.filter(has_text="Stuck")).to_contain_text("Replica inbox on web-1")
    await rows.get_by_role("button", name="Retire…").click()
    await confirm(page, "Retire", "obsolete")
    await expect(rows.filter(has_text="election old")).to_have_count(0)


async def test_family_is_one_row_and_one_problem(
    browser: Browser, server: DashboardServer, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    *_, gone = await lead_family(cluster, (6, 5, 2), f"{HOSTILE}:")
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.locator("li.lease")).to_contain_text([f"{HOSTILE}:*13 elections on 3 replicas, 2 to 6 each"])
    await expect(page.locator("li.lease")).to_have_count(1)

    await depart(cluster, gone, monkeypatch)
    problem = page.locator(".attention > li", has_text="13 elections: 2 without a leader")
    await problem.locator("> details > summary").click()
    await expect(problem).to_contain_text("| grep")
    assert not await page.locator("main img").count()
    await problem.get_by_role("button", name="Retire…").first.click()
    await confirm(page, "Retire", "departed")
    await expect(page.locator(".attention > li", has_text="In election")).to_contain_text(f"{HOSTILE}:c012")
    await page.locator("li.lease").get_by_role("link").click()
    await expect(page.locator("li.lease")).to_have_count(12)
