"""The manual's site takes a browser from the address of a moved page to its new one."""

from __future__ import annotations

from pathlib import Path

from playwright.async_api import Browser

from scripts.docs.redirects import write_redirects
from scripts.docs.site import ROOT
from tests.page.browsing import browser

__all__ = ["browser"]

MOVED = {
    "reference/metering.html": "guide/models.html",
    "JOBS.html": "reference/job-files.html",
    "JOBS.html#shared-limits": "guide/limits-and-budgets.html#shared-limits",
    "CLUSTER.html#memory-and-disk": "operate/runbook-sidecars.html#memory-and-disk",
}


async def test_redirects_keep_or_translate_the_anchor(browser: Browser, tmp_path: Path) -> None:
    write_redirects(ROOT / "docs", tmp_path)
    page = await browser.new_page()
    for old, new in MOVED.items():
        target = tmp_path / new.partition("#")[0]
        target.parent.mkdir(exist_ok=True)
        target.write_text("<p>The new page.")
        await page.goto(f"{tmp_path.as_uri()}/{old}", wait_until="commit")
        await page.wait_for_url(f"{tmp_path.as_uri()}/{new}")
