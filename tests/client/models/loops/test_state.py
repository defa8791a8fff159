"""A tool's changes to its loop's state are part of its result."""

import asyncio
import collections
import contextlib
import dataclasses
import functools
import threading
import types
from datetime import UTC, datetime
from decimal import Decimal  # noqa: F401  used in CHANGES

import pydantic
import pytest
import tenure
import tenure.testing
from tenure._base.runtime.drivers import IN_LOOP, IN_THREAD, run_blocking
from tenure._base.runtime.host_process.waits import waits_for_tasks
from tenure._durable.steps import Step
from tenure._inspection.changes.stored import Stored, attach, detach
from tenure._inspection.codec import codec
from tenure._models.loops.loop import Loop
from tenure._models.loops.tools import Kind, Told, kind_of

from tests.client.durable.support import fail_first, triggered
from tests.client.models.loops.framework import FRAMEWORK, Context, TryAgain
from tests.client.models.loops.test_errors import reraise

NOTICE = "a replay does not restore"
KINDS = pytest.mark.parametrize("kind", [Kind.EFFECT, Kind.STEP], ids=["effect", "step"])


@dataclasses.dataclass
class Cart:
    items: list = dataclasses.field(default_factory=list)
    total: int = 0
    other: object = None


class Seat(pydantic.BaseModel, extra="allow"):
    number: str | None = None
    meals: list = []


@dataclasses.dataclass(frozen=True, slots=True)
class Line:
    notes: list


async def run_agent(data, *turns, kind=Kind.EFFECT, message="hello", key=None, usage=None, ask=str):
    """Run a loop. Each turn is a tool, or a list of parallel tools."""
    loop = Loop.start(FRAMEWORK, "shop", [message], data, key, state={"deps": data}, counters={"usage": usage})

    def call(index, tool):
        how = kind_of(tool, read_only=kind is Kind.STEP)
        return loop.tool(IN_LOOP, index, tool.__name__, {}, how, functools.partial(tool, Context(data)), repr)

    with loop.watching():
        for tools in turns:
            await loop.turn(IN_LOOP, ask)
            if usage is not None:
                usage.total += 1
            await asyncio.gather(*(call(*each) for each in enumerate(tools if isinstance(tools, list) else [tools])))
    return data


async def replay(work):
    """Return what ``work`` gives in a first attempt and in its replay."""
    results = []

    async def handler(run):
        results.append(await work())
        fail_first(run)

    ended = await tenure.testing.run(handler, attempts=2)
    assert ended.state == "succeeded", ended.error
    return results


async def replay_accepted(address, work):
    """Return the explanations of a replay's holds, and what ``work`` gives after a person has accepted them all."""
    results = []
    holds = []

    async def handler(run):
        results.append(await work())
        fail_first(run)

    async with triggered(address, handler) as job:
        while (await job.ended()).held:
            holds.append((await job.doubt()).error)
            assert len(holds) < 5, holds
            await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    return holds, results[-1]


def adding(item):
    async def add(context):
        context.data.items.append(item)

    return add


def setting(build):
    async def keep(context):
        context.data.other = build()

    return keep


def build_state():
    return types.SimpleNamespace(
        items=[3, 1, 2],
        lines=[Line(["a"]), Line(["b"])],
        prices={"tea": 1, "milk": 2},
        tags={"new"},
        seat=Seat(),
        recent=collections.deque([1, 2], 2),
        groups=collections.defaultdict(list),
        pair=([], []),
        text="x" * 300,
    )


# Each statement is one tool's code.
CHANGES = {
    "list": ["s.items.sort()", "s.items.insert(1, 9)", "s.items.pop()", "s.items.clear()", "s.items += [3, 3]"],
    "dict": ["s.prices[1, 2] = Decimal(3)", "s.prices['tea'] = s.prices.pop('tea')", "del s.prices['milk']"],
    "unlucky name": ["s.prices['cookies'] = 2"],
    "equal value": ["s.prices['tea'] = True"],
    "set": ["s.tags ^= {'new', 'paid'}"],
    "model": ["s.seat.number = '7A'", "s.seat.row = 7", "s.seat.meals.append(Seat(meals=[1]))", "del s.seat.row"],
    "collections": ["s.recent.append(3)", "s.groups[1].append(2)", "s.groups[1].append(3)", "s.pair[1].append(4)"],
    "attributes": ["s.new = Line([])", "del s.text", "s.new.notes.append(1)"],
    "copies": ["s.items = [*s.items, 4]", "s.text += 'y'", "s.prices = {**s.prices, 'tea': 5, 'jam': 6}"],
    "alias": ["s.chosen = (s.lines[1],)", "s.chosen[0].notes.append('c')"],
    "new alias": ["s.chosen = Line([]); s.lines.append(s.chosen)", "s.chosen.notes.append('c')"],
    "moved and changed": ["s.lines[0].notes.append('c'); s.lines.reverse()", "s.lines[0].notes.append('d')"],
    "cycle": ["s.lines.append(Line([s.lines]))"],
}


@pytest.mark.gate
@pytest.mark.parametrize("name", CHANGES)
async def test_replay_restores_changes(name, caplog):
    tools = [lambda context, code=code: exec(code, globals(), {"s": context.data}) for code in CHANGES[name]]
    first, second = await replay(lambda: run_agent(build_state(), *tools))
    assert repr(build_state()) != repr(first) == repr(second)
    assert NOTICE not in caplog.text


@pytest.mark.gate
@pytest.mark.parametrize("decorate", [lambda tool: tool, tenure.step, tenure.effect], ids=["plain", "step", "effect"])
@pytest.mark.parametrize("error", [None, TryAgain, tenure.NotDone])
async def test_changes_come_with_results_and_told_errors(decorate, error, caplog):
    calls = []

    @decorate
    async def add(context):
        calls.append(1)
        context.data.items.append("tea")
        if error:
            raise error("no")

    assert await replay(lambda: run_agent(Cart(), add, adding("milk"))) == [Cart(["tea", "milk"])] * 2
    assert calls == [1]
    assert NOTICE not in caplog.text


def test_approved_order_has_the_whole_cart():
    order = tenure.effect(lambda context: list(context.data.items), name="order", approval=True)

    def handler(_):
        cart = Cart()
        loop = Loop.start(FRAMEWORK, "shop", [], state={"deps": cart})
        run_blocking(loop.tool(IN_THREAD, 0, "add", {}, Kind.EFFECT, lambda: cart.items.append("tea"), repr))
        return run_blocking(loop.tool(IN_THREAD, 1, "order", {}, Kind.DECORATED, lambda: order(Context(cart)), repr))

    assert tenure.testing.run(handler).json() == ["tea"]


async def test_conversation_with_shared_context_continues():
    asked = []

    async def converse():
        cart = Cart()
        for item in ("tea", "milk", "tea"):
            await run_agent(cart, adding(item), message=item, ask=lambda: asked.append(1))
        return cart

    assert await replay(converse) == [Cart(["tea", "milk", "tea"])] * 2
    assert len(asked) == 3


@pytest.mark.gate
@pytest.mark.parametrize("crash_after", range(2, 9))
@pytest.mark.parametrize("share", [lambda cart: cart, lambda cart: Cart(cart.items)], ids=["same", "wrapped"])
async def test_delegate_restores_state_and_usage(share, crash_after):
    async def handler(run):
        usage = Cart()

        async def delegate(context):
            context.data.items.append("bag")
            await run_agent(share(context.data), adding("tea"), adding("milk"), kind=Kind.STEP, usage=usage)

        cart = await run_agent(Cart(), delegate, adding("jam"), kind=Kind.STEP, usage=usage)
        if run.attempt < 3:
            raise ValueError("a later failure")
        return [cart.items, usage.total]

    ended = await tenure.testing.run(handler, attempts=3, crash_after=crash_after)
    assert ended.json() == [["bag", "tea", "milk", "jam"], 4]


async def test_merged_effect_changes_the_state_once():
    add = tenure.effect(adding("tea"), key=lambda _: "tea")
    assert await replay(lambda: run_agent(Cart(), add, add)) == [Cart(["tea"])] * 2


@pytest.mark.gate
@pytest.mark.parametrize("state", ["same", "new", "wrapped", "reset"])
async def test_loop_that_is_tried_again_adds_nothing_twice(state):
    async def handler(_):
        cart = Cart()
        with contextlib.suppress(IndexError):
            await run_agent(cart, adding("tea"), adding("milk"), key=1, ask=["one answer"].pop)
        if state == "reset":
            cart.items.clear()
        cart = {"new": Cart(), "wrapped": Cart(cart.items)}.get(state, cart)
        return (await run_agent(cart, adding("tea"), adding("milk"), key=1)).items

    assert (await tenure.testing.run(handler)).json() == ["tea", "milk"]


async def test_state_loaded_from_a_database_is_not_doubled():
    saved = []

    async def add(context):
        context.data.items.append("tea")
        saved.append("tea")

    assert await replay(lambda: run_agent(Cart(list(saved)), add, key=1)) == [Cart(["tea"])] * 2


async def test_caught_error_keeps_its_changes():
    @tenure.step
    async def look(context):
        context.data.total += 1
        raise ValueError("no")

    @tenure.step
    async def tool(context):
        with contextlib.suppress(ValueError):
            await look(context)
        await tenure.effect(adding("tea"), approval=True)(context)

    assert await replay(lambda: run_agent(Cart(), tool)) == [Cart(["tea"], 1)]


# ---- parallel tools --------------------------------------------------------------------------------------------------


def overlapping(decorate, *, counts=False, in_threads=False, is_interrupted=False):
    """Return a handler whose slow tool changes the cart first, and continues after the fast one has been stored."""

    async def handler(run):
        has_changed = threading.Event()
        is_stored = threading.Event()
        changed = asyncio.Event()
        stored = asyncio.Event()
        cart = Cart()

        def add(item):
            cart.items.append(item)
            cart.total += counts

        def add_and_wait():
            add("slow")
            has_changed.set()
            assert run.attempt > 1 or is_stored.wait(30)

        @tenure.step
        async def slow(_):
            changed.set()
            await asyncio.to_thread(add_and_wait) if in_threads else add("slow")
            if run.attempt == 1:
                await stored.wait()
                if is_interrupted:
                    raise tenure.Retry("interrupted")

        @decorate
        async def fast(_):
            if run.attempt == 1:
                await changed.wait()
            if in_threads and run.attempt == 1:
                await asyncio.to_thread(has_changed.wait, 30)
            await asyncio.to_thread(add, "fast") if in_threads else add("fast")

        @functools.wraps(fast)
        async def fast_and_signal(context):
            await fast(context)
            is_stored.set()
            stored.set()

        await run_agent(cart, [slow, fast_and_signal])
        if run.attempt < 3:
            raise ValueError("a later failure")
        return [cart.items, cart.total]

    return handler


@pytest.mark.gate
@pytest.mark.parametrize("in_threads", [False, True])
@pytest.mark.parametrize("decorate", [tenure.step, tenure.effect])
async def test_parallel_changes_keep_their_order(decorate, in_threads):
    ended = await tenure.testing.run(overlapping(decorate, counts=True, in_threads=in_threads), attempts=3)
    assert ended.json() == [["slow", "fast"], 2]


async def test_interrupted_tool_adds_its_item_once():
    ended = await tenure.testing.run(overlapping(tenure.effect, is_interrupted=True), attempts=3)
    assert ended.json() == [["fast", "slow"], 0]


@pytest.mark.gate
@pytest.mark.parametrize("how", ["counts", "in_threads"])
async def test_change_mixed_with_an_interrupted_tool_is_lost(how):
    ended = await tenure.testing.run(overlapping(tenure.step, is_interrupted=True, **{how: True}), attempts=3)
    items, total = ended.json()
    assert (sorted(items), total) == (["fast", "slow"], 2 * (how == "counts"))
    ended = await tenure.testing.run(overlapping(tenure.effect, is_interrupted=True, **{how: True}), attempts=3)
    assert (ended.state, ended.in_doubt) == ("held", ("fast",))


async def test_change_after_a_failed_tool_is_repeated_once():
    calls = []

    async def handler(run):
        cart = Cart()
        loop = Loop.start(FRAMEWORK, "shop", [], state={"deps": cart})

        async def count(name):
            calls.append(name)
            cart.total += 1
            if calls == ["failing"]:
                raise ValueError("down")

        for name in ("failing", "other") if run.attempt == 1 else ("other", "failing"):
            with contextlib.suppress(ValueError):
                await loop.tool(IN_LOOP, 0, name, {}, Kind.STEP, functools.partial(count, name), reraise)
        if run.attempt < 3:
            raise ValueError("a later failure")
        return cart.total

    assert (await tenure.testing.run(handler, attempts=3)).json() == 2
    assert calls == ["failing", "other", "other", "failing"]


@pytest.mark.process
@pytest.mark.parametrize("result", [None, iter([])], ids=["stored", "not stored"])
async def test_tools_of_a_turn_may_replay_in_another_order(address, result):
    totals = []

    async def handler(run):
        cart = Cart()
        loop = Loop.start(FRAMEWORK, "shop", [], state={"deps": cart})

        async def count(index):
            cart.total += 1
            return index or result

        for index in (0, 1) if run.attempt == 1 else (1, 0):
            await loop.tool(IN_LOOP, index, "count", {}, Kind.STEP, functools.partial(count, index), repr)
        fail_first(run)
        totals.append(cart.total)

    async with triggered(address, handler) as job:
        if result is not None:
            assert "count has run again" in (await job.doubt()).error
            await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert totals == [2]


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize("last", [(0, 1), (1, 0)])
@pytest.mark.parametrize("second", [(0, 1), (1,)], ids=["after a replay", "before a replay"])
@pytest.mark.parametrize("counts", [True, False])
async def test_counts_of_two_attempts_add_up_or_hold(kind, counts, second, last):
    """A tool's thread can finish before its neighbour has replayed, and a crash can then prevent the hold."""

    async def handler(run):
        cart = Cart()
        loop = Loop.start(FRAMEWORK, "shop", [], state={"deps": cart})

        async def add(index):
            cart.items.append(index)
            cart.total += counts

        for index in [(0,), second, last][run.attempt - 1]:
            await loop.tool(
                IN_LOOP, index, "add", {}, Kind.STEP if index else kind, functools.partial(add, index), repr
            )
        if run.attempt < 3:
            raise ValueError("a later failure")
        return [sorted(cart.items), cart.total]

    ended = await tenure.testing.run(handler, attempts=3)
    if counts and second == (1,):
        assert ended.state == "held", ended.result
    else:
        assert ended.json() == [[0, 1], 2 * counts]


async def test_error_that_middleware_tells_keeps_its_changes():
    async def work():
        cart = Cart()
        loop = Loop.start(FRAMEWORK, "shop", [], state={"deps": cart})

        async def add():
            cart.items.append("tea")
            raise ValueError("down")

        with contextlib.suppress(ValueError):
            await loop.tool(IN_LOOP, 0, "add", {}, Kind.STEP, add, reraise)
        await loop.tool(IN_LOOP, 0, "add", {}, Kind.STEP, lambda: Told("down"), reraise)
        return cart

    assert await replay(work) == [Cart(["tea"])] * 2


async def test_plain_code_beside_a_tool_is_not_recorded():
    async def handler(run):
        cart = Cart()
        started = asyncio.Event()
        hooked = asyncio.Event()

        async def wait(_):
            started.set()
            await hooked.wait()

        agent = asyncio.create_task(run_agent(cart, wait))
        await (started.wait() if run.attempt == 1 else agent)
        cart.items.append("hook")
        hooked.set()
        await agent
        fail_first(run)
        return cart.items

    assert (await tenure.testing.run(handler, attempts=2)).json() == ["hook"]


async def test_watched_tool_shows_what_it_waits_for():
    async def handler(_):
        own_task = asyncio.Future()
        released = asyncio.Event()

        async def wait(_):
            own_task.set_result(asyncio.current_task())
            await released.wait()

        agent = asyncio.create_task(run_agent(Cart(), wait))
        is_waiting = waits_for_tasks(await own_task)
        released.set()
        await agent
        return is_waiting

    assert (await tenure.testing.run(handler)).json() is True


async def test_cancellation_reaches_a_watched_tool():
    async def give_up(context):
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(0):
                await asyncio.Future()
        context.data.total = 1

    assert await replay(lambda: run_agent(Cart(), give_up)) == [Cart(total=1)] * 2


# ---- what is not restored --------------------------------------------------------------------------------------------


@pytest.fixture
def saved(monkeypatch):
    """The results that steps have sent to the cluster."""
    results = []
    save = Step._save
    monkeypatch.setattr(Step, "_save", lambda step, request: results.append(request.result) or save(step, request))
    return results


@pytest.mark.process
async def test_credential_inside_new_data_is_left_out(address):
    tool = setting(lambda: {"user": "ann", "password": "hunter2"})
    (why,), second = await replay_accepted(address, lambda: run_agent(Cart(), tool))
    assert second.other == {"user": "ann", "password": None}
    assert NOTICE in why


async def test_growing_state_stores_only_additions(saved):
    async def grow(context):
        context.data.items.append("x" * 100)
        context.data.other = [*context.data.other, "y" * 100]

    await replay(lambda: run_agent(Cart(other=[]), *[grow] * 10, kind=Kind.STEP))
    (change,) = detach(saved[-1])[1].changes
    assert len(change.values) < 250


@pytest.mark.gate
@KINDS
@pytest.mark.parametrize(
    "tool",
    [setting(lambda: iter([])), setting(lambda: "x" * 900_001), lambda context: context.data.other.append(1)],
    ids=["iterator", "large", "buffer"],
)
async def test_lost_change_repeats_a_step_and_holds_an_effect(kind, tool, caplog):
    carts = []

    async def handler(run):
        carts.append(await run_agent(Cart(other=bytearray()), tool, kind=kind))
        fail_first(run)

    ended = await tenure.testing.run(handler, attempts=2)
    assert f"what {tool.__name__} has changed in deps" in caplog.text
    assert all(each.other for each in carts)
    expected = ("succeeded", (), 2) if kind is Kind.STEP else ("held", (tool.__name__,), 1)
    assert (ended.state, ended.in_doubt, len(carts)) == expected


@pytest.mark.parametrize("tool", [setting(lambda: iter([])), lambda _: iter([])], ids=["change", "result"])
async def test_nobody_is_asked_after_an_effect_that_cannot_be_replayed(tool):
    async def handler(_):
        await run_agent(Cart(), tool, tenure.effect(adding("tea"), approval=True))

    ended = await tenure.testing.run(handler)
    assert ended.state != "succeeded"
    assert not ended.approval_requests


async def test_renamed_field_holds():
    async def handler(run):
        await run_agent(Cart() if run.attempt == 1 else Line([]), adding("tea"), key=1)
        fail_first(run)

    ended = await tenure.testing.run(handler, attempts=2)
    assert (ended.state, ended.in_doubt) == ("held", ("add",))


@pytest.mark.process
@pytest.mark.parametrize("item", ["tea", iter([])], ids=["stored", "lost"])
async def test_shared_object_is_never_overwritten(address, item):
    lists = [["of another process"], ["of another process"], []]
    (why,), second = await replay_accepted(
        address, lambda: run_agent(Cart(lists.pop()), adding(item), setting(lambda: 7), key=1)
    )
    assert second == Cart(["of another process"], other=7)
    assert NOTICE in why


async def test_large_catalog_hides_no_cart(caplog, monkeypatch):
    monkeypatch.setattr("tenure._inspection.changes.tracker.OBJECTS_MAX", 20)

    def note(context):
        context.data.other.other.notes.append("tea")

    _, second = await replay(lambda: run_agent(Cart([{} for _ in range(50)], other=Cart(other=Line([]))), note))
    assert second.other.other == Line(["tea"])
    assert NOTICE in caplog.text


async def test_job_scope_carries_no_state_to_another_occurrence(caplog):
    add = tenure.effect(adding("tea"), key=lambda _: "tea", scope="job")

    async def handler(_):
        return (await run_agent(Cart(), add)).items

    with tenure.testing.cluster():
        ends = [await tenure.testing.run(handler, due=datetime(2026, 1, day, tzinfo=UTC)) for day in (1, 2)]
    assert [each.json() for each in ends] == [["tea"], []]
    assert NOTICE in caplog.text


async def test_tool_that_a_checkpoint_skips_is_named():
    async def handler(run):
        if run.attempt == 1:
            await run_agent(Cart(), adding("tea"), key=1)
        fail_first(run)
        loop = Loop.start(FRAMEWORK, "shop", [], key=1, state={"deps": Cart()})
        loop.restored = lambda _: [(0, "add", {})]
        await loop.turn(IN_LOOP, str)

    ended = await tenure.testing.run(handler, attempts=2)
    assert ended.state == "held"
    assert f"add has changed deps.items, which {NOTICE}" in ended.error


@pytest.mark.process
async def test_accepted_path_continues_without_the_lost_change(address):
    carts = []

    async def handler(run):
        carts.append(await run_agent(Cart(), setting(lambda: iter([])), adding("tea")))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
    assert carts[1:] == [Cart(["tea"])]


@pytest.mark.process
@pytest.mark.parametrize("form", ["plain", "decorated", "unclear lookup", "caught"])
async def test_settled_tool_is_not_held_again(address, form):
    orders = []
    carts = []

    async def order(context):
        orders.append("tea")
        context.data.items.append("tea")
        context.data._private = "tea"
        raise TimeoutError

    in_doubt = (lambda _: False) if form == "unclear lookup" else "raise"
    tool = order if form == "plain" else tenure.effect(order, in_doubt=in_doubt)

    async def handler(_):
        with contextlib.suppress(Exception if form == "caught" else ()):
            carts.append(await run_agent(Cart(), tool))
        if len(carts) == 1:
            raise ValueError("a later failure")

    async with triggered(address, handler, attempts_max=10) as job:
        await job.settle(happened=True, result="ordered")
        await job.reaches("SUCCEEDED")
    assert (orders, carts) == (["tea"], [Cart(), Cart()])


@pytest.mark.process
async def test_tool_settled_as_the_same_work_is_not_held_again(address):
    orders = []

    async def handler(run):
        async def order(_):
            orders.append("tea")

        await run_agent(Cart(), tenure.effect(order, name="order" if run.attempt == 1 else "renamed"))
        fail_first(run)

    async with triggered(address, handler) as job:
        assert (await job.settle(happened=True)).stands_for
        await job.reaches("SUCCEEDED")
    assert orders == ["tea"]


@pytest.mark.parametrize("value", [None, {"a": [1, ["tenure-changes:plain", "é"]]}, (Line([1]), "\ud800")])
def test_client_that_knows_no_changes_reads_the_result(value):
    data = attach(codec.encode(value), Stored("occurrence", 7, []).encode())
    result, stored = detach(data)
    assert codec.decode(data) == codec.decode(result) == value
    assert stored.token == 7


# ---- plain steps -----------------------------------------------------------------------------------------------------


@tenure.data
class Flow:
    def __init__(self):
        self.api_key = "hunter2"
        self._state = Cart()

    @property
    def state(self):
        return self._state

    @tenure.step
    def plan(self, tasks, code):
        exec(code)


@pytest.mark.parametrize(
    ("code", "field"),
    [
        ("tasks[0].append(1)", "tasks"),
        ("self.done = 1", "self.done"),
        ("self.state.total = 1", "self._state.total"),
        ("self._cache = 1", "self._cache"),
    ],
)
def test_step_that_changes_its_arguments_warns(code, field, caplog):
    assert tenure.testing.run(lambda _: Flow().plan([[]], code)).state == "succeeded"
    assert caplog.text.count(NOTICE) == 1
    assert f"has changed {field}" in caplog.text


def test_effect_that_changes_a_framework_context_warns(caplog):
    context = Flow()
    context._state = collections.UserDict()

    @tenure.effect(key="item")
    def add(context, item):
        context.state[item] = 1

    del context.api_key
    assert tenure.testing.run(lambda _: add(context, "tea")).state == "succeeded"
    assert "add (tea) has changed context._state.data, which" in caplog.text
