"""Long lists of jobs and budgets, and the names and errors in their rows, in Chromium."""

from playwright.async_api import expect

from tests.cli.agent import Agent
from tests.core.extensions.budget_helpers import budget
from tests.page.browsing import TOKEN, open_dashboard
from tests.page.browsing import browser as browser
from tests.page.browsing import cluster as cluster
from tests.page.browsing import server as server
from tests.services.api import acquire, open_session
from tests.services.filling import put
from tests.services.work import apply, definition, set_switch, trigger


async def search(page, text):
    await page.get_by_role("searchbox").fill(text)
    await page.keyboard.press("Enter")


async def test_search_and_page_survive_a_visit_to_a_job(browser, server, cluster):
    await apply(cluster.stubs(), *(definition(f"task#{number:02}") for number in range(52)))
    page = await open_dashboard(browser, server, width=390)
    names = page.locator(".jobs a")
    await expect(page.locator("h1")).to_contain_text("attention")
    await expect(names).to_have_count(0)
    await page.keyboard.press("/")
    await expect(page.get_by_role("searchbox")).to_be_focused()
    await search(page, "TASK# ")
    await expect(page.locator("h2")).to_have_text("52 jobs")
    await page.get_by_role("link", name="Next page").click()
    await page.get_by_role("link", name="task#51").click()
    await expect(page.locator("h1")).to_have_text("task#51")
    await page.go_back()
    await page.reload()
    await expect(names).to_have_text(["task#50", "task#51"])
    assert await page.evaluate("document.documentElement.scrollWidth") <= 390
    await page.get_by_role("searchbox").fill("")
    await page.get_by_role("button", name="Needs attention").click()
    await expect(names).to_have_text(["broken"])


async def test_row_shows_the_cause_and_the_missing_agent(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("mail", "other"))
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    await trigger(stubs, "mail", "other")
    await agent.fail(await agent.claim("mail"), "ApiError:" + "x" * 2_000 + "declined", retryable=False)
    await trigger(stubs, "mail", "other")
    await agent.complete(await agent.claim("mail"))
    page = await open_dashboard(browser, server, TOKEN, 390)
    await page.evaluate("location.hash = '#/job/other/mail'")
    await expect(page.locator(".title .state")).to_have_text("No agent")
    await expect(page.locator(".brief")).to_contain_text("declined")
    assert await page.locator(".brief").evaluate("p => p.scrollWidth <= p.clientWidth && p.innerText.length < 400")


async def test_tenant_is_named_only_among_several(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    put(cluster, budget("models", 1, "default"))
    await acquire(stubs, await open_session(stubs, ttl_ms=600_000), "poller")
    page = await open_dashboard(browser, server)
    views = {"": "broken", "jobs": "well", "budgets": "models", "occurrences": "broken", "leases": "poller"}
    for view, name in views.items():
        await page.goto(f"http://127.0.0.1:{server.port}/#/{view}")
        await page.reload()
        await expect(page.locator("main")).to_contain_text(name)
        # Only commands keep the tenant, because the reader's shell may have another.
        texts = await page.get_by_text("default/").all_text_contents()
        assert all(each.startswith("tenure ") for each in texts), texts
        assert texts or view, "the overview has the command that retries the job"
    await page.evaluate(f"location.hash = '#token={TOKEN}'")
    await expect(page.locator(".lease a")).to_have_text("default/poller")


async def test_unlisted_budgets_are_counted_and_found(browser, server, cluster):
    for number in range(210):
        put(cluster, budget(f"user-{number}", 0, "default"))
    put(cluster, budget("user-zoe", 1, "default"))
    page = await open_dashboard(browser, server)
    await page.get_by_role("link", name="Budgets", exact=True).click()
    await expect(page.locator("h1")).to_have_text("210 budgets are exhausted")
    await expect(page.locator(".budget:visible")).to_have_count(5)
    await search(page, "no/such*")
    await expect(page.locator("main")).to_contain_text("No budget's name contains no/such*")
    await search(page, "user-zoe")
    await expect(page.locator(".budget")).to_contain_text(["user-zoe"])
    await search(page, "R-20")
    await expect(page.locator(".budget")).to_have_count(11)
    await search(page, "ZO")
    await expect(page.locator(".budget")).to_have_count(1)
    await search(page, "user-1")
    await expect(page.locator("main")).to_contain_text("More may match")


async def test_long_name_gets_one_line_and_switches_differ(browser, server, cluster):
    stubs = cluster.stubs(local=True)
    name = f"task:{'0' * 24}:{'9' * 16}"
    await apply(stubs, definition(name), actor="ann")
    for job, mode in ((name, "SWITCH_MODE_PAUSE"), ("well", "SWITCH_MODE_KILL")):
        await set_switch(stubs, "SWITCH_SCOPE_JOB", mode, tenant="default", job=job)
    page = await open_dashboard(browser, server, width=1_366)
    await page.get_by_role("link", name="Jobs", exact=True).click()
    await expect(page.locator(".jobs .state")).to_have_text(["Failing", "Paused", "Killed"])
    assert await page.get_by_role("link", name=name).evaluate("link => link.getBoundingClientRect().height") < 25
