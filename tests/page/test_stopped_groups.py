"""Stopped groups of triggers, in Chromium."""

from playwright.async_api import expect

from tests.page.browsing import HOSTILE, TOKEN, browser, cluster, confirm, open_dashboard, server
from tests.services.overview.outage import stop_groups
from tests.services.work import machine

__all__ = ["browser", "cluster", "server"]


async def test_operator_finds_and_retries_stopped_groups(cluster, browser, server):
    await stop_groups(cluster, "support", {HOSTILE: 3, "b": 1})
    page = await open_dashboard(browser, server, TOKEN)
    problem = page.locator("li.problem", has_text="2 failed and are held for review")
    await expect(problem.locator(".lead")).to_contain_text("2 stopped groups with 2 events waiting behind holds")
    await expect(problem.locator(".gist")).to_contain_text("the model is down")

    await page.evaluate("location.hash = '#/job/other/support'")
    await expect(page.locator(".job-head")).to_contain_text("2 stopped groups with 2 events")
    await expect(page.locator(".job-head code")).to_contain_text("job retry other/support --all --state held")
    await page.get_by_role("link", name=HOSTILE, exact=True).first.click()
    await expect(page.get_by_label("Group", exact=True)).to_have_value(HOSTILE)
    await expect(page.locator("ol.due > li")).to_have_count(3)
    await page.locator("ol.due > li", has_text="Failed, held").locator("a.excerpt").click()
    await expect(page.locator(".advice")).to_contain_text("Fix the cause, then retry. Its group waits")
    await expect(page.locator(".occurrence .top")).to_contain_text(f"Group {HOSTILE}")

    await page.evaluate("location.hash = '#/job/other/support'")
    await page.get_by_role("button", name="Retry all").click()
    await expect(page.get_by_role("dialog")).to_contain_text("2 occurrences of 1 job will continue")
    await confirm(page, "Retry all", "the model is back")
    assert machine(cluster).count_stopped("other", "support") == (0, 0)
