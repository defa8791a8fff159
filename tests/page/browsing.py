"""A cluster with a dashboard, and a browser that opens it."""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, async_playwright, expect
from tenure.v1 import access_pb2, access_pb2_grpc

from sidecar.core.kernel.levels import LEVEL
from sidecar.web.server import DashboardServer
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, open_session
from tests.services.cluster import Cluster, Sidecar, running_cluster
from tests.services.work import apply, assigned, definition, fail, trigger, worker
from tests.support.waiting import eventually

TOKEN = "tenure_" + "b" * 43
HOSTILE = "<img src=x onerror=alert(1)> & 'quoted'"
# Playwright's default of 5 s is no longer than the time between two refreshes of the page.
expect.set_options(timeout=30_000)


@pytest_asyncio.fixture(loop_scope="function")
async def browser() -> AsyncIterator[Browser]:
    program = shutil.which("chromium") or shutil.which("google-chrome")
    assert program, "these tests need Chromium on PATH"
    async with async_playwright() as playwright:
        browser = await playwright.chromium.launch(executable_path=program, args=["--disable-background-networking"])
        yield browser
        await browser.close()


@pytest_asyncio.fixture(loop_scope="function")
async def cluster(tmp_path: Path) -> AsyncIterator[Cluster]:
    """Start a cluster with a failed job, a healthy job, and a job that no agent serves."""
    async with running_cluster(tmp_path) as running:
        await eventually(lambda: running[0].runtime.proposer.machine.level == LEVEL)
        stubs = running.stubs(local=True)
        await create_token(running)
        await apply(stubs, definition("broken", description="old"), definition("well"), actor="ann", reason="first")
        await apply(stubs, definition("broken", description="new"), actor="bot", reason=HOSTILE)
        await apply(stubs, definition("nobody", tenant="other", schedule={"cron": "0 * * * *"}), actor="ann")
        async with worker(stubs, ["*"], slots=3, ttl_ms=600_000) as one:
            await trigger(stubs, "broken")
            await one.do(2, **fail(await assigned(one), HOSTILE, retryable=False))
            yield running


@pytest_asyncio.fixture(loop_scope="function")
async def server(cluster: Cluster) -> AsyncIterator[DashboardServer]:
    async with serving(cluster[0]) as server:
        yield server


@asynccontextmanager
async def serving(sidecar: Sidecar, *hosts: str) -> AsyncIterator[DashboardServer]:
    server = DashboardServer(sidecar.api, "default", hosts)
    await server.start("127.0.0.1", 0)
    try:
        yield server
    finally:
        await server.stop()


async def create_token(cluster: Cluster, name: str = "ann", role: str = "OPERATOR", tenant: str = "") -> str:
    """Create and return an access token. That of ann is TOKEN."""
    token = TOKEN if name == "ann" else f"tenure_{name}"
    request = access_pb2.CreateTokenRequest(
        name=name, role=f"ACCESS_ROLE_{role}", tenant=tenant, sha256=hashlib.sha256(token.encode()).digest(),
        expires_after_ms=600_000, actor="ann", reason="test",
    )  # fmt: skip
    await access_pb2_grpc.AccessServiceStub(cluster.stubs(local=True).channel).CreateToken(request, timeout=DEADLINE_S)
    return token


async def visit(page: Page, view: str) -> None:
    await page.goto(f"{page.url.partition('#')[0]}#/{view}")


async def open_dashboard(browser: Browser, server: DashboardServer, token: str = "", width: int = 1_440) -> Page:
    page = await browser.new_page(viewport={"width": width, "height": 900})
    page.set_default_timeout(30_000)
    page.on("pageerror", lambda error: pytest.fail(f"the page raised {error}"))
    await page.goto(f"http://127.0.0.1:{server.port}/" + (f"#token={token}" if token else ""))
    return page


async def open_details(page: Page, problem: str) -> None:
    await page.locator("li.problem", has_text=problem).locator("summary").press("Enter")


async def submit(page: Page, act: str, reason: str = "test") -> None:
    """Wait for the preview of an action, then confirm its dialog."""
    dialog = page.get_by_role("dialog")
    await expect(dialog.get_by_role("listitem").first).to_be_visible()
    await dialog.get_by_label("Reason").fill(reason)
    await dialog.get_by_role("button", name=act, exact=True).click()


async def confirm(page: Page, act: str, reason: str) -> None:
    """Confirm an action's dialog, and wait for its success."""
    await submit(page, act, reason)
    await expect(page.get_by_role("dialog")).to_be_hidden()
    await expect(page.locator("#notice")).to_contain_text("Done.")
    await expect(page.locator("#notice")).not_to_contain_text("undefined")


async def held_for_doubts(cluster: Cluster, *details: str, steps: int = 1, **spec: object) -> list[str]:
    """Hold an occurrence of the job other/mail, which the fixture's worker does not serve. Return the doubts' keys."""
    stubs = cluster.stubs(local=True)
    await apply(stubs, definition("mail", "other", **spec))
    await trigger(stubs, "mail", "other")
    session = await open_session(stubs, tenant="other", ttl_ms=600_000)
    agent = Agent(stubs.job, session, "other", stubs.dedup)
    run = await agent.claim("mail")
    keys = [await agent.doubt(run, "email", detail, f"TimeoutError: {detail}") for detail in details]
    for number in range(steps):
        await agent.step(run, "draft", f"customer {number}", 100)
    await agent.complete(run)
    return keys
