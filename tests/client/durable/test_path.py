"""A later attempt follows the recorded path, or is held. ``run.attempt`` stands for the release of the code."""

import asyncio
import contextlib
import dataclasses
import itertools
import json
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import pytest
import tenure
from tenure._base.runtime.drivers import IN_LOOP
from tenure._durable import definitions
from tenure._session.records import records

from tests.client.durable.support import fail_first, triggered
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

CUSTOMERS = ("ann", "bob", "eve")


@pytest.fixture(autouse=True)
def no_other_effects(monkeypatch):
    monkeypatch.setattr(definitions, "_keyed", {})


@dataclasses.dataclass
class Order:
    to: str


@dataclasses.dataclass
class LargerOrder:
    to: str
    currency: str = "eur"


def deploys(style, mail):
    """Return pairs of functions that make the code before and after a change. The code sends one email."""

    def send(to, text="Hello"):
        return mail.send(getattr(to, "to", to))

    def effect(*arguments, name="send", form=str, **options):
        def define():
            decorated = style.effect(send, name=name, **options)
            return lambda to: decorated(form(to), *arguments)

        return define

    return {
        "reworded": (effect("Hello"), effect("Hi")),
        "reworded with a lookup": (effect("a", in_doubt=lambda *_: None), effect("b", in_doubt=lambda *_: None)),
        "renamed": (effect(), effect(name="mail")),
        "renamed with a key": (effect(key="to"), effect(name="mail", key="to")),
        "key added": (effect(), effect(key="to")),
        "key removed": (effect(key="to"), effect()),
        "key changed": (effect(key="to"), effect(key=("to", "text"))),
        "key function changed": (effect(key=lambda to: to), effect(key=lambda to: to.upper())),
        "field added to the key": (effect(key="to", form=Order), effect(key="to", form=LargerOrder)),
    }


@pytest.mark.parametrize("same", [True, False])
@pytest.mark.parametrize("change", deploys(None, None))
async def test_code_change_between_attempts_holds_occurrence_until_resolved(start, style, mail, change, same):
    results = []

    async def handler(run):
        definitions._keyed.clear()
        send = deploys(style, mail)[change][run.attempt > 1]()
        for to in CUSTOMERS:
            results.append(await send(to))
            fail_first(run)

    async with start(handler) as job:
        doubt = await job.doubt()
        assert mail.received == ["ann"] and doubt.stands_for
        assert doubt.error.lower().count("ann") == 2
        await (job.settle(happened=True) if same else job.accept_new_path())
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["ann"] * (not same) + list(CUSTOMERS)
    assert results == ["to ann", "to ann", "to bob", "to eve"]


async def test_new_path_suffices_when_arguments_change_every_attempt(start, style, mail):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        for to in CUSTOMERS:
            await send(to, uuid.uuid4().hex)
            fail_first(run)

    async with start(handler) as job:
        await job.accept_new_path()
        assert (await job.reaches("SUCCEEDED")).reason == ""
    assert mail.received == ["ann", *CUSTOMERS]


async def test_settled_hold_covers_no_call_that_only_looks_alike(start, style, mail):
    thank = style.effect(lambda token, text: mail.send(token))  # The summary masks this name.

    async def handler(run):
        for to in ("ann", "bob") if run.attempt < 3 else ("bob", "ann"):
            await thank(to, uuid.uuid4().hex)
            fail_first(run)

    async with start(handler) as job:
        await job.settle(happened=True)
        await job.doubt()
    assert mail.received == ["ann"]


async def test_resolving_effect_for_one_recipient_does_not_apply_to_another(start, style, mail):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        await send("ann" if run.attempt < 3 else "bob", uuid.uuid4().hex)
        fail_first(run)

    async with start(handler) as job:
        await job.settle(happened=True)
        assert "bob" in (await job.doubt()).detail


async def test_resolving_effect_as_not_done_does_not_unblock_other_effects(start, style, mail):
    audit = style.effect(lambda to: None, name="audit")
    send = style.effect(lambda to, text: mail.send(to), name="send")

    async def handler(run):
        if run.attempt > 1:
            await audit("ann")
        await send("ann", "Hello" if run.attempt == 1 else "Hi")
        fail_first(run)

    async with start(handler) as job:
        assert (await job.settle(happened=False)).name == "audit"
        assert (await job.doubt()).name == "send"
    assert mail.received == ["ann"]


@pytest.mark.parametrize("rejected", CUSTOMERS)
async def test_correct_resolutions_repeat_no_effect(start, style, mail, rejected):
    mail.faults = {rejected: [429]}
    send = style.effect(lambda to, cents, at: mail.send(to), one_write=True)

    async def handler(run):
        for to in CUSTOMERS:
            with contextlib.suppress(OSError):
                await send(to, 900, min(run.attempt, 2))
        fail_first(run)

    async with start(handler) as job:
        while (await job.ended()).held:
            to = json.loads((await job.doubt()).detail)["to"]
            await job.settle(happened=to in mail.received)
            assert (await job.occurrence()).attempt < 10
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == list(CUSTOMERS)


async def test_changed_effect_is_in_doubt_once_even_if_error_is_caught(start, style, mail):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        for to in CUSTOMERS:
            with contextlib.suppress(Exception):
                await send(to, run.attempt)
            fail_first(run)

    async with start(handler) as job:
        await job.doubt()
    assert mail.received == ["ann"]


async def test_new_effect_after_an_unstored_step_is_held(start, style, mail):
    draft = style.step(lambda: uuid.uuid4().hex * 30_000, name="draft")  # too large to store

    async def handler(run):
        await style.effect(mail.send)((await draft())[:32])
        fail_first(run)

    async with start(handler) as job:
        assert "has not reached" in (await job.doubt()).error
    assert len(mail.received) == 1


async def test_hold_survives_cancellation_while_it_begins(start, style, mail, monkeypatch):
    send = style.effect(lambda to, text: mail.send(to))
    begin_result = records.begin_result

    def cancel_hold(connection, session, key, owner, response):
        if response.record.placement.stands_for:
            owner.cancel()
        return begin_result(connection, session, key, owner, response)

    monkeypatch.setattr(records, "begin_result", cancel_hold)

    async def handler(run):
        await send("ann", "Hi" if run.attempt > 1 else "Hello")
        fail_first(run)

    async with start(handler) as job:
        doubt = await job.doubt()
        assert doubt.stands_for and "has not reached the earlier effect" in doubt.error
    assert mail.received == ["ann"]


async def test_timed_out_effect_with_changed_arguments_is_held(start, style, mail):
    mail.faults = {"ann": ["reset"]}
    send = style.effect(lambda to, text: mail.send(to), in_doubt=lambda to, text: None)

    async def handler(run):
        await send("ann", run.attempt)

    async with start(handler) as job:
        await job.doubt()
    assert mail.received == ["ann"]


@pytest.mark.parametrize("in_doubt", ["raise", "repeat", lambda to: None])
async def test_rejected_effect_stays_rejected_after_its_fallback(start, style, mail, in_doubt):
    mail.faults = {"email": [429]}
    send = style.effect(mail.send, in_doubt=in_doubt, one_write=True)

    async def handler(run):
        try:
            await send("email")
        except OSError:
            await send("sms")
        fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["sms"]


@pytest.mark.parametrize("key", [None, "to"])
async def test_rejected_effect_needs_a_key_to_change_its_arguments(start, style, mail, key):
    mail.faults = {"bob": [429]}
    send = style.effect(lambda to, text: mail.send(to), key=key, one_write=True)

    async def handler(run):
        await send("ann", "Hello")
        await send("bob", min(run.attempt, 2))

    async with start(handler) as job:
        if key is None:
            assert "use key= and varies=" in (await job.doubt()).error
            await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


@pytest.mark.parametrize("key", ["to", lambda to, text: {"to": to}])
@pytest.mark.parametrize("is_step", [False, True])
async def test_shrinking_list_needs_a_step_despite_keys(start, style, mail, key, is_step):
    draft = style.step(lambda to: uuid.uuid4().hex)
    send = style.effect(lambda to, text: mail.send(to), key=key)
    report = style.effect(lambda: mail.send("boss"), name="report")

    async def list_unsent():
        return [each for each in CUSTOMERS if each not in mail.received]

    async def handler(run):
        for to in await (style.step(list_unsent) if is_step else list_unsent)():
            is_new = to not in mail.received
            await send(to, await draft(to))
            if is_new:
                raise tenure.NotNow(after=0.01)
        await report()

    async with start(handler) as job:
        await (job.reaches("SUCCEEDED") if is_step else job.doubt())
    assert mail.received == ([*CUSTOMERS, "boss"] if is_step else ["ann"])


@pytest.mark.parametrize("loss", ["too large", "unreadable"])
async def test_lost_step_result_holds_occurrence_instead_of_repeating_effect(start, style, mail, monkeypatch, loss):
    plan = style.step(lambda: [uuid.uuid4().hex, "x" * 1_000_000 * (loss == "too large")])
    pay = style.effect(lambda order: mail.send("bank"), key="order")

    async def handler(run):
        await pay((await plan())[0])
        if loss == "unreadable":
            monkeypatch.setattr("tenure._inspection.codec.codec.decode", lambda *_: 1 / 0)
        fail_first(run)

    async with start(handler) as job:
        await job.doubt()
    assert mail.received == ["bank"]


@pytest.mark.parametrize("kind", ["step", "effect"])
async def test_effects_inside_replayed_step_do_not_count_as_skipped(start, style, mail, kind):
    send = style.effect(mail.send)

    @style.step
    async def inner(to):
        await send(to)

    async def serve(to):
        await inner(to)

    outer = (style.effect if kind == "effect" else style.step)(serve)

    async def handler(run):
        for to in CUSTOMERS:
            await outer(to)
            fail_first(run)

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == list(CUSTOMERS)


async def test_retried_effect_skips_completed_nested_effects(start, style, mail):
    mail.faults = {"bob": [429]}
    send = style.effect(mail.send, one_write=True)

    @style.effect(one_write=True)
    async def send_all():
        for to in CUSTOMERS:
            await send(to)

    async def handler(run):
        await send_all()

    async with start(handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == list(CUSTOMERS)


@pytest.mark.parametrize(("loads", "reworded"), [(True, False), (True, True), (False, False)])
async def test_effects_before_loaded_checkpoint_do_not_count_as_skipped(start, style, mail, loads, reworded):
    send = style.effect(lambda to, text: mail.send(to))

    async def handler(run):
        first = int(run.last_checkpoint or 0) if loads else min(run.attempt - 1, 1)
        for number, to in list(enumerate(CUSTOMERS))[first:]:
            await style.done(run.checkpoint(str(number)))
            await send(to, reworded and run.attempt)
            if to == "bob":
                fail_first(run)

    async with start(handler) as job:
        if loads and not reworded:
            await job.reaches("SUCCEEDED")
            assert mail.received == list(CUSTOMERS)
        else:
            assert ("bob" if reworded else "ann") in (await job.doubt()).error
            assert mail.received == ["ann", "bob"]


@pytest.mark.parametrize("changes", [False, True])
async def test_changed_explicit_run_key_holds_occurrence(address, mail, changes):
    send = tenure.effect(mail.send)

    async def handler(run):
        await asyncio.to_thread(send, "ann")
        own = job.client.idempotent(key=lambda to: run.key(f"{to}-{changes and run.attempt}"))
        await own(mail.send)("bob")
        fail_first(run)
        await asyncio.to_thread(send, "eve")

    async with triggered(address, handler, quiet_s=(0.05, 0.05)) as job:
        await (job.doubt() if changes else job.reaches("SUCCEEDED"))
    assert mail.received == list(CUSTOMERS[: 2 if changes else 3])


# ---- concurrency -------------------------------------------------------------------------------------------------


async def test_new_effect_waits_for_slow_task_to_replay_earlier_effect(address, mail, monkeypatch):
    polls = []
    wait = IN_LOOP.wait
    monkeypatch.setattr(IN_LOOP, "wait", lambda *arguments: polls.append(1) or wait(*arguments))

    @tenure.effect
    async def send(to):
        mail.send(to)

    async def handler(run):
        async def slow():
            if run.attempt > 1:
                await eventually(lambda: len(polls) > 10)  # plain work that outlasts the short quiet period
            await send("ann")

        await asyncio.gather(slow(), *([send("bob")] if run.attempt > 1 else []))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert mail.received == ["ann", "bob"]


@pytest.mark.parametrize("shape", ["semaphore", "as_completed", "around"])
async def test_concurrent_tasks_replay_in_their_order(address, mail, shape):
    names = [f"c{number}" for number in range(12)]
    drafted = {name: asyncio.Event() for name in names}
    later = dict(itertools.pairwise(names))

    @tenure.step
    async def draft(to):
        if to in later and shape != "around":
            await drafted[later[to]].wait()  # The last customer's draft is ready first.
        return to

    @tenure.effect
    async def send(to):
        mail.send(to)

    async def handler(run):
        semaphore = asyncio.Semaphore(2)

        async def prepare(to):
            text = await draft(to)
            drafted[to].set()
            return text

        async def send_some(to):
            if run.attempt == 1 and len(mail.received) >= 4:
                return
            await send(to)

        async def serve(to):
            text = None if shape == "around" else await prepare(to)
            async with semaphore:
                await send_some(text or await prepare(to))

        if shape == "as_completed":
            for ready in asyncio.as_completed([prepare(to) for to in names]):
                await send_some(await ready)
        else:
            await asyncio.gather(*map(serve, names))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == sorted(names)


async def test_thread_pool_inherits_the_run_context(address, mail):
    names = [f"c{number}" for number in range(40)]
    mail.faults = {"c39": [429]}
    draft = tenure.step(lambda to: uuid.uuid4().hex)
    send = tenure.effect(lambda to, text: mail.send(to), one_write=True)

    def handler(run):
        with ThreadPoolExecutor(8) as pool:
            list(pool.map(lambda to: send(to, draft(to)), names))

    async with triggered(address, handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert sorted(mail.received) == sorted(names)


async def test_changed_effect_is_held_before_busy_run_times_out(address, mail):
    @tenure.effect
    async def send(to, text):
        mail.send(to)

    async def handler(run):
        sending = asyncio.create_task(send("ann", run.attempt))
        while not sending.done():
            threading.Event().wait(0.1)  # Synchronous work makes each poll take several times as long.
            await asyncio.wait([sending], timeout=0)
        await sending
        fail_first(run)

    async with triggered(address, handler, quiet_s=(600.0, 600.0), run_timeout=12, attempts_max=2) as job:
        assert "has not reached" in (await job.doubt()).error
    assert mail.received == ["ann"]


async def test_changed_concurrent_calls_cause_one_hold(address, mail):
    @tenure.effect
    async def send(to, text):
        mail.send(to)

    async def handler(run):
        order = CUSTOMERS if run.attempt == 1 else CUSTOMERS[::-1]
        await asyncio.gather(*(send(to, min(run.attempt, 2)) for to in order), return_exceptions=True)
        fail_first(run)

    async with triggered(address, handler, quiet_s=(0.05, 0.2)) as job:
        for _ in CUSTOMERS:
            doubt = await job.settle(happened=True)
            assert 2 in [doubt.error.count(to) for to in CUSTOMERS]
        await job.reaches("SUCCEEDED")
    assert sorted(mail.received) == list(CUSTOMERS)
