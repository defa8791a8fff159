"""The dashboard offers only what its access token allows."""

from __future__ import annotations

import pytest
from playwright.async_api import Browser, expect
from tenure.v1 import access_pb2, access_pb2_grpc, switch_pb2

from sidecar.web.server import DashboardServer
from tests.core.extensions.budget_helpers import budget
from tests.page.browsing import TOKEN, browser, cluster, confirm, create_token, open_dashboard, server, visit
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.filling import put
from tests.services.work import get_job, set_switch

__all__ = ["browser", "cluster", "server"]


@pytest.mark.parametrize(
    ("role", "header", "offers"),
    [
        ("VIEWER", "read only", []),
        ("AGENT", "an agent’s actions only", ["Stop…", "Run now…", "Retry…"]),
    ],
)
async def test_lower_role_gets_only_its_buttons(
    browser: Browser, server: DashboardServer, cluster: Cluster, role: str, header: str, offers: list[str]
) -> None:
    page = await open_dashboard(browser, server, await create_token(cluster, "bob", role, "default"))
    await visit(page, "job/default/broken")
    await expect(page.get_by_role("heading", level=1)).to_have_text("broken")
    await expect(page.locator("#who")).to_have_text(header)
    await expect(page.get_by_role("button", name="…")).to_have_text(offers)


async def test_agent_resumes_only_its_own_switch(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, await create_token(cluster, "bob", "AGENT", "default"))
    await visit(page, "job/default/well")
    for action in ("Stop", "Resume"):
        await page.get_by_role("button", name=f"{action}…").click()
        await confirm(page, action, "test")
    by_admin = {"tenant": "default", "job": "well"}
    await set_switch(cluster.stubs(), switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_PAUSE, **by_admin)
    await page.reload()
    await expect(page.locator("main")).to_contain_text("Stopped by a switch")
    await expect(page.get_by_role("button", name="…")).to_have_count(0)


async def test_tenant_operator_cannot_change_the_fleet(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    await set_switch(cluster.stubs(), switch_pb2.SWITCH_SCOPE_FLEET, switch_pb2.SWITCH_MODE_PAUSE)
    put(cluster, budget("own", tenant="default"))
    put(cluster, budget("shared", tenant=""))
    page = await open_dashboard(browser, server, await create_token(cluster, "bob", tenant="default"))
    for view in ("", "job/default/well"):
        await visit(page, view)
        await expect(page.get_by_role("heading", level=1)).to_contain_text("well" if view else "attention")
        await expect(page.locator("main")).to_contain_text("the whole fleet")
        await expect(page.get_by_role("button", name="Resume…")).to_have_count(0)
    await visit(page, "budgets")
    await expect(page.locator("li.budget")).to_have_count(2)
    await expect(page.get_by_role("button", name="Raise…")).to_have_accessible_name("Raise… own")

    await page.get_by_role("button", name="Stop jobs…").click()
    await expect(page.get_by_label("Scope").get_by_role("option")).to_have_text(["All jobs of default"])
    await confirm(page, "Stop", "")
    assert (await get_job(cluster.stubs(), "well")).switch_mode == switch_pb2.SWITCH_MODE_KILL


async def test_revoked_token_signs_out(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/other/nobody")
    await expect(page.get_by_role("button", name="Run now…")).to_be_visible()
    request = access_pb2.RevokeTokenRequest(name="ann", actor="ann", reason="test")
    await access_pb2_grpc.AccessServiceStub(cluster.stubs().channel).RevokeToken(request, timeout=DEADLINE_S)
    await expect(page.locator("#who")).to_have_text("signed out")
    await expect(page.get_by_text("Run tenure dashboard for a new one")).to_be_visible()
    await expect(page.get_by_role("heading", name="nobody")).to_have_count(0)
    await visit(page, "")
    await expect(page.get_by_role("heading", level=1)).to_have_text("1 problem needs attention")
    await expect(page.get_by_role("button", name="…")).to_have_count(0)

    await page.goto(f"{page.url.partition('#')[0]}#token={await create_token(cluster, 'bob')}")
    await expect(page.locator("#who")).to_have_text("actions enabled")
    await expect(page.get_by_text("You are signed out")).to_be_hidden()
