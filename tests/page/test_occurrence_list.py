"""The list of occurrences across jobs, in Chromium."""

from __future__ import annotations

from playwright.async_api import expect
from tenure.v1 import job_pb2

from tests.page.browsing import TOKEN, browser, cluster, held_for_doubts, open_dashboard, server
from tests.services.api import DEADLINE_S
from tests.services.work import BY, apply, definition

__all__ = ["browser", "cluster", "server"]


async def test_occurrences_are_found_by_key_job_and_state(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await held_for_doubts(cluster, "ann")
    await apply(stubs, definition("ship-0", "other"), definition("ship-1", "other"))
    for order in range(52):
        request = job_pb2.TriggerJobOnceRequest(
            tenant="other", name=f"ship-{order % 2}", key=f"order/#{order} 5%", payload=b"1", **BY
        )
        wanted = (await stubs.job.TriggerJobOnce(request, timeout=DEADLINE_S)).occurrence
    page = await open_dashboard(browser, server, TOKEN, 375)
    jobs = page.locator(".across-jobs a.job")

    async def find(key="", job="", state="Any"):
        await page.get_by_label("Trigger key").fill(key)
        await page.get_by_label("Job").fill(job)
        await page.get_by_label("State").select_option(state)
        await page.get_by_role("button", name="Find").click()

    await page.get_by_role("link", name="Occurrences").click()
    await expect(jobs).to_have_count(50)
    await page.get_by_role("link", name="Older").click()
    await expect(jobs).to_have_text(["other/ship-1", "other/ship-0", "other/mail", "default/broken"])
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await find(state="Held for review")
    await expect(jobs).to_have_text(["other/mail"])
    await find(state="Unknown")
    await expect(page.locator("main")).to_contain_text("No occurrence matches.")
    await find(job="bro*", state="Failed")
    await expect(jobs).to_have_text(["default/broken"])
    await find(job="ship-0")
    await expect(jobs).to_have_count(26)
    await find(key="50")
    await expect(jobs).to_have_text(["other/ship-0"])
    await expect(page.locator("main")).to_contain_text("These have “50” in their trigger key")
    await find(key="ord")
    await expect(page.locator("main")).to_contain_text("Whole words and numbers of a key match only")
    await find(key=request.key)
    await page.reload()
    await expect(jobs).to_have_text(["other/ship-1"])
    await page.get_by_role("link", name="the occurrence due").click()
    assert page.url.endswith(f"/ship-1/{wanted.due_wall_ms}/{wanted.sequence}")

    viewer = await open_dashboard(browser, server)
    await viewer.get_by_role("link", name="Occurrences").click()
    await expect(viewer.locator(".across-jobs a.job")).to_have_text(["broken"])
    await expect(viewer.locator("main")).not_to_contain_text("onerror")
    request = job_pb2.TriggerJobOnceRequest(tenant="default", name="well", key="order-4821", **BY)
    await stubs.job.TriggerJobOnce(request, timeout=DEADLINE_S)
    for key, shown in (("4821", "With read-only access, enter the whole key"), (request.key, "well")):
        await viewer.get_by_label("Trigger key").fill(key)
        await viewer.get_by_role("button", name="Find").click()
        await expect(viewer.locator("main")).to_contain_text(shown)
