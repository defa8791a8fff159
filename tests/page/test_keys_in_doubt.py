"""Keys in doubt outside jobs, in Chromium."""

from playwright.async_api import expect
from tenure.v1 import dedup_pb2

from tests.page.browsing import HOSTILE, TOKEN, browser, cluster, confirm, create_token, open_dashboard, server
from tests.services.api import DEADLINE_S, open_session

__all__ = ["browser", "cluster", "server"]


async def put_in_doubt(cluster, *keys):
    stubs = cluster.stubs(local=True)
    session = await open_session(stubs, ttl_ms=600_000)
    for key in keys:
        owner = {"tenant": "default", "session_id": session, "key": key}
        await stubs.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**owner), timeout=DEADLINE_S)
        failure = dedup_pb2.FailRecordRequest(**owner, attempt=1, in_doubt=True, error="secret error")
        await stubs.dedup.FailRecord(failure, timeout=DEADLINE_S)


async def test_operator_settles_each_key(cluster, browser, server):
    await put_in_doubt(cluster, HOSTILE, "charge/7")
    page = await open_dashboard(browser, server, TOKEN)
    await page.locator("li.problem", has_text="2 keys of tenant default").locator("summary").first.press("Enter")
    await page.locator("li.problem li.problem", has_text=HOSTILE).get_by_role("button", name="It happened").click()
    await expect(page.get_by_role("dialog")).to_contain_text(f"It happened: {HOSTILE}")
    await page.get_by_label("Result that the caller receives").fill('"receipt"')
    await confirm(page, "Settle", "checked")
    await expect(page.locator("main")).not_to_contain_text("2 keys")
    await page.locator("li.problem", has_text="charge/7").get_by_role("button", name="It did not happen").click()
    await confirm(page, "Settle", "checked")
    await expect(page.locator("main")).not_to_contain_text("in doubt outside")

    get = cluster.stubs(local=True).dedup.GetRecord
    requests = (dedup_pb2.GetRecordRequest(tenant="default", key=key) for key in (HOSTILE, "charge/7"))
    done, free = [(await get(request, timeout=DEADLINE_S)).record for request in requests]
    assert (done.result, free.state) == (b'"receipt"', dedup_pb2.RECORD_STATE_RETRYABLE)


async def test_viewer_gets_no_key_error_or_button(cluster, browser, server):
    await put_in_doubt(cluster, "secret/1", "secret/2")
    page = await open_dashboard(browser, server, await create_token(cluster, "bob", "VIEWER", "default"))
    await expect(page.locator("main")).to_contain_text("2 keys of tenant default are in doubt")
    async with page.expect_response("**/OverviewService.GetOverview") as response:
        pass
    assert "secret" not in await (await response.value).text()
    await expect(page.get_by_role("button", name="It happened", include_hidden=True)).to_have_count(0)
