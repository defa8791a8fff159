"""Tests of the occurrence page in Chromium, against a real sidecar and real Python agents."""

from __future__ import annotations

import asyncio
import contextlib
import dataclasses
import hashlib
import json
import re
from collections import Counter

import pytest
import pytest_asyncio
import tenure
from playwright.async_api import expect
from tenure._inspection.codec import codec
from tenure.v1 import access_pb2, access_pb2_grpc, job_pb2, session_pb2, switch_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import Agent
from tests.client.budget_helpers import set_budget
from tests.page.browsing import HOSTILE, TOKEN, browser, confirm, open_dashboard, server
from tests.services.api import DEADLINE_S, open_session
from tests.services.cluster import running_cluster
from tests.services.work import BY, apply, definition, ended, machine, set_switch, trigger, wall_ms
from tests.support.waiting import eventually

__all__ = ["browser", "server"]

VIEWER = "tenure_" + "v" * 43


@pytest_asyncio.fixture(loop_scope="function")
async def cluster(tmp_path):
    async with running_cluster(tmp_path) as running:
        await eventually(lambda: running[0].runtime.proposer.machine.level == LEVEL)
        for token, role in ((TOKEN, "admin"), (VIEWER, "viewer")):
            request = access_pb2.CreateTokenRequest(
                name=role, role=f"ACCESS_ROLE_{role.upper()}", sha256=hashlib.sha256(token.encode()).digest(),
                expires_after_ms=600_000, **BY,
            )  # fmt: skip
            await access_pb2_grpc.AccessServiceStub(running.stubs().channel).CreateToken(request, timeout=DEADLINE_S)
        yield running


@pytest.fixture
def visit(browser, server):
    async def visit(row, token=TOKEN, width=1_366):
        page = await open_dashboard(browser, server, token, width)
        page.on("console", lambda message: "Content Security" in message.text and pytest.fail(message.text))
        await page.goto(
            f"http://127.0.0.1:{server.port}/#/occurrence/default/{row.job}/{row.due_wall_ms}/{row.sequence}"
        )
        await expect(page.locator(".periods")).to_be_visible()
        return page

    return visit


@contextlib.asynccontextmanager
async def running(cluster, handler, payload=b""):
    """Serve the job ``work`` with a real agent, and yield its triggered occurrence."""
    await apply(cluster.stubs(), definition("work", retry={"attempts_max": 1}))
    agent = tenure.Agent("shop", address=cluster[0].socket, host="worker-1")
    agent.job("work")(handler)
    async with agent.lifespan():
        yield await trigger(cluster.stubs(), "work", payload=payload)


async def polling_agent(cluster):
    stubs = cluster.stubs(local=True)
    return Agent(stubs.job, await open_session(stubs, ttl_ms=600_000), "default", stubs.dedup)


async def succeeded(page, caveat=""):
    await expect(page.locator(".title .state")).to_have_text(f"Succeeded{caveat}")


@pytest.mark.parametrize("width", [390, 1_366])
async def test_failed_call_is_shown_first_but_not_to_viewers(cluster, visit, server, width):
    @tenure.step
    async def convert(item):
        if item["number"] == 3:
            raise ValueError(f"secret {HOSTILE}\u202e{'w' * 300}")
        return "secret result"

    async def work(run):
        for number in (1, 2, 3):
            await convert({"number": number, "note": "secret"})

    async with running(cluster, work, b'"secret payload"'):
        row = await ended(cluster.stubs(), "work")
    page = await visit(row, width=width)
    await expect(page.locator(".cause")).to_contain_text(re.compile("Failed call.*convert.*ValueError: secret"))
    await expect(page.locator(".cause")).to_contain_text(f"{HOSTILE}\\u{{202e}}")
    await expect(page.locator(".verdict [data-key=Arguments]")).to_contain_text('"number": 3')
    await expect(page.locator(".verdict [data-key=Traceback]")).to_contain_text("in convert")
    await expect(page.get_by_role("button", name="Retry…")).to_be_in_viewport(ratio=1)
    await expect(page.locator(".attempt")).to_contain_text("Attempt 1 shop on worker-1")
    await expect(page.locator(".attempt summary .state")).to_have_text(["done", "done", "failed"])
    assert not await page.locator("main img").count()
    assert await page.evaluate("document.documentElement.scrollWidth") <= width

    page = await visit(row, token="" if width == 390 else VIEWER, width=width)
    for summary in await page.locator("summary").all():
        await summary.click()
    await expect(page.locator("details .evidence")).to_have_count(3)
    await expect(page.locator(".cause")).to_contain_text("convert")
    await expect(page.locator(".note")).to_contain_text("tenure dashboard --tenant default")
    assert not re.search(r"secret|\(a value\)|Payload|<button", await page.locator("main").inner_html())
    address = page.url
    await page.goto(f"http://127.0.0.1:{server.port}/#token={TOKEN}")
    await expect(page.get_by_role("button", name="Retry…")).to_be_visible()
    assert page.url == address


async def test_bad_answer_is_dropped_by_keyboard_alone(cluster, visit):
    made = Counter()

    @tenure.step
    async def ask(topic):
        made[topic] += 1
        return "not JSON" if topic == "reply" and made[topic] == 1 else "{}"

    @tenure.effect
    async def notify():
        made["notify"] += 1

    async def work(run):
        await ask("plan")
        answer = await ask("reply")
        await notify()
        return json.loads(answer)

    async with running(cluster, work):
        page = await visit(await ended(cluster.stubs(), "work"))
        await page.get_by_role("button", name="Retry from the last ask…").press("Enter")
        await expect(page.get_by_role("dialog").get_by_role("heading")).to_contain_text(re.compile("from ask.*reply"))
        await page.keyboard.press("Escape")
        await page.locator("summary", has_text="reply").press("Enter")
        await expect(page.locator("details pre")).to_have_text('"not JSON"')
        for key in ("Tab", "Tab", "Enter"):
            await page.keyboard.press(key)
        lines = page.get_by_role("dialog").get_by_role("listitem")
        await expect(lines.first).to_contain_text("1 effect followed this step: notify")
        await expect(lines.nth(1)).to_contain_text(re.compile("1 step will be dropped and run again: ask.*reply"))
        await page.keyboard.type("a bad answer\n")
        await succeeded(page)
    assert made == {"plan": 1, "reply": 2, "notify": 1}
    await expect(page.locator(".attempt").last.locator("summary .state")).to_have_text(["reused", "done", "reused"])
    await page.locator("summary", has_text="plan").last.click()
    await expect(page.locator(".attempt").last).to_contain_text("dropped once an occurrence has succeeded")


async def test_effect_is_settled_and_gets_its_result_later(cluster, visit):
    sent = []
    received = []

    @tenure.effect
    async def send(to):
        sent.append(to)
        raise TimeoutError("no answer")

    async def work(run):
        received.append((await send("ann"))["id"])

    async with running(cluster, work):
        page = await visit(await ended(cluster.stubs(), "work"))
        await expect(page.locator(".cause")).to_contain_text(re.compile("in doubt.*send.*no answer"))
        await page.get_by_role("button", name="It happened…").click()
        await expect(page.get_by_role("dialog")).to_contain_text("the handler receives None")
        await page.get_by_label("Reason").fill("it is in the mail log")
        await page.get_by_role("dialog").get_by_role("button", name="Settle").click()
        await expect(page.locator(".title .state")).to_have_text("Failed")
        await page.get_by_role("button", name="Add the result…").click()
        await page.get_by_label("Result that the handler receives").fill('{"id": 7}')
        await page.get_by_label("Reason").fill("from the mail log")
        await page.get_by_role("dialog").get_by_role("button", name="Settle").click()
        await expect(page.get_by_role("button", name="Add the result…")).to_have_count(0)
        await page.get_by_role("button", name="Retry…").click()
        await confirm(page, "Retry", "it has its result")
        await succeeded(page)
    assert (sent, received) == (["ann"], [7])


async def test_updates_keep_open_details_focus_selection_and_scroll(cluster, visit):
    more = asyncio.Event()
    runs = []

    @tenure.step
    async def fetch(number):
        if number == 0:
            runs[0].spend(tokens=700)
        if number >= 20:
            await (asyncio.Event() if number == 99 else more).wait()
        return list(range(200))

    async def work(run):
        runs.append(run)
        for number in range(100):
            await fetch(number)

    async with running(cluster, work) as row:
        page = await visit(row)
        await expect(page.locator(".running-call")).to_contain_text('fetch {"number": 20}')
        await page.locator("summary", has_text=": 18}").click()
        await page.locator("details pre").focus()
        await page.evaluate("""() => { document.activeElement.scrollTop = 90; scrollTo(0, 200)
            getSelection().selectAllChildren(document.activeElement) }""")
        state = "[document.activeElement.tagName, document.activeElement.scrollTop, `${getSelection()}`.length > 999]"
        more.set()
        await expect(page.locator(".running-call")).to_contain_text(": 99}")
        await expect(page.locator("summary", has_text="18 calls")).to_be_visible()
        await expect(page.locator(".top dd").last).to_have_text("700")
        assert await page.evaluate(state) == ["PRE", 90, True]
        await expect(page.locator("details pre")).to_be_in_viewport()
        await page.get_by_role("button", name="Interrupt…").click()
        await confirm(page, "Interrupt", "it hangs")
        await expect(page.locator(".cause")).to_contain_text(": 99}")


async def test_action_is_approved_beside_its_arguments(cluster, visit):
    @tenure.effect(approval=True)
    async def refund(order, usd):
        return usd

    async def work(run):
        return {"refunded": await refund("A-17", 240)}

    async with running(cluster, work) as row:
        page = await visit(row)
        await expect(page.locator(".cause")).to_contain_text(re.compile("refund.*A-17.*240", re.DOTALL))
        await page.get_by_role("button", name="Approve…").click()
        await confirm(page, "Approve", "checked")
        await succeeded(page)
    await page.get_by_text("Result", exact=True).click()
    await expect(page.locator("details pre")).to_have_text('{ "refunded": 240 }')


async def test_each_obstacle_offers_its_own_action(cluster, visit):
    stubs = cluster.stubs()
    await set_budget(stubs, amount=10_000_000, unit="USD_MICROS")
    await apply(
        stubs, definition("dear", delivery="DELIVERY_AT_MOST_ONCE", budget="lab", estimated_cost_micros=12_000_000)
    )
    page = await visit(await trigger(stubs, "dear"))
    await expect(page.locator(".advice")).to_contain_text("Start its agent")
    await expect(page.locator(".advice button")).to_have_count(0)
    await set_switch(stubs, switch_pb2.SWITCH_SCOPE_FLEET, switch_pb2.SWITCH_MODE_PAUSE)
    await page.get_by_role("button", name="Resume…").click()
    await confirm(page, "Resume", "it is over")
    agent = await polling_agent(cluster)
    claim = asyncio.create_task(agent.claim("dear"))
    await page.get_by_role("button", name="Raise the budget…").click()
    await confirm(page, "Raise", "a launch")
    await claim
    await stubs.session.CloseSession(
        session_pb2.CloseSessionRequest(tenant="default", session_id=agent.session), timeout=DEADLINE_S
    )
    await page.get_by_role("button", name="It finished…").click()
    await confirm(page, "Settle", "it had finished")
    await succeeded(page)


@dataclasses.dataclass
class Reply:
    parts: list


async def test_stored_values_are_formatted_without_loss(cluster, visit):
    values = {
        b'{"b":9007199254740993,"2":1.50,"1":["\\u00e9\\u202e",{}]}': (
            '{\n  "b": 9007199254740993,\n  "2": 1.50,\n  "1": [\n    "é\\u{202e}",\n    {}\n  ]\n}'
        ),
        codec.encode(Reply([(1, "a")])): 'Reply {\n  "parts": [\n    tuple(1, "a")\n  ]\n}',
        HOSTILE.encode(): HOSTILE,
        b"[" * 5_000 + b"]" * 5_000: "[" * 5_000 + "]" * 5_000,
        b"\xff\x00": "Binary data. Download all 2 bytes",
        json.dumps(["x"] * 180_000).encode(): "Only the start is shown. Download all 900,000 bytes",
    }
    await apply(cluster.stubs(), definition("work"))
    row = await trigger(cluster.stubs(), "work", payload=b'{"z":1}')
    agent = await polling_agent(cluster)
    run = await agent.claim("work")
    for at, value in enumerate(values):
        request = job_pb2.SaveStepRequest(
            **agent._named(run), key=f"{run.idempotency_key}/{at}", name=f"value{at}", result=value
        )
        await agent.stub.SaveStep(request, timeout=DEADLINE_S)
    page = await visit(row, width=390)
    for at, text in enumerate(values.values()):
        await page.locator("summary", has_text=f"value{at}").click()
        shown = page.locator("details", has_text=f"value{at}").locator("[data-key='Stored result'] > :last-child")
        await expect(shown).to_have_js_property("textContent", text)
    async with page.expect_download() as download:
        await page.get_by_role("link", name="Download all 900,000").click()
    assert (await (await download.value).path()).read_bytes() == [*values][-1]
    await page.get_by_text("Payload", exact=True).click()
    await expect(page.locator("[data-key=Payload] pre")).to_have_text('{ "z": 1 }')
    assert await page.evaluate("document.documentElement.scrollWidth") <= 390


async def test_thousands_of_calls_fold_around_the_failed_ones(cluster, visit):
    await apply(cluster.stubs(), definition("work", retry={"attempts_max": 5, "initial_ms": 1}))
    row = await trigger(cluster.stubs(), "work")
    agent = await polling_agent(cluster)
    for attempt in range(5):
        run = await agent.claim("work")
        state = "CALL_STATE_REUSED" if attempt else "CALL_STATE_DONE"
        calls = [
            job_pb2.Call(number=at, kind="CALL_KIND_STEP", name=f"step{at}", offset_ms=at, state=state)
            for at in range(1, 1_001)
        ]
        calls[449].state = job_pb2.CALL_STATE_FAILED
        calls[0].cost.tokens = 1_200
        calls[1].cost.usd_micros = 4_500
        await agent.stub.ReportCalls(job_pb2.ReportCallsRequest(**agent._named(run), calls=calls), timeout=DEADLINE_S)
        await agent.fail(run, "broken", retryable=True)
    page = await visit(row)
    await expect(page.locator(".failing-call", has_text="step450")).to_have_count(5)
    assert await page.locator("main *").count() < 1_000
    first = page.locator(".attempt").first.locator("summary")
    await expect(first).to_contain_text(["449 calls", "step450", "550 calls"])
    await expect(first.first).to_contain_text("1,200 tokens$0.0045")
    await first.last.press("Enter")
    await first.last.press("Enter")
    await expect(page.locator("summary:focus b")).to_have_text("step901")
    await expect(first.last).to_contain_text("step1000")


async def test_job_links_to_occurrence_and_back_once_it_is_forgotten(cluster, browser, server):
    stubs = cluster.stubs()
    await apply(stubs, definition("a%#b c", history_count=1))
    row = await trigger(stubs, "a%#b c")
    agent = await polling_agent(cluster)
    await agent.complete(await agent.claim("a%#b c"))
    page = await open_dashboard(browser, server)
    await page.get_by_role("link", name="a%#b c").first.click()
    await page.get_by_role("link", name="the occurrence due").click()
    await succeeded(page)
    assert page.url.endswith(f"#/occurrence/default/a%25%23b%20c/{row.due_wall_ms}/{row.sequence}")
    await trigger(stubs, "a%#b c")
    await agent.complete(await agent.claim("a%#b c"))
    await page.reload()
    await expect(page.get_by_role("heading", level=1)).to_have_text("This occurrence is not in the history")
    await page.locator(".say a").click()
    await expect(page.locator(".job-head h1")).to_have_text("a%#b c")


@pytest.mark.parametrize(("button", "status"), [("Accept the new path…", "Succeeded"), ("Give up…", "Failed")])
async def test_whole_path_hold_has_two_buttons(cluster, visit, button, status):
    lists = [["ann"], []]
    new_users = tenure.step(lambda: lists.pop(0), name="new_users")
    create = tenure.effect(lambda user: None, name="create", key="user")

    def work(run):
        for user in new_users():
            create(user)
        assert run.attempt > 1

    async with running(cluster, work):
        page = await visit(await ended(cluster.stubs(), "work"))
        await page.get_by_role("button", name="Retry from the last new_users…").click()
        await confirm(page, "Retry", "a bad list")
        await expect(page.locator(".cause")).to_contain_text(re.compile("recorded path.*without reaching.*create"))
        await expect(page.locator(".advice button")).to_have_text(["Accept the new path…", "Give up…"])
        await expect(page.locator(".periods")).not_to_contain_text("in doubt")
        await page.get_by_role("button", name=button).click()
        await confirm(page, "Settle", "checked")
        await expect(page.locator(".title .state")).to_have_text(status)


async def test_success_shows_notices_and_warns_before_retry(cluster, visit):
    paid = []
    rejections = [ConnectionRefusedError()]

    @tenure.effect(key="invoice", one_write=True)
    async def pay(invoice):
        if invoice == "secret-b" and rejections:
            raise rejections.pop()
        paid.append(invoice)

    async def work(run):
        for invoice in ("secret-a", "secret-a", "secret-b"):
            with contextlib.suppress(ConnectionRefusedError):
                await pay(invoice)

    async with running(cluster, work):
        first = await ended(cluster.stubs(), "work")
        await succeeded(await visit(await trigger(cluster.stubs(), "work")), " (identical effects merged)")
        page = await visit(first, token=VIEWER)
        await expect(page.locator(".effect-list")).to_have_count(2)
        assert not re.search(r"secret|\(a value\)", await page.locator("main").inner_html())
        await page.get_by_role("link", name="default/work").click()
        await expect(page.locator(".due .story .late").first).to_have_text("identical effects merged")
        await expect(page.locator(".title .state.fine, .due .state.fine")).to_have_count(0)
        page = await visit(first)
        await expect(page.locator(".effect-list").last).to_contain_text(re.compile("Notice.*merged.*secret-a"))
        await expect(page.locator(".attempt summary .state")).to_have_text(["done", "merged", "failed"])
        await page.get_by_role("button", name="Retry…").click()
        await expect(page.get_by_role("dialog")).to_contain_text(re.compile('Later.*secret-b.*scope="job".*fallback'))
        await confirm(page, "Retry", "fixed")
        await succeeded(page, " (identical effects merged)")
    assert Counter(paid) == {"secret-a": 2, "secret-b": 2}


async def test_restore_needs_one_answer_for_all_effects(cluster, browser, server):
    sent = []
    send = tenure.effect(lambda to, number: sent.append((to, number)), name="send")

    def work(run):
        assert run.attempt > 1
        for number in range(3):
            send(run.payload.decode(), number)

    async with running(cluster, work, b"ann"):
        await trigger(cluster.stubs(), "work", payload=b"bob")
        await ended(cluster.stubs(), "work")
        machine(cluster)._restoration.wall_ms = wall_ms() + 60_000
        page = await open_dashboard(browser, server, TOKEN)
        await page.get_by_role("button", name="Retry all…").click()
        await page.get_by_label("Include 2 occurrences that may have run").check()
        await confirm(page, "Retry all", "the restore is done")
        await page.get_by_role("button", name="Review and settle…").click()
        await page.get_by_label("Answer for the selected").select_option("stopped_before")
        assert not sent
        await page.get_by_label("Select all").check()
        await confirm(page, "Settle", "the mail log is empty")
        await eventually(lambda: len(sent) == 6, 60)
        await expect(page.locator("h1")).to_have_text("Nothing needs attention")
    assert sorted(sent) == [(to, number) for to in ("ann", "bob") for number in range(3)]
