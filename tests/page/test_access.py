"""The dashboard offers only what its access token allows."""

from __future__ import annotations

import asyncio

import pytest
from playwright.async_api import Browser, Page, expect
from tenure.v1 import access_pb2, access_pb2_grpc, job_pb2, switch_pb2

from sidecar.web.server import DashboardServer
from tests.core.extensions.budget_helpers import budget
from tests.page.browsing import TOKEN, browser, cluster, confirm, create_token, open_dashboard, server, visit
from tests.services.api import DEADLINE_S, acquire, open_session
from tests.services.cluster import Cluster
from tests.services.filling import put
from tests.services.test_budgets import set_budget
from tests.services.work import apply, assigned, definition, fail, get_job, last, set_switch, trigger, worker

__all__ = ["browser", "cluster", "server"]

CALLERS = {
    "viewer": ("VIEWER", "default"),
    "agent": ("AGENT", "default"),
    "tenant-operator": ("OPERATOR", "default"),
    "fleet-operator": ("OPERATOR", ""),
    "admin": ("ADMIN", ""),
}
OPERATORS = {"tenant-operator", "fleet-operator", "admin"}
OF_FLEET = {"fleet-operator", "admin"}


@pytest.fixture
async def tokens(cluster: Cluster) -> dict[str, str]:
    return {name: await create_token(cluster, name, *access) for name, access in CALLERS.items()}


async def open_for_all(browser: Browser, server: DashboardServer, tokens: dict[str, str]) -> dict[str, Page]:
    return {name: await open_dashboard(browser, server, token) for name, token in tokens.items()}


async def check_offers(pages: dict[str, Page], view: str, text: str, offers: dict[str, set[str]]) -> None:
    """Check that a view, once it shows ``text``, offers each button to exactly the given callers."""

    async def check(caller: str, page: Page) -> None:
        await visit(page, view)
        await expect(page.locator("main")).to_contain_text(text)
        # A button can appear late, so let a whole refresh pass before its absence counts.
        for _ in range(2):
            async with page.expect_response("**/ClusterService.GetStatus"):
                pass
        for label, callers in offers.items():
            found = page.locator("main").get_by_role("button", name=label, include_hidden=True)
            await expect(found, f"{label} for {caller} on /{view}").to_have_count(int(caller in callers))

    await asyncio.gather(*(check(*each) for each in pages.items()))


def view_of(row: job_pb2.Occurrence) -> str:
    return f"occurrence/{row.tenant}/{row.job}/{row.due_wall_ms}/{row.sequence}"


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


@pytest.mark.parametrize(
    ("local", "scope", "may_resume"),
    [
        (True, {}, OF_FLEET),  # A socket sets a switch as an operator, and TCP as an administrator.
        (False, {}, {"admin"}),
        (True, {"tenant": "default"}, OPERATORS),
    ],
)
async def test_resume_is_offered_to_those_who_may_end_the_switch(
    browser: Browser,
    server: DashboardServer,
    cluster: Cluster,
    tokens: dict[str, str],
    local: bool,
    scope: dict[str, str],
    may_resume: set[str],
) -> None:
    stubs = cluster.stubs(local=local)
    await acquire(stubs, await open_session(stubs, ttl_ms=600_000), "poller")
    kind = switch_pb2.SWITCH_SCOPE_TENANT if scope else switch_pb2.SWITCH_SCOPE_FLEET
    await set_switch(stubs, kind, switch_pb2.SWITCH_MODE_KILL, **scope)
    pages = await open_for_all(browser, server, tokens)
    await check_offers(pages, "", "Stopped by a switch", {"Resume… switch": may_resume})
    await check_offers(pages, "leases", "Stopping:", {"Resume…": may_resume})
    await check_offers(pages, view_of(await last(stubs, "broken")), "End the kill switch", {"Resume…": may_resume})


async def test_only_an_admin_replaces_an_admins_switch(
    browser: Browser, server: DashboardServer, cluster: Cluster, tokens: dict[str, str]
) -> None:
    stubs = cluster.stubs()
    await acquire(stubs, await open_session(stubs, ttl_ms=600_000), "poller")
    for job in ("well", "poller"):
        await set_switch(stubs, switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_PAUSE, tenant="default", job=job)
    pages = await open_for_all(browser, server, tokens)
    offers = {"Kill…": {"admin"}, "Resume…": {"admin"}}
    await check_offers(pages, "job/default/well", "Stopped by a switch", offers)
    await check_offers(pages, "leases", "Paused", offers | {"Release…": OPERATORS})

    await set_switch(stubs, switch_pb2.SWITCH_SCOPE_FLEET, switch_pb2.SWITCH_MODE_PAUSE)
    page = pages["fleet-operator"]
    await page.get_by_role("button", name="Stop jobs…").click()
    await expect(page.get_by_role("dialog").get_by_role("alert")).to_contain_text("You may not stop these jobs: switch")
    await expect(page.get_by_role("button", name="Stop", exact=True)).to_be_disabled()
    await page.get_by_label("Scope").select_option("default")
    await confirm(page, "Stop", "")


@pytest.mark.parametrize(("tenant", "allowed"), [("", OF_FLEET), ("default", OPERATORS)])
async def test_budget_decides_who_approves_and_raises(
    browser: Browser, server: DashboardServer, cluster: Cluster, tokens: dict[str, str], tenant: str, allowed: set[str]
) -> None:
    stubs = cluster.stubs()
    for policy in ("ASK", "WAIT"):
        await set_budget(stubs, tenant, name=policy, when_spent=f"WHEN_SPENT_{policy}")
        await apply(stubs, definition(policy.lower(), budget=policy, estimated_cost_micros=500_000_000))
    async with worker(stubs, ["ask", "wait"], ttl_ms=600_000):
        asking, waiting = [await trigger(stubs, job) for job in ("ask", "wait")]
        pages = await open_for_all(browser, server, tokens)
        offers = {"Approve…": allowed, "Reject…": allowed}
        await check_offers(pages, "", "Awaiting approval", offers)
        await check_offers(pages, view_of(asking), "Needs approval", offers)
        await check_offers(pages, view_of(waiting), "WAIT has", {"Raise the budget…": allowed})


async def test_agent_is_not_offered_a_repeat_of_at_most_once_work(
    browser: Browser, server: DashboardServer, cluster: Cluster
) -> None:
    stubs = cluster.stubs()
    await apply(stubs, definition("once", "other", delivery="DELIVERY_AT_MOST_ONCE"))
    async with worker(stubs, ["once"], tenant="other", ttl_ms=600_000) as one:
        await trigger(stubs, "once", "other")
        await one.do(2, **fail(await assigned(one), retryable=False))
    tokens = {role: await create_token(cluster, role, role, "other") for role in ("AGENT", "OPERATOR")}
    await check_offers(
        await open_for_all(browser, server, tokens), "job/other/once", "Failed", {"Retry… the occurrence": {"OPERATOR"}}
    )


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
