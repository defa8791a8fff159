"""The page of `examples/tasks` under double clicks, lost answers, slow reads and the loss of its cluster."""

import asyncio
import os
import re
import signal
import subprocess
import sys
import time

import pytest
from playwright.async_api import expect

from tests.page.browsing import browser
from tests.page.test_tasks_example import click, example, shows
from tests.support import sidecars
from tests.support.waiting import eventually, wait_until

__all__ = ["browser", "example"]

UNKNOWN = "It may still take effect"


async def open_app(browser, url):
    page = await browser.new_page(base_url=url)
    page.on("pageerror", lambda error: pytest.fail(f"the page raised {error}"))
    await page.goto("/")
    await shows(page, "#tasks", "No tasks yet")
    return page


async def add(page, prompt):
    await page.get_by_label("Task").fill(prompt)
    await click(page, "Add")


async def wait_until_idle(page):
    await expect(page.locator("#save")).to_be_enabled(timeout=60_000)


async def tasks_of(page):
    return (await (await page.request.get("/account")).json())["tasks"]


async def prompts_of(page):
    await wait_until_idle(page)
    return [task["prompt"] for task in await tasks_of(page)]


async def lose_next_answer(page, path, status=None):
    """Let the next request reach the backend. The page gets a gateway's status, or a broken connection."""

    async def lose(route):
        await route.fetch()
        await (route.fulfill(status=status, body="Gateway timeout") if status else route.abort())

    await page.route(path, lose, times=1)


async def test_repeated_actions_happen_once(browser, example):
    url, _, log = example
    page = await open_app(browser, url)
    await page.get_by_label("Task").fill("a")
    await page.get_by_role("button", name="Add").dblclick()
    assert await prompts_of(page) == ["a"]
    await click(page, "Pause")
    await shows(page, "#tasks", "Paused")
    await wait_until_idle(page)
    await page.get_by_role("button", name="Resume").dispatch_event("click", {"detail": 2})
    await wait_until_idle(page)
    assert not (await tasks_of(page))[0]["enabled"]

    await lose_next_answer(page, "**/runs", 504)
    await click(page, "Run now")
    await shows(page, "#notice", UNKNOWN)
    await shows(page, "li", "succeeded")
    await click(page, "Run now")
    await shows(page, "#notice", "already started this run")
    await expect(page.locator("li")).to_have_count(1)
    await click(page, "Run now")
    await expect(page.locator("li")).to_have_count(2)

    await lose_next_answer(page, "**/tasks/*")
    await add(page, "b")
    await shows(page, "#notice", UNKNOWN)
    await click(page, "Add")
    assert await prompts_of(page) == ["a", "b"]
    await expect(page.locator("#notice")).to_be_empty()

    await lose_next_answer(page, "**/tasks/*")
    await add(page, "c")
    await shows(page, "#notice", UNKNOWN)
    await page.get_by_label("Email it").check()
    await add(page, "d")
    await shows(page, "#notice", "earlier try has added a task")
    await click(page, "Add")
    assert await prompts_of(page) == ["a", "b", "c", "d"]

    await page.get_by_role("button", name="Run now").last.click()
    await lose_next_answer(page, "**/approvals/*")
    await click(page, "Approve")
    await shows(page, "#notice", UNKNOWN)
    await expect(page.locator("#approvals")).to_be_empty()
    await eventually(lambda: "email to" in log.read_text())


async def test_form_and_list_follow_each_change(browser, example):
    page = await open_app(browser, example[0])
    (cookie,) = await page.context.cookies()
    assert cookie["expires"] > time.time() + 365 * 86_400
    await add(page, "  ")
    await expect(page.locator("input:invalid")).to_have_count(1)
    blank = {"prompt": " ", "time": "07:00", "zone": "UTC", "email": False}
    assert (await page.request.post("/tasks/1", data=blank)).status == 422

    # A read from before the change arrives after it, and all later polls stall.
    reads = asyncio.Queue()

    async def withhold(route):
        await reads.put((route, await route.fetch()))

    await page.route("**/account", withhold)
    old_route, old_response = await reads.get()
    await add(page, "news")
    route, response = await reads.get()
    await route.fulfill(response=response)
    await wait_until_idle(page)
    assert await page.locator("h2").all_inner_texts() == ["news"]
    await old_route.fulfill(response=old_response)
    route, response = await reads.get()
    assert await page.locator("h2").all_inner_texts() == ["news"]
    await route.fulfill(response=response)
    await page.unroute("**/account")

    await click(page, "Edit")
    await page.get_by_label("Task").fill("sports")
    await page.request.put(f"/tasks/{(await tasks_of(page))[0]['id']}", data={"time": "09:30"})
    await expect(page.get_by_label("Every day at")).to_have_value("09:30")
    await click(page, "Save")
    await shows(page, "#tasks", "sportsEvery day at 09:30")
    await expect(page.get_by_label("Task")).to_have_value("")

    await click(page, "Edit")
    await click(page, "Delete")  # Playwright dismisses a dialog that nobody handles.
    assert await prompts_of(page) == ["sports"]
    page.on("dialog", lambda dialog: dialog.accept())
    await click(page, "Delete")
    await shows(page, "#tasks", "No tasks yet")
    await expect(page.get_by_label("Task")).to_have_value("")
    await expect(page.locator("#save")).to_have_text("Add")


@pytest.fixture
def replicated(tmp_path):
    """Serve the backend beside one of three sidecars. Yield its URL, and the other two."""
    nodes = list(sidecars.three(tmp_path).values())
    (port,) = sidecars.free_ports(1)
    command = [sys.executable, "-m", "uvicorn", "examples.tasks.backend:app", "--port", str(port)]
    environment = os.environ | {"TENURE_ADDRESS": nodes[0].address, "OPERATOR_TOKEN": ""}
    log = tmp_path / "backend.log"
    with log.open("w") as file, subprocess.Popen(command, cwd=sidecars.ROOT, env=environment, stderr=file) as backend:
        try:
            for node in nodes:
                node.start()
            wait_until(lambda: all(node.get("readyz")[0] == 200 for node in nodes), 120)
            wait_until(lambda: "Uvicorn running" in log.read_text(), 120)
            yield f"http://127.0.0.1:{port}", nodes[1:]
        finally:
            for process in (backend, *nodes):
                process.kill()


async def test_lost_majority_is_neither_empty_nor_failed(browser, replicated):
    url, others = replicated
    page = await open_app(browser, url)
    await add(page, "news")
    await shows(page, "#tasks", "news")
    newcomer = await open_app(browser, url)

    for node in others:
        node.signal(signal.SIGSTOP)
    await add(page, "sports")
    await expect(page.locator("#notice")).to_contain_text(UNKNOWN, timeout=60_000)
    await expect(page.locator("#outage")).to_contain_text(re.compile(r"unavailable.*out of date"))
    await shows(page, "#tasks", "news")
    for _ in range(2):
        await shows(newcomer, "#outage", "unavailable")
        await expect(newcomer.locator("#tasks")).to_be_empty()
        await newcomer.reload()

    for node in others:
        node.signal(signal.SIGCONT)
    await expect(page.locator("#outage")).to_be_empty(timeout=60_000)
    await shows(newcomer, "#tasks", "No tasks yet")
    await click(page, "Add")
    assert await prompts_of(page) == ["news", "sports"]
