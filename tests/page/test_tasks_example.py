"""Two customers use `examples/tasks`, which runs from its one command."""

import asyncio
import re
import signal
import subprocess
import sys

import psutil
import pytest
import tenure
from playwright.async_api import expect

from tests.page.browsing import browser
from tests.support.sidecars import ROOT, free_ports
from tests.support.waiting import wait_until

__all__ = ["browser"]

MARKUP = "<img src=x onerror=\"document.title='broken'\"> news"
WAIT_MS = 30_000


@pytest.fixture
def example(tmp_path):
    (port,) = free_ports(1)
    log = tmp_path / "log"
    command = [sys.executable, "examples/tasks/start.py", "--port", str(port)]
    with log.open("w") as file, subprocess.Popen(command, cwd=ROOT, stdout=file, stderr=file) as process:
        try:
            wait_until(lambda: "Uvicorn running" in log.read_text() or process.poll() is not None, 120)
            yield f"http://127.0.0.1:{port}", process, log
        finally:
            process.terminate()
            print(log.read_text())


async def click(page, name):
    await page.get_by_role("button", name=name, exact=True).click()


async def shows(page, selector, text):
    await expect(page.locator(selector).first).to_contain_text(text, timeout=WAIT_MS)


async def sign_up(browser, url, prompt):
    page = await browser.new_page(base_url=url)
    await page.goto("/")
    await shows(page, "#tasks", "No tasks yet")
    await page.get_by_label("Task").fill(prompt)
    await page.get_by_label("Email it").check()
    await page.get_by_label("Time zone").fill("Mars")
    await click(page, "Add")
    await shows(page, "#notice", "Check the time")
    await page.get_by_label("Time zone").fill("Asia/Tokyo")
    await click(page, "Add")
    await shows(page, "#tasks", "Every day at 07:00 (Asia/Tokyo)")
    await click(page, "Pause")
    await shows(page, "#tasks", "Paused")
    return page


async def assert_out_of_reach(owner, other):
    account = await (await owner.request.get("/account")).json()
    (task,) = account["tasks"]
    (approval,) = account["approvals"]
    calls = [("PUT", f"/approvals/{approval}")]
    for name in (task["id"], "*", f"task:{task['customer']}:{task['id']}"):
        path = f"/tasks/{name}"
        calls += [("PUT", path), ("PUT", f"{path}/enabled"), ("POST", f"{path}/runs"), ("DELETE", path)]
        calls += [("DELETE", f"{path}/runs/{task['runs'][0]['id']}")]
    for method, path in calls:
        assert (
            await other.request.fetch(path, method=method, data=task | {"approve": True, "key": "1"})
        ).status == 404, path
    assert "news" not in await (await other.request.get("/account")).text()
    assert await (await owner.request.get("/account")).json() == account


async def test_customers_manage_only_their_own_tasks(browser, example, tmp_path):
    url, process, log = example
    ann = await sign_up(browser, url, MARKUP)
    bob = await sign_up(browser, url, "weather")
    await click(ann, "Run now")
    await shows(ann, "li", "needs approval The report is ready")
    await shows(ann, "#approvals", MARKUP)
    await assert_out_of_reach(ann, bob)

    await click(ann, "Edit")
    await ann.get_by_label("Task").fill("sports")
    await click(ann, "Save")
    await shows(ann, "#tasks", "sportsPaused")
    await click(ann, "Approve")
    await shows(ann, "li", MARKUP)
    await shows(ann, "#spending", "$0.02 of $1.00")
    assert (await ann.title(), await ann.locator("img").count()) == ("Daily tasks", 0)
    for action, state in (("Cancel", "cancelled"), ("Reject", "sports (not emailed)")):
        await click(ann, "Run now")
        await shows(ann, "#approvals", "sports")
        await ann.screenshot(path=tmp_path / "page.png", full_page=True)
        await click(ann, action)
        await shows(ann, "li", state)
        await expect(ann.locator("#approvals")).to_be_empty()
    await click(ann, "Resume")
    await shows(ann, "#tasks", "Every day")

    customer = (await (await ann.request.get("/account")).json())["tasks"][0]["customer"]
    assert re.search(r"\d:\d\d", await ann.locator("li time").first.inner_text())
    address = re.search(r"--address (\S+)", log.read_text())[1]
    async with tenure.connect(address) as operator:
        await operator.set_budget(f"customer:{customer}", usd="0.01/month")
    await click(ann, "Run now")
    await shows(ann, "li", "waits for budget")
    await click(ann, "Run now")
    await shows(ann, "#notice", "Your budget for this month is spent")
    await ann.screenshot(path=tmp_path / "page.png", full_page=True)
    dashboard = await browser.new_page()
    await dashboard.goto(re.search(r"behind the page: (\S+)", log.read_text())[1] + "/#/jobs")
    await shows(dashboard, ".jobs", customer)
    await dashboard.close()
    ann.on("dialog", lambda dialog: dialog.accept())
    async with ann.expect_navigation():
        await click(ann, "Delete my account")
    await shows(ann, "#tasks", "No tasks yet")
    async with tenure.connect(address) as operator:
        assert [customer in job.name async for job in operator.list_jobs()] == [False]
        assert await operator.occurrences(f"task:{customer}:*") == []
        with pytest.raises(tenure.NotFound):
            await operator.get_budget(f"customer:{customer}")

    children = psutil.Process(process.pid).children()
    process.send_signal(signal.SIGINT)
    assert await asyncio.to_thread(process.wait, 60) == 0
    assert not any(each.is_running() for each in children)
    output = log.read_text()
    assert "Application shutdown complete" in output
    assert output.count("email to") == 1
    assert not re.search(r"Traceback|tenure\.audit|tenure_\w{20}", output)
