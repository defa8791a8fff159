"""The dialog that settles many effects in doubt, in Chromium."""

from __future__ import annotations

from playwright.async_api import expect
from tenure.v1 import dedup_pb2

from tests.cli.agent import Agent
from tests.page.browsing import HOSTILE, TOKEN, browser, cluster, confirm, held_for_doubts, open_dashboard, server
from tests.services.api import DEADLINE_S, open_session
from tests.services.work import BY

__all__ = ["browser", "cluster", "server"]


async def hold_each(cluster, *details):
    return [(await held_for_doubts(cluster, detail))[0] for detail in details]


async def states_of(cluster, keys):
    requests = [dedup_pb2.GetRecordRequest(tenant="other", key=key) for key in keys]
    records = [(await cluster.stubs().dedup.GetRecord(each, timeout=DEADLINE_S)).record for each in requests]
    return [dedup_pb2.RecordState.Name(each.state).removeprefix("RECORD_STATE_") for each in records]


async def test_only_previewed_and_selected_calls_are_settled(browser, server, cluster):
    keys = await hold_each(cluster, "ann", HOSTILE + "w" * 100, "cy")
    page = await open_dashboard(browser, server, TOKEN, 375)
    dialog = page.get_by_role("dialog")
    await page.get_by_role("button", name="Review and settle…").click()
    await expect(page.get_by_role("button", name="Retry all…")).to_have_count(0)
    await expect(dialog.locator("select:invalid")).to_have_count(1)
    await expect(dialog.get_by_role("listitem").last).to_contain_text("@tenure.step")
    await expect(dialog).not_to_contain_text("answer that")
    assert await dialog.evaluate("each => each.scrollWidth <= each.clientWidth && !each.querySelector('img')")

    # While the dialog is open, a new call is held, and a listed one comes into doubt a second time.
    keys += await hold_each(cluster, "late")
    stubs = cluster.stubs(local=True)
    request = dedup_pb2.ResolveRecordRequest(
        tenant="other", key=keys[2], attempt=1, resolution="RESOLUTION_RETRY", **BY
    )
    await stubs.dedup.ResolveRecord(request, timeout=DEADLINE_S)
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    run = await agent.claim("mail")
    assert await agent.doubt(run, "email", "cy", "TimeoutError") == keys[2]
    await agent.complete(run)

    await expect(dialog).to_contain_text("0 of 3 selected")
    await expect(dialog).not_to_contain_text("give its result")
    await dialog.get_by_label("Select all").check()
    await dialog.get_by_label(HOSTILE).uncheck()
    await dialog.get_by_label("Answer for the selected").select_option("It did not happen")
    await expect(dialog).to_contain_text("It did not happen, for 2 calls")
    await expect(dialog).to_contain_text("1 call will stay held")
    await confirm(page, "Settle", "not in the mail log")
    await expect(page.locator("#notice")).to_contain_text("1 of 3 calls settled. 1 rejected")
    assert await states_of(cluster, keys) == ["RETRYABLE", "UNKNOWN", "UNKNOWN", "UNKNOWN"]


async def test_pasted_ids_match_whole_and_unambiguous_words(browser, server, cluster):
    keys = await hold_each(cluster, "order 48", "order 481", "order A-48", "to ann@shop.test")
    page = await open_dashboard(browser, server, TOKEN)
    dialog = page.get_by_role("dialog")
    await page.get_by_role("button", name="Review and settle…").click()
    await dialog.get_by_label("Answer for the selected").select_option("It happened")
    await dialog.get_by_label("select by ids").fill("order 4")
    await expect(dialog).to_contain_text("Not understood: “order 4”.")
    await expect(dialog.get_by_role("button", name="Settle")).to_be_disabled()
    await dialog.get_by_label("select by ids").fill("48,\n<ann@shop.test>.")
    await expect(dialog).to_contain_text("It happened, for 2 calls")
    await dialog.get_by_label("Answer for the others").select_option("failed")
    await confirm(page, "Settle", "from the mail log")
    assert await states_of(cluster, keys) == ["COMPLETED", "FAILED", "FAILED", "COMPLETED"]


async def test_paste_that_is_not_understood_settles_nothing(browser, server, cluster):
    keys = await hold_each(cluster, *(f'{{"order": {4800 + n}, "amount": {70 + n}}}' for n in range(3)))
    page = await open_dashboard(browser, server, TOKEN, 375)
    dialog = page.get_by_role("dialog")
    await page.get_by_role("button", name="Review and settle…").click()
    await dialog.get_by_label("Answer for the selected").select_option("It happened")
    await dialog.get_by_label("Answer for the others").select_option("It did not happen")
    for text, ticked, can_settle in (
        ("order-4800\norder-4802", [0, 2], True),
        ("", [], False),
        ("4800, order-4801", [0, 1], True),
        ("size=4801", [], False),
        ("4800\nORD4802", [0], False),
        ("order 4800\norder 04802", [0], False),
        ("order 4800 and 4802", [], False),
        ("order-4800 ordr-4802", [], False),
        ("4800-4802", [], False),
        ("order 4700 amount 71", [], False),
        ("accepted order 4700", [], False),
        ('{"id": 9, "order": "4802"}', [2], True),
        ("accepted order 4700\n\n03:10 accepted order=4800 size=4801\n", [0], True),
    ):
        await dialog.get_by_label("select by ids").fill(text)
        await expect(dialog.locator(".calls label:has(:checked)")).to_contain_text([str(4800 + n) for n in ticked])
        await expect(dialog).to_contain_text(f"{len(ticked)} of 3 selected")
        await expect(dialog.get_by_role("button", name="Settle")).to_be_enabled(enabled=can_settle)
    await expect(dialog.locator(".fields .warning")).to_have_count(0)
    await confirm(page, "Settle", "from the mail log")
    assert await states_of(cluster, keys) == ["COMPLETED", "RETRYABLE", "RETRYABLE"]


async def test_notice_has_its_own_room_and_stays_on_its_page(browser, server):
    page = await open_dashboard(browser, server, TOKEN, 375)
    await expect(page.locator("h1")).to_be_visible()
    await page.evaluate("import('./dialog.js').then(each => each.showNotice('Done. 9 of 9 were queued again.'))")
    notice = page.locator("#notice")
    await expect(notice).to_be_in_viewport()
    assert await notice.evaluate("""each => {
        scrollTo(0, document.body.scrollHeight)
        return each.getBoundingClientRect().top >= document.querySelector('main').getBoundingClientRect().bottom - 1
    }""")
    await page.get_by_role("link", name="Occurrences").click()
    await expect(notice).to_be_hidden()
