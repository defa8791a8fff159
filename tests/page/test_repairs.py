"""Tests of the dashboard's repairs in Chromium: Retry, group actions, and what the dialogs warn about."""

from __future__ import annotations

from collections import Counter

import pytest
from playwright.async_api import Browser, Page, expect
from tenure.v1 import job_pb2, session_pb2

from sidecar.core import commands
from sidecar.services.calls import pages
from sidecar.web.server import DashboardServer
from tests.page.browsing import TOKEN, browser, cluster, confirm, open_dashboard, open_details, server
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.overview.outage import fail_jobs, fail_triggers_then_succeed, hold, overview_with, provider_errors
from tests.services.work import (
    BY,
    apply,
    assigned,
    definition,
    explain,
    get_job,
    last,
    machine,
    propose_all,
    trigger,
    wall_ms,
    worker,
)

__all__ = ["browser", "cluster", "server"]


async def assert_button_names_differ(page: Page) -> None:
    names = await page.locator("button:visible").evaluate_all(
        "all => all.map(each => each.ariaLabel ?? each.textContent)"
    )
    assert [name for name, count in Counter(names).items() if count > 1] == []


async def test_retry_is_offered_first_and_run_now_warns(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    failed = await last(cluster.stubs(), "broken")
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.locator("li.problem").first.get_by_role("button").first).to_have_text("Retry…")
    await page.get_by_role("link", name="default/broken").first.click()
    await expect(page.locator(".job-head button").first).to_have_text("Retry…")
    await assert_button_names_differ(page)
    await page.get_by_role("button", name="Run now…").click()
    await expect(page.get_by_role("dialog").get_by_role("listitem").first).to_contain_text("new keys. It could repeat")
    await page.get_by_role("button", name="Cancel").click()
    await page.get_by_role("button", name="Retry… the occurrence").click()
    await confirm(page, "Retry", "the ledger is back")
    again = await last(cluster.stubs(), "broken")
    assert (again.idempotency_key, again.retries) == (failed.idempotency_key, 1)


async def test_jobs_with_same_failure_share_one_row_and_retry_together(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    errors = provider_errors(40)
    risky = dict([errors.popitem()])
    await fail_jobs(cluster, errors | {"digest-00-odd": "no template"})
    await fail_jobs(cluster, risky, delivery="DELIVERY_AT_MOST_ONCE")
    await overview_with(cluster, failed=42, no_worker=1)
    page = await open_dashboard(browser, server, TOKEN, 375)
    await expect(page.locator(".attention > li")).to_have_count(4)
    await expect(page.locator("li.group")).to_contain_text("40 jobs of other")
    assert await page.evaluate("document.documentElement.scrollWidth") <= 375
    await assert_button_names_differ(page)
    await open_details(page, "40 jobs")
    await page.get_by_role("button", name="Show jobs").click()
    await expect(page.locator("table.jobs tbody tr")).to_have_count(40)
    await page.go_back()

    await page.get_by_role("button", name="Retry all…").click()
    await expect(page.get_by_role("dialog")).to_contain_text("39 occurrences of 39 jobs will continue")
    await expect(page.get_by_label("Include 1 occurrence of at-most-once jobs")).not_to_be_checked()
    await confirm(page, "Retry all", "the provider is back")
    await expect(page.locator("dialog .sent")).to_have_text("39 of 39 sent")
    await expect(page.locator("#notice")).to_contain_text("39 occurrences queued again. 1 left out.")
    names = [*errors, *risky, "digest-00-odd"]
    assert [name for name in names if (await get_job(cluster.stubs(), name, "other")).pending] == list(errors)


async def test_one_button_retries_all_failed_triggers(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    await fail_triggers_then_succeed(cluster, "orders", [b"one", b"two"])
    run = await hold(cluster, "orders", "send")
    give_up = job_pb2.ResolveOccurrenceRequest(
        tenant="other", job=run.job, due_wall_ms=run.due_wall_ms, sequence=run.sequence, attempt=1,
        resolution=job_pb2.OCCURRENCE_RESOLUTION_FAILED, **BY,
    )  # fmt: skip
    await cluster.stubs(local=True).job.ResolveOccurrence(give_up, timeout=DEADLINE_S)
    await overview_with(cluster, failed=2, no_worker=1)
    page = await open_dashboard(browser, server, TOKEN)
    await page.get_by_role("button", name="Retry all… other/orders").click()
    await confirm(page, "Retry all", "the route is back")
    await expect(page.locator("#notice > span")).to_have_text("Done. 2 occurrences queued again.")


async def test_a_restored_occurrence_needs_a_confirmation(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    await fail_jobs(cluster, provider_errors(2))
    machine(cluster)._restoration.wall_ms = wall_ms() + 60_000
    await overview_with(cluster, failed=3, no_worker=1)
    page = await open_dashboard(browser, server, TOKEN)
    dialog = page.get_by_role("dialog")
    await page.get_by_role("button", name="Retry… default/broken").click()
    await expect(dialog).to_contain_text("each effect that the backup has no record of is in doubt")
    await expect(dialog.locator("input[type=checkbox]:invalid")).to_have_count(1)
    await page.get_by_label("Retry it although").check()
    await confirm(page, "Retry", "the logs are empty")
    assert (await last(cluster.stubs(), "broken")).retries == 1

    await page.get_by_role("button", name="Retry all…").click()
    await expect(dialog).to_contain_text("need the confirmation above")
    await expect(dialog.get_by_role("button", name="Retry all")).to_be_disabled()
    await page.get_by_label("Include 2 occurrences that may have run").check()
    await confirm(page, "Retry all", "the restore is done")
    (row,) = (await explain(cluster.stubs(), "digest-0000", tenant="other")).occurrences
    assert row.restored and row.state == job_pb2.OCCURRENCE_STATE_PENDING


async def test_a_pause_keeps_queued_work_and_a_kill_cancels_it(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    stubs = cluster.stubs()
    await apply(stubs, definition("orders", "other"), actor="ann")
    await trigger(stubs, "orders", "other")
    page = await open_dashboard(browser, server, TOKEN)
    await page.goto(f"http://127.0.0.1:{server.port}/#/job/other/orders")
    for mode, promise, left in (
        ("PAUSE", "one-shot work stays queued", 1),
        ("KILL", "All queued work is cancelled", 0),
    ):
        await page.get_by_role("button", name="Stop… other/orders").click()
        await page.get_by_role("combobox").select_option(mode)
        await expect(page.get_by_role("dialog")).to_contain_text(promise)
        await expect(page.get_by_role("dialog")).to_contain_text("The queue has 1 occurrence.")
        await confirm(page, "Stop", "it harms")
        assert (await get_job(stubs, "orders", "other")).pending == left
        await page.locator("#notice").get_by_role("button", name="Resume").click()
        await expect(page.locator("#notice")).to_contain_text("Undone")


async def test_automatically_paused_jobs_are_resumed_together(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    stubs = cluster.stubs()
    errors = provider_errors(7)
    await fail_jobs(cluster, errors, pause_after_failures=1)
    for name in errors:
        (row,) = (await explain(stubs, name, tenant="other")).occurrences
        request = job_pb2.RetryOccurrenceRequest(
            tenant="other", job=name, due_wall_ms=row.due_wall_ms, sequence=row.sequence, actor="ann", reason="test"
        )
        await stubs.job.RetryOccurrence(request, timeout=30)
    await overview_with(cluster, automatic_pause=7, failed=1, no_worker=1)
    page = await open_dashboard(browser, server, TOKEN)
    await expect(page.locator("li.group")).to_contain_text("Blocked")
    await expect(page.locator("[data-key='Stopped by a switch'] summary")).to_have_text("2 more")
    await assert_button_names_differ(page)
    await page.get_by_role("button", name="Resume all…").click()
    await confirm(page, "Resume all", "the provider is back")
    await expect(page.locator("#notice")).to_contain_text("7 jobs resumed.")
    assert not (await get_job(stubs, "digest-0006", "other")).switch_id


async def test_job_view_reads_all_pages_of_runs_and_holds(
    browser: Browser, server: DashboardServer, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(pages, "SCAN_MAX", 2)
    stubs = cluster.stubs(local=True)
    work = [commands.TriggerJob(tenant="other", name="pay", payload=b"1", **BY)] * 3
    await apply(
        stubs,
        definition(
            "pay", "other", delivery="DELIVERY_AT_MOST_ONCE", overlap_policy="OVERLAP_POLICY_ALLOW", concurrent_max=9
        ),
    )
    await propose_all(cluster, work)
    async with worker(stubs, ["pay"], slots=3, tenant="other") as lost:
        await assigned(lost, 3)
        closing = session_pb2.CloseSessionRequest(tenant="other", session_id=lost.session)
        await stubs.session.CloseSession(closing, timeout=DEADLINE_S)
    async with worker(stubs, ["pay"], slots=3, tenant="other", ttl_ms=600_000) as one:
        await propose_all(cluster, work)
        await assigned(one, 3)
        await overview_with(cluster, failed=1, held=1, no_worker=1)
        page = await open_dashboard(browser, server, TOKEN)
        await page.get_by_role("link", name="other/pay").first.click()
        await expect(page.get_by_role("button", name="Interrupt…")).to_have_count(3)
        await expect(page.get_by_text("Older occurrences are not shown")).to_be_visible()
        await expect(page.get_by_role("button", name="Run now…")).to_have_count(0)
        await page.get_by_role("link", name="List them all").click()
        await expect(page.locator(".across-jobs .state")).to_have_text(["Running"] * 3 + ["Held for review"] * 3)
        await page.get_by_role("link", name="Overview").click()
        await page.get_by_role("button", name="Retry all… other/pay").click()
        await expect(page.get_by_label("Include 3 occurrences of at-most-once jobs")).to_be_visible()
