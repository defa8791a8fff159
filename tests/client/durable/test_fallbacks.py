"""A call never follows its fallback, and batches still recover."""

import asyncio
import contextlib
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from tenure.v1 import overview_pb2, overview_pb2_grpc

from tests.client.durable.support import retry, triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture
def send(style, mail):
    return style.effect(lambda to: mail.send(to) and None, name="send", one_write=True)


def disturb(run, error=ValueError):
    if run.attempt < 3:
        raise error


@pytest.mark.parametrize("error", [ValueError, tenure.NotNow])
@pytest.mark.parametrize("shape", ["plain", "retries", "in a step", "own error", "third choice"])
async def test_fallback_is_the_only_payment(start, style, send, mail, shape, error):
    async def pay_by_card():
        if shape == "retries":
            with contextlib.suppress(OSError):
                return await send("card")
        try:
            await send("card")
        except OSError:
            if shape == "third choice":
                await send("cheque")
            if shape == "own error":
                raise LookupError from None
            raise

    async def pay_by_bank():
        await send("bank")

    async def handler(run):
        try:
            await pay_by_card()
        except (OSError, LookupError):
            await (style.step(pay_by_bank) if shape == "in a step" else pay_by_bank)()
        disturb(run, error)

    mail.faults = {"card": [404] * (2 if shape == "retries" else 1), "cheque": [404]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["bank"]


@pytest.mark.parametrize("how", ["task", "wait_for", "to_thread", "pool"])
async def test_fallback_may_run_in_another_task(address, mail, how):
    blocking = tenure.effect(lambda to: mail.send(to) and None, name="blocking", one_write=True)

    @tenure.effect(one_write=True)
    async def send(to):
        mail.send(to)

    async def pay(to):
        if how == "to_thread":
            await asyncio.to_thread(blocking, to)
        else:
            await (asyncio.create_task(send(to)) if how == "task" else asyncio.wait_for(send(to), 60))

    async def handler(run):
        try:
            await pay("card")
        except OSError:
            await pay("bank")
        disturb(run)

    def pooled(run):
        with ThreadPoolExecutor() as pool:
            try:
                pool.submit(blocking, "card").result()
            except OSError:
                pool.submit(blocking, "bank").result()
        disturb(run)

    mail.faults = {"card": [404]}
    async with triggered(address, pooled if how == "pool" else handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["bank"]


@pytest.mark.parametrize(("is_enclosed", "paid"), [(False, ["second", "first"]), (True, ["second"])])
async def test_fallback_without_effects_needs_a_step(start, style, mail, is_enclosed, paid):
    ask = style.step(lambda model: mail.send(model) and model, name="ask")

    async def choose():
        try:
            return await ask("first")
        except OSError:
            return await ask("second")

    async def handler(run):
        await (style.step(choose) if is_enclosed else choose)()
        disturb(run, tenure.NotNow)

    mail.faults = {"first": [404]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == paid


@pytest.mark.parametrize("items", ["a", "ab", "ba"])
async def test_second_model_keeps_its_answer(start, style, send, mail, items):
    first = style.step(lambda item: mail.send(f"ask-{item}") and "first", name="first")
    second = style.step(lambda item: "second", name="second")

    async def handler(run):
        for item in items:
            try:
                text = await first(item)
            except OSError:
                text = await second(item)
            await send(f"{item}-{text}")
        disturb(run)

    mail.faults = {"ask-a": [404]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert [each for each in mail.received if "a" in each.split("-")] == ["a-second"]


@pytest.mark.parametrize("failing", ["fetch-a", "a", "fetch-c"])
@pytest.mark.parametrize("shape", ["plain", "describes", "logs", "finally", "with", "inside except"])
async def test_batch_still_recovers(start, style, send, mail, shape, failing):
    fetch = style.step(lambda item: mail.send(f"fetch-{item}"), name="fetch")
    note = style.step(lambda item: "it is down" if shape == "describes" else None, name="note")

    async def process(item):
        async with contextlib.AsyncExitStack() as stack:
            if shape == "with":
                stack.push_async_callback(send, f"unlock-{item}")
            try:
                await fetch(item)
                await send(item)
            finally:
                if shape == "finally":
                    await send(f"unlock-{item}")

    async def batch(run):
        failed = 0
        for item in "abc":
            try:
                await process(item)
            except OSError:
                failed += 1
                if shape in ("describes", "logs"):
                    await note(item)
        await style.effect(lambda: mail.send("summary"), name="sum_up")()
        if failed:
            raise ValueError("some items have failed")

    async def inside_except(run):
        try:
            raise KeyError
        except KeyError:
            await batch(run)

    mail.faults = {failing: [404]}
    async with start(inside_except if shape == "inside except" else batch, attempts_max=5) as job:
        await job.reaches("SUCCEEDED")
    assert len(set(mail.received)) == len(mail.received) and {"a", "b", "c"} <= set(mail.received)


async def test_collecting_batch_recovers_before_keyed_effects(start, style, mail):
    ask = style.step(lambda item: mail.send(item) and 1, name="ask")
    describe = style.step(lambda item: "it is down", name="describe")
    report = style.effect(lambda to: mail.send(to) and None, name="report", key="to")

    async def handler(run):
        problems = []
        for item in "abc":
            try:
                await ask(item)
            except OSError:
                problems.append(await describe(item))
        await report("progress")
        assert not problems

    mail.faults = {"a": [404]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["b", "c", "progress", "a"]


def alerting_batch(send, error):
    async def handler(run):
        failed = False
        for item in "ab":
            try:
                await send(item)
            except OSError:
                failed = True
                await send("alert")
        if failed:
            raise error

    return handler


async def test_deferred_batch_with_alert_is_reported(start, send, mail, caplog):
    mail.faults = {"a": [404]}
    async with start(alerting_batch(send, tenure.NotNow), starting_deadline=5) as job:

        async def is_explained():
            stub = overview_pb2_grpc.OverviewServiceStub(job.channel)
            overview = str(await stub.GetOverview(overview_pb2.GetOverviewRequest(), timeout=10))
            is_problem = job.name in overview and "it keeps deferring" in overview
            return is_problem and "is not tried again, because a fallback" in (await job.occurrence()).error

        await eventually(is_explained, 60, "the deferral names the call")
    assert "raise its error" in caplog.text and mail.received == ["alert", "b"]


async def test_failed_retry_asks_before_any_repeat(start, send, mail):
    mail.faults = {"a": [404]}
    async with start(alerting_batch(send, ValueError)) as job:
        assert "is not tried again" in (await job.reaches("FAILED")).error
        await retry(job)
        assert "in addition to their fallbacks" in (await job.doubt()).error
        assert mail.received == ["alert", "b"]
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["alert", "b", "a"]


@pytest.mark.parametrize("happened", [True, False])
@pytest.mark.parametrize("is_nested", [False, True])
async def test_step_cannot_hide_the_answer(start, style, mail, happened, is_nested):
    write = style.effect(lambda call_id: mail.send("write"), name="write", key="call_id")

    @style.step
    async def tool(call_id):
        try:
            await write(call_id)
        except Exception:  # noqa: BLE001  as in a loop that tells its model of every error
            return "error"
        return "done"

    @style.step
    async def outer(call_id):
        with contextlib.suppress(Exception):
            return await tool(call_id)

    async def handler(run):
        for call_id in range(3):
            if await (outer if is_nested else tool)(call_id) == "done":
                return

    mail.faults = {"write": ["reset" if happened else 404]}
    async with start(handler) as job:
        await job.settle(happened=happened)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["write"]


async def test_deferral_cannot_hide_a_doubt(start, send, mail):
    async def handler(run):
        try:
            await send("a")
        except (OSError, tenure.RecordUnknown):
            raise tenure.NotNow from None

    mail.faults = {"a": ["reset"]}
    async with start(handler) as job:
        await job.settle(happened=True)
        await job.reaches("SUCCEEDED")
    assert mail.received == ["a"]


@pytest.mark.parametrize(("kind", "tries"), [("step", 1), ("effect", 2)])
async def test_only_a_step_is_best_effort(start, style, mail, kind, tries):
    decorate = style.step if kind == "step" else style.effect(in_doubt="repeat")

    @decorate
    def notify():
        mail.send("note")

    @style.step
    async def tool():
        with contextlib.suppress(OSError):
            await notify()

    async def handler(run):
        await tool()
        disturb(run)

    mail.faults = {"note": ["reset"]}
    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["note"] * tries


@pytest.mark.parametrize("second", [10, 25])
async def test_key_in_two_steps_needs_equal_arguments(start, style, mail, second):
    refund = style.effect(lambda order, amount: mail.send(amount), name="refund", key="order")

    @style.step
    async def handle(ticket, amount):
        await refund(7, amount)

    async def handler(run):
        await handle(1, 10)
        disturb(run)
        await handle(2, second)

    async with start(handler) as job:
        if second == 10:
            await job.reaches("SUCCEEDED")
        else:
            assert "another value of amount" in (await job.doubt()).error
    assert mail.received == ["10"]


async def test_identical_step_may_reword_its_effect(start, style, mail):
    remind = style.effect(lambda to, text: mail.send(to), name="remind", key="to", varies="text")

    attempts = []

    @style.step
    async def handle():
        await remind("ann", len(attempts))

    async def handler(run):
        attempts.append(run.attempt)
        await handle()
        disturb(run)
        await handle()

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann"]
