"""The search by key, for work that has left the history."""

import re

from playwright.async_api import expect
from tenure.v1 import job_pb2

from tests.page.browsing import TOKEN, browser, open_dashboard, server
from tests.page.test_occurrence import cluster, polling_agent
from tests.services.api import DEADLINE_S
from tests.services.work import BY, apply, definition

__all__ = ["browser", "cluster", "server"]


async def test_key_shows_the_end_of_work_that_has_left_the_history(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("ticket", history_count=1))
    agent = await polling_agent(cluster)
    for key in ("ticket-7", "ticket-7-again"):
        request = job_pb2.TriggerJobOnceRequest(tenant="default", name="ticket", key=key, **BY)
        await stubs.job.TriggerJobOnce(request, timeout=DEADLINE_S)
        await agent.complete(await agent.claim("ticket"))
    for page in (await open_dashboard(browser, server, TOKEN, 375), await open_dashboard(browser, server)):
        await page.get_by_role("link", name="Occurrences").click()
        await page.get_by_label("Trigger key").fill("ticket-7")
        await page.get_by_role("button", name="Find").click()
        await expect(page.locator(".remembered li")).to_contain_text(re.compile("Succeeded.*Ended .*left the history"))
        await expect(page.locator("main")).not_to_contain_text("No occurrence matches")
