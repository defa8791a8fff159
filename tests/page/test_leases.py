"""The dashboard shows who leads and who waits, and stops and resumes a leader."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Browser, expect

from sidecar.web.server import DashboardServer
from tests.page.browsing import HOSTILE, TOKEN, browser, cluster, confirm, open_dashboard, server
from tests.services.api import acquire, open_session, release
from tests.services.cluster import Cluster

__all__ = ["browser", "cluster", "server"]


@pytest.mark.parametrize("width", [375, 1_440])
async def test_leader_is_shown_killed_and_resumed(
    browser: Browser, server: DashboardServer, cluster: Cluster, width: int
) -> None:
    stubs = cluster.stubs(local=True)
    info = {"agent": "inbox", "host": "web-1"}
    leader = await open_session(stubs, info=info | {"labels": {"pid": "4711"}}, ttl_ms=600_000)
    standby = await open_session(stubs, info=info, ttl_ms=600_000)
    grant = await acquire(stubs, leader, "poller", metadata=HOSTILE)
    waiting = asyncio.create_task(acquire(stubs, standby, "poller", wait_ms=200_000, timeout_s=200))
    page = await open_dashboard(browser, server, TOKEN, width)
    row = page.locator("li.lease")
    await expect(row).to_contain_text(f"Leader: inbox on web-1 session {leader}, pid 4711")
    await expect(row).to_contain_text(f"Waiting: inbox on web-1 session {standby}")
    await expect(row).to_contain_text(HOSTILE)
    assert await page.evaluate("document.documentElement.scrollWidth") <= width

    await row.get_by_role("button", name="Kill…").click()
    await confirm(page, "Kill", "it floods the API")
    await expect(row).to_contain_text("Stopping: inbox")
    await expect(row).not_to_contain_text("Leader:")
    await release(stubs, leader, "poller", grant.token)
    await page.locator(".log").get_by_role("link", name="default/poller").click()
    await expect(page.get_by_role("heading", level=1)).to_have_text("Leases")
    await expect(row).to_contain_text("Nobody leads until switch")

    await row.get_by_role("button", name="Resume…").click()
    await confirm(page, "Resume", "fixed")
    await waiting
    await expect(row).to_contain_text(f"Leader: inbox on web-1 session {standby}")


async def test_viewer_sees_only_own_leases(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    for tenant in ("default", "other"):
        await acquire(stubs, await open_session(stubs, tenant=tenant, ttl_ms=600_000), "poller", tenant=tenant)
    page = await open_dashboard(browser, server)
    await expect(page.locator("li.lease a")).to_have_text(["poller"])
    assert not await page.locator("li.lease button").count()


@pytest.mark.parametrize("name", ["%ff", "5%"])
async def test_address_with_invalid_escape_opens(browser: Browser, server: DashboardServer, name: str) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await page.evaluate("name => { location.hash = `#/leases/default/${name}` }", name)
    await expect(page.get_by_role("heading", level=1)).to_have_text("Leases")
