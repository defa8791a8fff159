"""Doubtful successes and holds of one call, in Chromium."""

import pytest
from playwright.async_api import expect

from tests.page.browsing import TOKEN, browser, confirm, open_dashboard, server
from tests.page.test_occurrence import VIEWER, cluster, polling_agent, visit
from tests.services.diagnoses.test_doubtful_successes import SKIPPED, succeed
from tests.services.work import apply, definition, trigger

__all__ = ["browser", "cluster", "server", "visit"]

TEXT = f"book has changed deps.token. {'This is why it is held. ' * 15}Return that value instead"


@pytest.mark.parametrize(("token", "width"), [(TOKEN, 375), (VIEWER, 1_366)])
async def test_quiet_line_leads_to_the_occurrence(cluster, browser, server, token, width):
    for job in ("busy", "orders-" + "x" * 60):
        await succeed(cluster, job, SKIPPED)
    await succeed(cluster, "busy")
    page = await open_dashboard(browser, server, token, width)
    await expect(page).to_have_title("Tenure")
    await page.get_by_text("2 jobs succeeded with a skipped effect in the last day").click()
    call = "ship (order=7)" if token == TOKEN else "ship"
    await expect(page.locator(".doubtful li").last).to_contain_text(f"{call}. The occurrence has left the history.")
    assert await page.evaluate("document.documentElement.scrollWidth") <= width
    await page.get_by_role("link", name="Open the occurrence").click()
    await expect(page.locator(".occurrence")).to_contain_text("The last attempt skipped 1 effect")


@pytest.mark.parametrize(
    ("kind", "label"),
    [
        ("merge", "Merge the calls into one"),
        ("state", "Continue without the change"),
        ("inputs", "Accept the stored outcome"),
    ],
)
async def test_hold_of_one_call_shows_its_text_beside_each_answer(cluster, browser, server, visit, kind, label):
    await apply(cluster.stubs(), definition("work"))
    agent = await polling_agent(cluster)
    for _ in range(2):
        row = await trigger(cluster.stubs(), "work")
        run = await agent.claim("work")
        await agent.hold(run, kind, "book", TEXT)
        await agent.complete(run)
    overview = await open_dashboard(browser, server, TOKEN)
    await overview.get_by_role("button", name="Review and settle").click()
    await expect(overview.locator("dialog .calls p:not(.brief)")).to_have_text([TEXT, TEXT])
    await expect(overview.locator("dialog")).to_contain_text(label)

    page = await visit(row, width=375)
    await expect(page.locator(".cause .error")).to_have_text(TEXT)
    assert await page.locator(".cause .error").evaluate("text => text.scrollHeight <= text.clientHeight")
    others = ["Make this call too…"] if kind == "merge" else []
    await expect(page.locator(".advice button")).to_have_text([f"{label}…", *others, "Give up…"])
    await expect(page.locator(".occurrence")).not_to_contain_text("path")
    await page.get_by_role("button", name=label).click()
    await expect(page.locator("dialog")).to_contain_text(TEXT)
    await confirm(page, "Settle", "checked")
    await expect(page.locator(".periods")).to_contain_text("Settled: the")
