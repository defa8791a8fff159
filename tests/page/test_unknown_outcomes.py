"""An action whose outcome is unknown is not shown as failed, and trying again applies it once."""

from __future__ import annotations

import json
import re
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any

import pytest
import pytest_asyncio
from playwright.async_api import Browser, Page, Route, expect
from tenure.v1 import approval_pb2, approval_pb2_grpc

from sidecar.core import commands
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.calls.handlers import serve_unary
from sidecar.web.server import DashboardServer
from tests.client.budget_helpers import set_budget
from tests.page.browsing import (
    TOKEN,
    browser,
    cluster,
    confirm,
    create_token,
    held_for_doubts,
    open_dashboard,
    server,
    serving,
    submit,
    visit,
)
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster, Stubs, running_cluster
from tests.services.work import apply, definition, get_job, machine, propose_all, trigger
from tests.support.waiting import eventually

__all__ = ["browser", "cluster", "server"]
UNKNOWN = "may still take effect"
TRIGGER = "JobService.TriggerJobOnce"
# What the browser can get instead of the sidecar's answer. None is a dropped connection.
REPLIES = (
    None,
    {"status": 502, "content_type": "text/html", "body": "<h1>Bad Gateway</h1>"},
    {"status": 504, "json": {"message": "Endpoint request timed out"}},
    {"status": 503, "body": ""},
    {"status": 200, "content_type": "text/html", "body": "<h1>Sign in</h1>"},
)


@pytest_asyncio.fixture(loop_scope="function")
async def trio(tmp_path: Path) -> AsyncIterator[Cluster]:
    async with running_cluster(tmp_path, 3) as running:
        await eventually(lambda: all(each.runtime.proposer.machine.level == LEVEL for each in running.sidecars), 60)
        await create_token(running, role="ADMIN")
        yield running


async def lose_answer(page: Page, method: str, reply: dict[str, Any] | None = None) -> None:
    """Let the next call of ``method`` take effect, and give the browser ``reply`` instead of its answer."""

    async def replace(route: Route) -> None:
        assert (await route.fetch()).ok
        await (route.fulfill(**reply) if reply else route.abort())

    await page.route(f"**/{method}", replace, times=1)


async def forget_request_ids(page: Page, method: str) -> None:
    """Make the cluster treat each further try as it does once the request's result has expired."""

    async def rename(route: Route) -> None:
        request = route.request.post_data_json
        await route.continue_(post_data=json.dumps(request | {"requestId": f"{request['requestId']}-late"}))

    await page.route(f"**/{method}", rename)


async def try_again(page: Page, result: str = "Done.") -> None:
    await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
    await page.get_by_role("button", name="Try again").click()
    await expect(page.locator("#notice")).to_contain_text(result)


async def open_run_now(browser: Browser, server: DashboardServer) -> Page:
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/other/nobody")
    await page.get_by_role("button", name="Run now…").click()
    return page


def count_triggered(cluster: Cluster) -> int:
    return sum(1 for row in machine(cluster).occurrences("other", "nobody", None, 100) if row.sequence)


async def test_lost_answers_trigger_once(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_run_now(browser, server)
    await lose_answer(page, TRIGGER)
    await submit(page, "Run")
    await expect(page.locator(".due")).to_contain_text("Pending")
    for reply in REPLIES[1:]:
        await lose_answer(page, TRIGGER, reply)
        await try_again(page, f"(HTTP {reply['status']})")

    async def spoil_token(route: Route) -> None:
        await route.continue_(headers=route.request.headers | {"authorization": f"Bearer {TOKEN[:-1]}-"})

    await page.route(f"**/{TRIGGER}", spoil_token, times=1)
    await try_again(page, "token is not valid")
    await visit(page, "jobs")
    await try_again(page)
    assert count_triggered(cluster) == 1


async def test_new_dialog_after_reload_triggers_once(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_run_now(browser, server)
    await lose_answer(page, TRIGGER)
    await submit(page, "Run")
    await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
    await page.reload()
    for text, count in (("An earlier try has triggered", 1), ("is triggered", 2)):
        await page.get_by_role("button", name="Run now…").click()
        await confirm(page, "Run", "another reason")
        await expect(page.locator("#notice")).to_contain_text(text)
        assert count_triggered(cluster) == count


async def test_rejection_stays_in_the_dialog(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_run_now(browser, server)
    by = {"tenant": "other", "actor": "ann", "reason": "maintenance"}
    await propose_all(cluster, [commands.SetSwitch(**by, job="nobody", mode=commands.SwitchMode.KILL)])
    await submit(page, "Run")
    await expect(page.get_by_role("alert")).to_contain_text(re.compile("^Not done: .*maintenance"))
    await expect(page.locator("body")).not_to_contain_text(UNKNOWN)
    switch = machine(cluster).effective_switch("other", "nobody")
    await propose_all(cluster, [commands.ClearSwitch(**by, switch=switch.switch)])
    await confirm(page, "Run", "test")


async def test_kill_and_its_undo_survive_lost_answers(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "job/default/well")
    await page.get_by_role("button", name="Stop… default/well").click()
    await lose_answer(page, "SwitchService.SetSwitch")
    await submit(page, "Stop")
    await expect(page.locator("main")).to_contain_text("Stopped by a switch")
    await try_again(page)
    await lose_answer(page, "SwitchService.ClearSwitch")
    await page.locator("#notice").get_by_role("button", name="Resume").click()
    await try_again(page, "Undone.")
    assert not (await get_job(cluster.stubs(), "well")).switch_id


async def test_notice_shows_what_the_cluster_has_applied(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    notice = page.locator("#notice")
    await visit(page, "job/default/well")
    await page.get_by_role("button", name="Stop… default/well").click()
    await page.route("**/SwitchService.SetSwitch", lambda route: route.abort(), times=1)
    await submit(page, "Stop", "smoke")
    await expect(notice).to_contain_text("has applied no change of yours so far")
    await lose_answer(page, "SwitchService.SetSwitch")
    await try_again(page, "has applied these changes of yours")
    await expect(notice).to_contain_text("stopped default/well")

    switch = machine(cluster).effective_switch("default", "well").switch
    await propose_all(cluster, [commands.ClearSwitch(tenant="default", actor="ann", reason="fine", switch=switch)])
    await try_again(page, "This try or an earlier one took effect")
    await expect(notice).not_to_contain_text("is stopped")
    assert not (await get_job(cluster.stubs(), "well")).switch_id


async def test_late_repeat_is_not_shown_as_failed(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Stop jobs…").click()
    await confirm(page, "Stop", "test")
    await page.get_by_role("button", name="Resume…").click()
    await expect(page.get_by_role("dialog").get_by_role("listitem").first).to_be_visible()
    await lose_answer(page, "SwitchService.ClearSwitch")
    await submit(page, "Resume")
    await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
    await forget_request_ids(page, "SwitchService.ClearSwitch")
    await try_again(page, "An earlier try may have taken effect")
    await expect(page.locator("main")).not_to_contain_text("Stopped by a switch")


async def test_budget_is_raised_once(browser: Browser, server: DashboardServer, cluster: Cluster) -> None:
    await set_budget(cluster.stubs(local=True), amount=10_000_000, unit="USD_MICROS")
    page = await open_dashboard(browser, server, TOKEN)
    await visit(page, "budgets")
    await page.get_by_role("button", name="Raise…").click()
    await page.get_by_label("Additional dollars").fill("2")
    await lose_answer(page, "BudgetService.RaiseBudget")
    await submit(page, "Raise")
    await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
    await forget_request_ids(page, "BudgetService.RaiseBudget")
    await try_again(page)
    await page.reload()
    await expect(page.locator("main")).to_contain_text("$0 of $12 today")


async def test_bulk_settlement_continues_where_it_stopped(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    for name in ("ann", "bob", "eve"):
        await held_for_doubts(cluster, name)
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Review and settle…").click()
    await page.get_by_label("Select all").check()
    await page.get_by_label("Answer for the selected calls").select_option(label="It happened")
    await lose_answer(page, "DedupService.ResolveRecord")
    await submit(page, "Settle")
    await try_again(page, "Done. 3 of 3 calls settled.")
    await expect(page.locator("#notice")).not_to_contain_text("rejected")


async def test_leadership_is_transferred_once(browser: Browser, trio: Cluster) -> None:
    async with serving(trio[0]) as server:
        page = await open_dashboard(browser, server, TOKEN)
        await page.locator(".cluster > summary").click()
        await page.get_by_role("button", name="Transfer leadership…").click()
        await lose_answer(page, "ClusterService.TransferLeadership")
        await submit(page, "Transfer")
        await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
        await trio.ready()
        leader = trio.leader
        await try_again(page)
        assert trio.leader is leader


async def ask_for_approval(stubs: Stubs) -> str:
    """Trigger a job that needs an approval, and return the approval's link."""
    await apply(stubs, definition("refund", approval={}))
    await trigger(stubs, "refund")
    service = approval_pb2_grpc.ApprovalServiceStub(stubs.channel)
    (asked,) = (await service.ListApprovals(approval_pb2.ListApprovalsRequest(), timeout=DEADLINE_S)).approvals
    request = approval_pb2.CreateApprovalLinkRequest(tenant="default", approval_id=asked.approval_id, actor="ann")
    return (await service.CreateApprovalLink(request, timeout=DEADLINE_S)).link


async def open_link(browser: Browser, server: DashboardServer, link: str) -> Page:
    page = await open_dashboard(browser, server)
    await page.goto(f"http://127.0.0.1:{server.port}/approve.html#{link}")
    await page.get_by_label("Your name").fill("bob")
    await page.get_by_label("Reason").fill("checked")
    return page


async def test_approval_in_flight_when_majority_is_lost(
    browser: Browser, trio: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    await ask_for_approval(trio.stubs(local=True))
    leader = trio.leader
    followers = [each for each in trio.sidecars if each is not leader]

    async def lose_majority(operation: Any, *rest: Any) -> Any:
        if operation.name == "DecideApproval":
            for each in followers:
                await each.stop()
            monkeypatch.undo()
        return await serve_unary(operation, *rest)

    monkeypatch.setattr("sidecar.web.server.serve_unary", lose_majority)
    async with serving(leader) as server:
        page = await open_dashboard(browser, server, TOKEN)
        await page.get_by_role("button", name="Approve…").click()
        await submit(page, "Approve")
        await expect(page.locator("#notice")).to_contain_text(UNKNOWN)
        await expect(page.locator("#stale")).to_contain_text("not in sync with a majority")
        await try_again(page, UNKNOWN)

        # The old leader has the longer log, so it wins the election and commits the approval.
        await followers[0].start()
        await expect(page.locator("main")).not_to_contain_text("Awaiting approval", timeout=60_000)
        await try_again(page, "Done. The request is approved.")


async def test_approval_page_follows_an_unconfirmed_decision(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_link(browser, server, await ask_for_approval(cluster.stubs(local=True)))
    await page.route("**/call/*", lambda route: route.fulfill(**REPLIES[1]))
    await page.get_by_role("button", name="Approve").click()
    await expect(page.get_by_role("status")).to_contain_text(f"your approval {UNKNOWN}")
    await page.unroute("**/call/*")
    await expect(page.get_by_role("status")).to_contain_text("still open")
    await lose_answer(page, "ApprovalService.RedeemApprovalLink")
    await page.get_by_role("button", name="Approve").click()
    await expect(page.locator("main")).to_contain_text("Your approval has taken effect, unless")


async def test_repeated_decision_by_link_is_no_failure(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    page = await open_link(browser, server, await ask_for_approval(cluster.stubs(local=True)))
    await page.route("**/ApprovalService.OpenApprovalLink", lambda route: route.abort())
    await lose_answer(page, "ApprovalService.RedeemApprovalLink")
    await page.get_by_role("button", name="Reject").click()
    await expect(page.get_by_role("status")).to_contain_text(UNKNOWN)
    await page.get_by_role("button", name="Reject").click()
    await expect(page.locator("main")).to_contain_text("Your rejection has taken effect, unless")
    await page.reload()
    await expect(page.get_by_role("heading")).to_have_text("Tenure is unavailable")
