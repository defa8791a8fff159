"""A replay that lacks a recorded change is held, once."""

import asyncio
import contextlib
import functools
import itertools
import sqlite3
from datetime import UTC, datetime

import pytest
import tenure.testing
from tenure._base.runtime.drivers import IN_LOOP
from tenure._durable.attachment import find_run
from tenure._inspection.changes.stored import detach
from tenure._models.loops.loop import Loop
from tenure._models.loops.tools import Kind

from tests.client.durable.support import Async, asked, fail_first, triggered
from tests.client.models.loops.framework import FRAMEWORK, TryAgain
from tests.client.models.loops.test_state import (
    CHANGES,
    KINDS,
    NOTICE,
    Cart,
    Line,
    adding,
    build_state,
    run_agent,
    saved,  # noqa: F401
    setting,
)
from tests.client.models.loops.test_unrestored import OMITTED, SCOPE, Basket, running

(book,) = running("s.booking_token = 'hunter2'")


def twice(work):
    async def handler(run):
        await work(run)
        fail_first(run)

    return handler


async def play(handler):
    """Return the explanation of a handler's hold, or "" if it succeeds."""
    run = functools.partial(tenure.testing.run, handler, attempts=2)
    ended = await (run() if asyncio.iscoroutinefunction(handler) else asyncio.to_thread(run))
    assert ended.state in ("held", "succeeded"), ended.error
    return ended.error if ended.state == "held" else ""


@pytest.mark.parametrize(("varies", "is_held"), [((), True), ("customer", False)])
async def test_told_error_answers_only_its_customer(varies, is_held):
    async def work(run):
        customer = f"customer {run.attempt}"

        @tenure.step(varies=varies)
        async def orders():
            raise LookupError(f"{customer} has no orders")

        loop = Loop.start(FRAMEWORK, "shop", ["hello"], None, None)
        await loop.turn(IN_LOOP, str)
        await loop.tool(IN_LOOP, 0, "orders", {}, Kind.DECORATED, orders, repr, function=orders)

    assert ('varies="customer"' in await play(twice(work))) is is_held


def field_of(code):
    return "".join(itertools.takewhile(lambda each: each.isalpha() or each == "_", code.partition("s.")[2]))


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize("code", OMITTED)
async def test_hidden_change_warns_and_then_holds(code, kind, caplog, saved):  # noqa: F811
    problem = f"has changed deps.{field_of(code)}, which"
    seen = []

    async def work(_):
        await run_agent(Basket(), *running(code), kind=kind)
        seen.append((problem in caplog.text, find_run().replay.has_omitted_change))

    why = await play(twice(work))
    assert problem in why
    assert "Accepting continues without that change" in why
    assert seen == [(True, True)]
    assert "hunter2" not in why + caplog.text + repr(list(map(detach, saved)))


@pytest.mark.gate
@pytest.mark.parametrize("code", OMITTED)
async def test_hidden_change_of_an_argument_warns_and_then_holds(code, caplog):
    problem = f"has changed basket.{field_of(code)}"
    seen = []

    @tenure.effect(key=lambda _: 1)
    async def change(basket):
        exec(code, SCOPE, {"s": basket})

    async def work(_):
        await change(Basket())
        seen.append((problem in caplog.text, find_run().replay.has_omitted_change))

    assert problem in await play(twice(work))
    assert seen == [(True, True)]


@pytest.mark.gate
@pytest.mark.parametrize("form", ["step", "effect"])
@pytest.mark.parametrize("code", ["s.total = 7", "s._lines.clear()", "s.booking_token = 'a'", "s._items.append(1)"])
@pytest.mark.parametrize("fails", [False, True], ids=["result", "error"])
async def test_changed_argument_holds(style, form, code, fails):
    @getattr(style, form)(key=lambda _: 1)
    def change(basket):
        exec(code, SCOPE, {"s": basket})
        if fails:
            raise tenure.NotDone("no")

    async def work(_):
        with contextlib.suppress(Exception):
            await change(Basket())
        await style.effect(lambda: None, name="mail")()

    assert f"change has changed basket.{field_of(code)}, which" in await play(style.handler(twice(work)))


@tenure.data
class Prices:
    def __init__(self):
        self.api_key = "a"
        self.cache = {}

    @tenure.step
    async def look(self, item):
        self.cache[item] = 1

    @tenure.effect
    async def send(self, item):
        self.cache[item] = 1


@tenure.data
class Order:
    def __init__(self):
        self.receipt = None

    @tenure.effect
    async def pay(self, **fields):
        vars(self).update(fields)


async def test_effect_that_fills_a_field_of_self_holds():
    assert "self.receipt, which" in await play(twice(lambda _: Order().pay(receipt=5)))
    assert "self.access_token, self._seen, which" in await play(twice(lambda _: Order().pay(access_token="a", _seen=1)))
    order = Order()

    async def pay_twice(_):
        await order.pay(receipt=5)
        await order.pay(receipt=6)

    assert "self.receipt, which" in await play(twice(pay_twice))  # The first call finds the second one's value.


async def test_function_named_like_a_method_has_no_self():
    @tenure.effect(key=lambda _: 1)
    async def send(prices):
        prices.cache["tea"] = 1

    def create():
        prices = Prices()
        del prices.api_key
        return prices

    assert "prices.cache, which" in await play(twice(lambda _: send(create())))


async def test_cursor_is_no_state():
    @tenure.effect(key=lambda _: 1)
    async def insert(cursor):
        cursor.execute("create table orders (id)").execute("insert into orders values (7)").connection.commit()

    async def work(_):
        with contextlib.closing(sqlite3.connect(":memory:")) as connection:
            await insert(connection.cursor())

    assert not await play(twice(work))


@pytest.mark.parametrize("method", ["look", "send"])
async def test_step_and_effect_are_held_for_other_changes_to_self(method):
    assert "self.cache, which" in await play(twice(lambda _: getattr(Prices(), method)("tea")))


async def test_objects_that_have_the_change_are_not_held(caplog):
    prices = Prices()
    cart = Cart()
    assert not await play(twice(lambda _: prices.look("tea")))
    items = []
    add = tenure.effect(lambda items: items.append(1), name="add", key=lambda _: 1)
    assert not await play(lambda run: add(items) or fail_first(run))
    assert not await play(twice(lambda _: run_agent(cart, adding("tea"), adding("jam"), key=1)))
    assert "Create that object inside the handler" in caplog.text


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize("item", ["tea", iter([])], ids=["stored", "lost"])
async def test_shared_object_without_the_change_holds(kind, item):
    lists = [[], []]
    why = await play(twice(lambda run: run_agent(Cart(lists[run.attempt - 1]), adding(item), key=1, kind=kind)))
    assert "deps.items, which" in why
    assert "inside the handler" in why


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize("later", [lambda: None, lambda: Line([])], ids=["gone", "misfit"])
async def test_other_state_holds(kind, later):
    def work(run):
        return run_agent(Cart() if run.attempt == 1 else later(), adding("tea"), key=1, kind=kind)

    assert "deps.items, which" in await play(twice(work))


@pytest.mark.gate
@pytest.mark.parametrize("build", [lambda: "x" * 900_001, lambda: iter([])], ids=["large", "iterator"])
async def test_lost_change_repeats_a_step_and_holds_an_effect(build):
    assert "other" in await play(twice(lambda _: run_agent(Cart(), setting(build))))
    assert not await play(twice(lambda _: run_agent(Cart(), setting(build), kind=Kind.STEP)))


async def test_secret_in_new_data_is_named():
    tool = setting(lambda: {"user": "ann", "password": "a"})
    assert "deps.other.password, which" in await play(twice(lambda _: run_agent(Cart(), tool)))


@pytest.mark.parametrize("decorate", [lambda tool: tool, tenure.step, tenure.effect], ids=["plain", "step", "effect"])
async def test_told_error_holds(decorate):
    @decorate
    async def refuse(context):
        book(context)
        raise TryAgain("no")

    assert "deps.booking_token" in await play(twice(lambda _: run_agent(Cart(), refuse)))


async def test_told_error_holds_for_the_self_of_a_step():
    @tenure.data
    class Desk:
        @tenure.step
        async def refuse(self):
            self._tries = 1
            raise TryAgain("no")

    async def work(_):
        refuse = Desk().refuse
        await Loop.start(FRAMEWORK, "shop", []).tool(
            IN_LOOP, 0, "refuse", {}, Kind.DECORATED, refuse, repr, function=refuse
        )

    assert "self._tries, which" in await play(twice(work))


async def test_replayed_cancellation_holds():
    async def work(run):
        @tenure.step
        async def fill(items):
            items.append(1)
            timeout.reschedule(0)
            await asyncio.Future()

        await find_run().replay.load(IN_LOOP)
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(None if run.attempt == 1 else 0) as timeout:
                await fill([])
        await Async().effect(lambda: None, name="send")()

    assert "fill has changed items" in await play(twice(work))


@pytest.mark.gate
@pytest.mark.parametrize("name", sorted(CHANGES.keys() - {"dict", "model", "attributes", "new alias", "cycle"}))
async def test_restored_state_and_usage_are_silent(name, caplog):
    assert not await play(twice(lambda _: run_agent(build_state(), *running(*CHANGES[name]), usage=Cart())))
    assert NOTICE not in caplog.text


@pytest.mark.parametrize("is_same", [True, False])
async def test_loop_tried_again_holds_only_on_new_state(is_same):
    async def handler(_):
        cart = Cart()
        with contextlib.suppress(IndexError):
            await run_agent(cart, book, adding("tea"), key=1, ask=["one answer"].pop)
        await run_agent(cart if is_same else Cart(), book, adding("tea"), key=1)

    assert bool(await play(handler)) is not is_same


@pytest.mark.parametrize(("varies", "later"), [((), "held"), ("items", "succeeded")])
async def test_job_scope_is_held_only_for_a_changed_input(varies, later):
    @tenure.effect(key=lambda _: 1, scope="job")
    async def reserve(context):
        book(context)

    @tenure.effect(key=lambda _: 1, scope="job", varies=varies)
    async def add(items):
        items.append(1)

    async def handler(_):
        await run_agent(Cart(), reserve, reserve)
        for _ in range(2):
            await add([])

    with tenure.testing.cluster():
        for day, state in [(1, "succeeded"), (2, later)]:
            assert (await tenure.testing.run(handler, due=datetime(2026, 1, day, tzinfo=UTC))).state == state


async def test_looked_up_tool_is_held_unless_a_step_makes_its_changes():
    @tenure.effect(in_doubt=lambda _: "found")
    async def order(_):
        raise TimeoutError

    @tenure.step
    async def add(cart):
        await order(None)

    assert "from elsewhere" in await play(twice(lambda _: run_agent(Cart(), order)))
    assert not await play(twice(lambda _: run_agent(Cart(), add)))


async def test_large_state_keeps_its_notice(caplog, monkeypatch):
    monkeypatch.setattr("tenure._inspection.changes.tracker.OBJECTS_MAX", 5)
    assert not await play(twice(lambda _: run_agent(Cart([{} for _ in range(9)]), setting(int))))
    assert "too large" in caplog.text


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize("has_changed", [True, False])
async def test_checkpoint_that_skips_a_change_holds(kind, has_changed):
    async def handler(run):
        if run.attempt == 1:
            await run_agent(Cart(), setting(lambda: has_changed or None), key=1, kind=kind)
        fail_first(run)
        loop = Loop.start(FRAMEWORK, "shop", [], key=1, state={"deps": Cart()})
        loop.restored = lambda _: [(0, "keep", {})]
        await loop.turn(IN_LOOP, str)

    assert ("deps.other, which" in await play(handler)) is has_changed


def prompting(*prompts, ask=str):
    async def work(run):
        prompt = prompts[min(run.attempt, len(prompts)) - 1]
        await Loop.start(FRAMEWORK, "shop", []).turn(IN_LOOP, ask, prompt, built=prompt)

    return twice(work)


async def test_other_prompt_holds_but_another_date_does_not():
    assert "key=" in await play(prompting("Help Ann.", "Help Bob."))
    assert not await play(prompting("It is 2026-01-01.", "It is 2026-01-02."))


SHARED = Cart()


@pytest.mark.gate
@pytest.mark.parametrize(
    ("build", "tool", "field"), [(Cart, book, "booking_token"), (lambda: SHARED, adding(1), "items")]
)
def test_explore_names_the_field(build, tool, field):
    mails = []

    async def handler(_):
        await run_agent(build(), tool, lambda _: mails.append("sent"), key=1, kind=Kind.EFFECT)

    result = tenure.testing.explore(handler, effects={"mail": mails}, faults=["crash"])
    with pytest.raises(AssertionError, match=f"is held: .* has changed deps.{field}"):
        result.assert_ok()


# ---- answers ---------------------------------------------------------------------------------------------------------


async def accept(job, *texts):
    for text in texts:
        assert text in (await job.doubt()).error
        await job.accept_new_path()


def fill(context):
    context.data._lines.append(1)


@pytest.mark.process
async def test_cache_asks_once_and_repeats_nothing(address):
    turns = []
    pay = tenure.effect(adding("tea"), approval=True)

    async def handler(_):
        await run_agent(Basket(), *[fill] * 50, pay, kind=Kind.STEP, ask=lambda: turns.append(1))

    async with triggered(address, handler) as job:
        await accept(job, "deps._lines")
        (request,) = await asked(job)
        await job.client.decide_approval(request, approve=True)
        await job.reaches("SUCCEEDED")
    assert len(turns) == 51


@pytest.mark.process
async def test_each_approval_gets_its_own_trial_replay(address):
    payments = [tenure.effect(adding("tea"), name=name, approval=True) for name in "abc"]

    async def handler(_):
        await run_agent(Basket(), *(tool for pay in payments for tool in (fill, pay)), kind=Kind.STEP)

    async with triggered(address, handler, attempts_max=1) as job:
        await accept(job, "deps._lines")
        for _ in payments:
            (request,) = await asked(job)
            await job.client.decide_approval(request, approve=True)
        await job.reaches("SUCCEEDED")


@pytest.mark.process
async def test_answer_excuses_no_other_field_object_or_effect(address):
    @tenure.effect
    async def pay(context):
        fill(context)

    async def work(_):
        await run_agent(Basket(), fill, fill, book, pay, kind=Kind.STEP)
        await run_agent(Basket(), fill, kind=Kind.STEP, message="another")

    async with triggered(address, twice(work)) as job:
        await accept(job, "fill has changed", "booking_token", "pay has changed", "fill has changed")
        await job.reaches("SUCCEEDED")


@pytest.mark.process
@pytest.mark.parametrize("is_state_first", [True, False])
async def test_state_and_path_need_an_answer_each(start, style, is_state_first):
    change = style.step(lambda items: items.append(1), name="change")
    send = style.effect(lambda to: None, name="send")

    async def work(run):
        calls = [lambda: send(run.attempt > 1), lambda: change([])]
        for call in reversed(calls) if is_state_first else calls:
            await call()

    async with start(twice(work)) as job:
        await accept(job, *(["items", "send"] if is_state_first else ["send", "items"]))
        await job.reaches("SUCCEEDED")


@pytest.mark.process
async def test_accepted_error_keeps_its_fallback(start, style):
    calls = []

    @style.step
    def change(items):
        calls.append("change")
        items.append(1)
        raise KeyError

    async def work(_):
        try:
            await change([])
        except KeyError:
            await style.effect(lambda: calls.append("fallback"), name="fallback")()

    async with start(twice(work)) as job:
        await accept(job, "items")
        await job.reaches("SUCCEEDED")
    assert calls == ["change", "fallback"]


@pytest.mark.process
async def test_other_prompt_needs_one_answer(address):
    turns = []
    async with triggered(address, prompting("Help Ann.", "Help Bob.", ask=lambda: turns.append(1))) as job:
        await accept(job, "prompt")
        await job.reaches("SUCCEEDED")
    assert turns == [1]
