"""A dialog that is confirmed again keeps its request id, unless it has had a final answer."""

from __future__ import annotations

from playwright.async_api import Browser, Locator, Page, Route, expect

from sidecar.core import commands
from sidecar.web.server import DashboardServer
from tests.page.browsing import TOKEN, browser, cluster, open_dashboard, server
from tests.services.cluster import Cluster
from tests.services.work import get_job, machine, propose_all

__all__ = ["browser", "cluster", "server"]


async def open_run_now(browser: Browser, server: DashboardServer) -> tuple[Page, Locator]:
    page = await open_dashboard(browser, server, TOKEN)
    await page.goto(f"http://127.0.0.1:{server.port}/#/job/other/nobody")
    await page.get_by_role("button", name="Run now…").click()
    await expect(page.get_by_role("dialog").get_by_role("listitem").first).to_be_visible()
    await page.get_by_label("Reason").fill("test")
    return page, page.get_by_role("dialog").locator("button.go")


async def test_doubt_outlasts_a_rejected_token(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page, submit = await open_run_now(browser, server)

    async def lose_response(route: Route) -> None:
        await route.fetch()
        await route.abort()

    async def spoil_token(route: Route) -> None:
        await route.continue_(headers=route.request.headers | {"authorization": f"Bearer {TOKEN[:-1]}-"})

    for fault, cause in ((lose_response, "not responding"), (spoil_token, "token is not valid")):
        await page.route("**/JobService.TriggerJob", fault, times=1)
        await submit.click()
        await expect(page.get_by_role("alert")).to_contain_text(cause)
        await expect(page.get_by_role("alert")).to_contain_text("may have taken effect")
    await submit.click()
    await expect(page.locator("#notice")).to_contain_text("Done.")
    assert (await get_job(cluster.stubs(local=True), "nobody", "other")).pending == 1


async def test_action_succeeds_once_its_obstacle_is_gone(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page, submit = await open_run_now(browser, server)
    by = {"tenant": "other", "actor": "ann", "reason": "maintenance"}
    await propose_all(cluster, [commands.SetSwitch(**by, job="nobody", mode=commands.SwitchMode.KILL)])
    await submit.click()
    await expect(page.get_by_role("alert")).to_contain_text("maintenance")
    switch = machine(cluster).effective_switch("other", "nobody")
    await propose_all(cluster, [commands.ClearSwitch(**by, switch=switch.switch)])
    await submit.click()
    await expect(page.locator("#notice")).to_contain_text("Done.")
