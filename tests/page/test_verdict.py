"""The dashboard agrees with ``tenure status``, and shows the facts before its buttons."""

import json

import pytest
from playwright.async_api import expect

from sidecar.core.commands import TriggerJob
from sidecar.services.overview import groups, operations
from tests.cli.cluster.scenes import YEARLY, list_commands, paste, paste_all
from tests.cli.cluster.scenes import scene as scene
from tests.cli.cluster.test_rejections import broken, serving, uncaught
from tests.cli.cluster.test_verdict import cause_five_problems
from tests.cli.cluster.test_warnings import do, list_shown
from tests.core.extensions.budget_helpers import budget
from tests.page.browsing import browser as browser
from tests.page.browsing import open_dashboard
from tests.page.browsing import server as server
from tests.services.work import BY, apply, definition, propose_all, trigger


@pytest.fixture
def cluster(scene):
    return scene.cluster


@pytest.fixture
async def token(scene):
    return (await do("auth token create ann --role operator --all-tenants --reason test")).strip()


@pytest.mark.parametrize("width", [375, 1_280])
async def test_count_and_rows_match_status(scene, browser, server, token, width):
    await cause_five_problems(scene)
    await scene.define("fresh")
    page = await open_dashboard(browser, server, token, width)
    headline = (await do("status")).partition(".")[0]
    await expect(page.locator("h1")).to_have_text(headline)
    await expect(page).to_have_title("(5) Tenure")
    await expect(page.locator(".attention > li")).to_have_count(5)
    for text in ("KeyError", "mail.py:7", "send (to ann)"):
        await expect(page.locator(".attention").get_by_text(text).first).to_be_visible()
    await page.get_by_role("link", name="Jobs", exact=True).click()
    await expect(page.locator(".jobs .state")).to_have_text(
        ["No agent", "Held for review", "Needs approval", "Blocked"]
    )
    await page.go_back()

    scene.patch.setattr(groups, "GROUPS_MAX", 1)
    scene.patch.setattr(operations, "ELECTIONS_MAX", 0)
    await page.reload()
    await expect(page.get_by_text("more problems not shown")).to_be_visible()
    await expect(page.locator("h1")).to_have_text(headline)


@pytest.mark.parametrize("width", [390, 1_366])
async def test_problem_leads_with_summary_and_short_error(scene, browser, server, token, width):
    for _ in range(2):
        await scene.agent.fail(await scene.start(), "no route " * 100, retryable=False)
    page = await open_dashboard(browser, server, token, width)
    await expect(page.locator(".lead > b")).to_have_text("default/mail: 2 failed")
    await expect(page.locator(".lead + .gist")).to_contain_text("no route")
    lines = "p => p.clientHeight / parseFloat(getComputedStyle(p).lineHeight)"
    assert round(await page.locator(".gist").evaluate(lines)) == 2


async def test_rejection_is_offered_no_retry(scene, browser, server, token):
    async with serving(scene) as run:
        for handler in (broken, uncaught, broken):
            await run(handler)
        page = await open_dashboard(browser, server, token)
        await page.get_by_role("button", name="Retry all…").click()
        await expect(page.get_by_role("dialog")).to_contain_text("2 occurrences of 1 job will continue")
        await page.keyboard.press("Escape")
        await page.get_by_role("link", name="default/task").first.click()
        row = page.locator(".due > li", has=page.locator(".state", has_text="Rejected"))
        await row.get_by_role("link").wait_for()
        await expect(row.get_by_role("button")).to_have_count(0)
        await row.get_by_role("link").click()
        await expect(page.locator(".cause h2")).to_have_text("Call rejected")
        await expect(page.get_by_role("button", name="Retry")).to_have_count(0)


async def test_printed_commands_work(scene, browser, server, token):
    await scene.paused_itself("sync")
    await scene.failed_at_most_once()
    await scene.two_budgets()
    await cause_five_problems(scene)
    page = await open_dashboard(browser, server, token)
    commands = await list_commands("dashboard")
    await expect(page.locator("main code")).to_have_text(commands)
    await paste_all(commands)


async def test_ten_thousand_customers_fill_two_rows(scene, browser, server, token):
    await scene.in_doubt()
    await scene.failed()
    for start in range(0, 10_000, 500):
        names = [f"user-{number}" for number in range(start, start + 500)]
        options = {"schedule": YEARLY, "approval": {}, "estimated_cost_micros": 2_000_000}
        await propose_all(scene.cluster, [budget(name, tenant="default") for name in names])
        await apply(scene.stubs, *(definition(name, budget=name, **options) for name in names), actor="ann")
        await propose_all(scene.cluster, [TriggerJob(tenant="default", name=name, **BY) for name in names])
    scene.patch.setattr(operations, "SCAN_INTERVAL_S", 10)
    page = await open_dashboard(browser, server, token, 375)
    rows = page.locator(".attention > li")
    await expect(page.locator("h1")).to_have_text("3 problems need attention", timeout=60_000)
    await expect(rows).to_contain_text(["held for review", "failed", "10000 budgets are exhausted"])
    await expect(rows).to_have_count(3)
    await rows.nth(2).locator("summary").first.click()
    await expect(rows.nth(2).get_by_role("button", name="Raise the budget…")).to_have_count(10)
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await page.locator(".folded > summary").click()
    await expect(page.locator(".approval").first).to_be_visible()


async def test_warnings_and_switches_are_not_calm(scene, browser, server, token):
    page = await open_dashboard(browser, server, token, 375)
    await expect(page.locator("h1")).to_have_text("Nothing needs attention")
    await page.get_by_role("link", name="Jobs", exact=True).click()
    await expect(page.locator(".jobs .state")).to_have_text("No agent")
    await page.go_back()
    runtime = scene.cluster[0].runtime
    scene.patch.setattr(runtime.clock, "wall_ms", lambda read=runtime.clock.wall_ms: read() + 89 * 86_400_000)
    scene.patch.setattr(runtime.scheduler, "lag_ms", lambda: 3_000)
    lag, expiry = await list_shown()
    await expect(page.locator(".warning")).to_have_text([f"Warning: {each}".replace("`", "") for each in (lag, expiry)])
    await expect(page.locator("h1")).to_have_text("There are warnings")
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await scene.pause()
    await expect(page.locator("h1")).to_have_text("Some work is switched off")


@pytest.mark.parametrize("width", [375, 900])
async def test_values_precede_each_approve_button(scene, browser, server, token, width):
    async def check(place):
        facts = await page.locator(f"{place} .approval-facts").bounding_box()
        button = await page.locator(place).get_by_role("button", name="Approve").bounding_box()
        assert facts["y"] + facts["height"] <= button["y"] or (width > 375 and facts["x"] + 300 < button["x"]), place

    await scene.define(approval={})
    await trigger(scene.stubs, "mail", payload=json.dumps({"usd": 240, "items": list(range(60))}).encode())
    page = await open_dashboard(browser, server, token, width)
    home = f"http://127.0.0.1:{server.port}"
    await check(".approval")
    await page.get_by_role("button", name="Approve…").click()
    await check("dialog")
    await expect(page.locator("dialog").get_by_text("Payload (")).to_be_in_viewport()
    await page.keyboard.press("Escape")
    for link, heading in (("Budgets", "udget"), ("default/mail", "mail")):
        await page.get_by_role("link", name=link).first.click()
        await expect(page.locator("h1")).to_contain_text(heading)
        await check(".approval")
    await page.locator(".approval").get_by_role("link", name="expires").click()
    await check(".occurrence")
    [approval] = (await paste("tenure approval ls --json")).json()
    await page.goto((await do(f"approval link {approval['approval_id']} --at {home} --reason test")).split()[0])
    await check("main")


async def test_clock_jump_is_a_problem(scene, browser, server, token):
    await scene.clock_was_ahead()
    page = await open_dashboard(browser, server, token, 375)
    await expect(page.locator("h1")).to_have_text("2 problems need attention")
    await expect(page.locator(".attention")).to_contain_text("No agent serves mail")  # The scene has no worker.
    await expect(page.locator(".attention")).to_contain_text("A clock was ahead, so mail is not due")


@pytest.mark.parametrize("view", ["overview", "occurrence"])
async def test_crashing_occurrence_is_offered_a_pause(scene, browser, server, token, view):
    await scene.losing()
    await scene.advice("may be crashing")
    page = await open_dashboard(browser, server, token)
    if view == "occurrence":
        [row] = json.loads(await do("explain mail --json"))["occurrences"]
        await page.goto(
            f"http://127.0.0.1:{server.port}/#/occurrence/default/mail/{row['due_wall_ms']}/{row['sequence']}"
        )
        await expect(page.locator(".advice")).to_contain_text("It may be crashing its replicas.")
    await page.get_by_role("button", name="Pause…").click()
    await page.get_by_role("dialog").get_by_role("button", name="Stop").click()
    await expect(page.get_by_text("mail is stopped.")).to_be_visible()
    assert [each["mode_text"] for each in json.loads(await do("switch ls --json"))] == ["pause"]


async def test_occurrence_held_for_crashes_is_offered_no_retry(scene, browser, server, token):
    await scene.crashed()
    await scene.advice("it probably crashes each replica")
    page = await open_dashboard(browser, server, token)
    await expect(page.locator(".attention > li").first).to_contain_text("it probably crashes each replica that runs it")
    await expect(page.get_by_role("button", name="Retry")).to_have_count(0)
    await page.get_by_role("button", name="Settle…").click()
    await expect(page.locator(".advice button")).to_have_text(["Give up…"])
