"""The dashboard behind a reverse proxy that ends TLS and serves it below a path."""

from __future__ import annotations

import ssl
import subprocess
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from pathlib import Path

import aiohttp
import pytest
from aiohttp import web
from aiohttp.test_utils import RawTestServer
from playwright.async_api import Browser, Page, expect

from sidecar.web.server import DashboardServer
from tests.page.browsing import TOKEN, browser, cluster, serving, submit, visit
from tests.services.cluster import Cluster
from tests.services.work import get_job

__all__ = ["browser", "cluster"]
NAME = "ops.localhost"  # Chromium resolves it to loopback.


def make_certificate(pem: Path) -> ssl.SSLContext:
    command = f"openssl req -x509 -newkey rsa:2048 -nodes -subj /CN={NAME}"
    subprocess.run([*command.split(), "-keyout", pem, "-out", pem], check=True, capture_output=True)
    tls = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    tls.load_cert_chain(pem)
    return tls


@asynccontextmanager
async def open_by_proxy(browser: Browser, server: DashboardServer, folder: Path, host: str) -> AsyncIterator[Page]:
    """Open the dashboard through a proxy that sends the Host header ``host``, and times out on the first kill."""
    timeouts = ["/tenure/call/SwitchService.SetSwitch"]

    async def forward(request: web.BaseRequest) -> web.Response:
        url = f"http://127.0.0.1:{server.port}{request.path.removeprefix('/tenure')}"
        headers = {**request.headers, "Host": host.format(given=request.host)}
        async with aiohttp.request(request.method, url, headers=headers, data=await request.read()) as answer:
            if request.path in timeouts:
                timeouts.clear()
                return web.Response(status=504, text="<h1>Gateway Timeout</h1>", content_type="text/html")
            return web.Response(status=answer.status, headers=answer.headers, body=await answer.read())

    proxy = RawTestServer(forward)
    await proxy.start_server(ssl=make_certificate(folder / "proxy.pem"))
    page = await browser.new_page(ignore_https_errors=True)
    try:
        await page.goto(f"https://{NAME}:{proxy.port}/tenure/#token={TOKEN}")
        yield page
    finally:
        await page.close()
        await proxy.close()


# Proxies pass the Host header on, drop its port, or replace it with the address that they call.
@pytest.mark.parametrize("host", ["{given}", NAME, "127.0.0.1"])
async def test_job_is_killed_through_a_proxy(browser: Browser, cluster: Cluster, tmp_path: Path, host: str) -> None:
    async with serving(cluster[0], NAME.upper()) as server, open_by_proxy(browser, server, tmp_path, host) as page:
        await visit(page, "job/default/well")
        await page.get_by_role("button", name="Stop… default/well").click()
        await submit(page, "Stop")
        await expect(page.locator("#notice")).to_contain_text("may still take effect")
        await page.get_by_role("button", name="Try again").click()
        await expect(page.locator("#notice")).to_contain_text("Done.")
        assert (await get_job(cluster.stubs(), "well")).switch_id
        await page.get_by_role("link", name="On call").click()
        await expect(page.get_by_role("heading", level=1)).to_have_text("On call")


@pytest.mark.parametrize("host", ["{given}", "127.0.0.1"])
async def test_unlisted_proxy_is_told_the_setting(
    browser: Browser, cluster: Cluster, tmp_path: Path, host: str
) -> None:
    async with serving(cluster[0]) as server, open_by_proxy(browser, server, tmp_path, host) as page:
        await expect(page.locator("body")).to_contain_text("page_hosts")
        await expect(page.get_by_role("heading")).to_have_count(0)
