"""The dashboard in Chromium while its sidecar has no majority or does not respond."""

from __future__ import annotations

import re
from pathlib import Path

from playwright.async_api import Browser, expect

from sidecar.core.kernel.levels import LEVEL
from sidecar.web.server import DashboardServer
from tests.page.browsing import TOKEN, browser, create_token, open_dashboard
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition
from tests.support.waiting import eventually

__all__ = ["browser"]
WAIT_MS = 60_000


async def test_a_banner_gives_the_age_of_the_state_and_actions_are_disabled(browser: Browser, tmp_path: Path) -> None:
    async with running_cluster(tmp_path, 3) as cluster:
        await eventually(lambda: all(each.runtime.proposer.machine.level == LEVEL for each in cluster.sidecars), 60)
        stubs = cluster.stubs(local=True)
        await create_token(cluster)
        await apply(stubs, definition("digest", schedule={"cron": "0 9 1 1 *"}), actor="ann")
        server = DashboardServer(cluster[0].api, "default", ())
        await server.start("127.0.0.1", 0)
        try:
            page = await open_dashboard(browser, server, TOKEN, 375)
            banner = page.locator("#stale")
            actions = page.get_by_role("button", name="…")
            await expect(page.locator("#live")).to_have_text("Live", timeout=WAIT_MS)
            await expect(banner).to_be_hidden(timeout=WAIT_MS)

            await cluster[1].stop()
            await cluster[2].stop()
            age = re.compile(r"n1 is not in sync with a majority .* last known state, from \d+.* ago")
            await expect(banner).to_contain_text(age, timeout=WAIT_MS)
            await expect(page.locator("#live")).to_have_text("Not live", timeout=WAIT_MS)
            await expect(banner).to_contain_text("It cannot reach n2 on 127.0.0.1. It cannot reach n3 on 127.0.0.1.")
            problems = page.locator("li.problem")
            await expect(problems).to_contain_text(["Node n2 is unreachable", "Node n3 is unreachable", "with n2, n3"])
            await expect(problems.first).to_contain_text("whether the others are down or it is partitioned")
            # The node cannot tell whether a token that it does not know is valid.
            stranger = await open_dashboard(browser, server, "tenure_unknown")
            await expect(stranger.locator("#stale")).to_contain_text(age, timeout=WAIT_MS)
            await expect(stranger.get_by_role("heading", level=1)).to_have_text("Tenure is not ready")
            await expect(stranger.locator("#who")).to_have_text("read only")
            await banner.get_by_role("link").click()
            await expect(page.locator("h2:focus")).to_have_text("A node is down")
            header, heading = [await page.locator(each).bounding_box() for each in ("header", "h2:focus")]
            assert header["height"] <= heading["y"] < 900
            await page.evaluate("location.hash = '#/job/default/digest'")
            await expect(page.get_by_role("heading", level=1)).to_have_text("digest", timeout=WAIT_MS)
            await expect(actions).to_have_count(0)
            assert await page.evaluate("document.documentElement.scrollWidth") <= 375

            await cluster[1].start()
            await expect(banner).to_be_hidden(timeout=WAIT_MS)
            await expect(stranger.locator("#who")).to_have_text("signed out", timeout=WAIT_MS)
            await expect(page.locator("main").get_by_role("button", name="Stop…")).to_be_visible(timeout=WAIT_MS)
        finally:
            await server.stop()
        others = re.compile(r"n1 is not responding.* another node: n2 on 127.0.0.1, n3 on")
        await expect(banner).to_contain_text(others, timeout=WAIT_MS)
        await expect(actions).to_have_count(0)
