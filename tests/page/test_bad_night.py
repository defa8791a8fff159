"""An operator clears a bad night with only the dashboard and the receivers' logs."""

from __future__ import annotations

import hashlib

from playwright.async_api import expect
from tenure.v1 import access_pb2, access_pb2_grpc

from sidecar.dev.ports import free_ports
from tests.page.browsing import TOKEN, browser, confirm, open_dashboard
from tests.page.test_repairs import assert_button_names_differ
from tests.services.api import DEADLINE_S
from tests.services.work import BY
from tests.support.bad_night import bad_night

__all__ = ["browser"]

WORDS_MAX = 350
# Labels for screen readers are clipped to one pixel, and do not count.
COUNT_WORDS = r"""main => {
    const count = each => each.innerText.match(/\S+/g)?.length ?? 0
    const clipped = [...main.querySelectorAll('*')].filter(each => getComputedStyle(each).clipPath !== 'none')
    for (const each of clipped) each.hidden = true
    const words = count(main)
    for (const each of clipped) each.hidden = false
    return words
}"""


async def test_bad_night_is_cleared_in_six_actions(browser, tmp_path):
    async with bad_night(tmp_path, free_ports(1)[0]) as night:
        digest = hashlib.sha256(TOKEN.encode()).digest()
        request = access_pb2.CreateTokenRequest(
            name="ann", role="ACCESS_ROLE_OPERATOR", sha256=digest, expires_after_ms=600_000, **BY
        )
        await access_pb2_grpc.AccessServiceStub(night.stubs.channel).CreateToken(request, timeout=DEADLINE_S)
        page = await open_dashboard(browser, night, TOKEN)
        rows = page.locator(".attention > li")
        await expect(page.locator("h1")).to_have_text("6 problems need attention")
        await expect(rows).to_have_count(6)
        await expect(rows.filter(has_text="send_email")).to_contain_text("agent was lost")
        await expect(rows.filter(has_text="refund")).to_contain_text("refund is in doubt")
        await expect(rows.filter(has_text="book_pickup")).to_contain_text("may repeat an earlier call")
        await expect(rows).to_contain_text(["Node n3", "Held", "Held", "Held", "Failing", 'budget "models"'])
        await expect(rows.locator(".gist")).to_contain_text(["504", "CRM is closed"])
        await expect(page.locator(".timeline + ul")).to_contain_text("9 failed, 70 held")
        await expect(page.locator(".timeline + ul")).to_contain_text("was due between")
        await expect(page.locator("main")).not_to_contain_text("unknown")
        await assert_button_names_differ(page)
        assert await page.locator("main").evaluate(COUNT_WORDS) <= WORDS_MAX
        await expect(rows.get_by_role("button")).to_have_count(5)  # No button can start a node.
        await expect(rows.locator(".excerpt")).to_contain_text(["order=48"] * 5)
        assert (await page.locator("h2").all_inner_texts())[:2] == ["Needs attention", "Recent changes"]

        for function, service, count, logged, others in (
            ("send_email", "mail", 25, "It happened", "It did not happen"),
            ("refund", "payments", 30, "It happened", "It did not happen"),
            ("book_pickup", "carrier", 15, "Same work", "New work"),
        ):
            await rows.filter(has_text=function).get_by_role("button", name="Review and settle…").click()
            await expect(page.locator(".calls .excerpt")).to_contain_text([f"service={service}"] * count)
            await page.get_by_label("select by ids").fill((night.receiver.logs / f"{service}.log").read_text())
            await page.get_by_label("Answer for the selected").select_option(logged)
            await page.get_by_label("Answer for the others").select_option(others)
            await confirm(page, "Settle", f"checked the log of {service}")
            await expect(page.locator("#notice")).to_contain_text(f"{count} of {count} calls settled.")
        await rows.filter(has_text="CRM is closed").get_by_role("button", name="Retry all…").click()
        await confirm(page, "Retry all", "the CRM is back")
        await page.get_by_role("button", name="Raise the budget…").click()
        await confirm(page, "Raise", "the summaries are wanted")
        await expect(page.locator("#notice")).to_contain_text("models is raised.")
        await night.reaches(succeeded=84)
        await expect(page.locator("h1")).to_have_text("1 problem needs attention")
        await expect(rows).to_contain_text(["Node n3"])
        night.nodes["n3"].start()
        await night.nodes["n3"].ready()

        await expect(page.locator("h1")).to_have_text("Nothing needs attention")
        await expect(rows).to_have_count(0)
        await expect(page.locator(".log")).to_contain_text("settled 30 calls")
        await expect(page.locator(".log")).not_to_contain_text("trigger", ignore_case=True)
        night.receiver.assert_everything_happened_once()

        await page.get_by_role("link", name="Occurrences").click()
        await page.get_by_label("Trigger key").fill("4821")
        await page.get_by_role("button", name="Find").click()
        await expect(page.locator(".across-jobs > li")).to_have_count(1)
        await page.get_by_role("link", name="the occurrence due").click()
        emails = page.locator(".periods summary").filter(has_text="send_email")
        await expect(emails.locator(".state")).to_have_text(["in doubt", "in doubt", "done"])
