"""A change that an effect makes to its object holds a replay that lacks it."""

import asyncio
import collections
import contextlib
import copy
import dataclasses
import datetime
import decimal
import enum
import pathlib
import re
import smtplib
import types

import pydantic
import pytest
import requests
import tenure
import tenure.testing
from hypothesis import given, settings
from hypothesis import strategies as st
from tenure._base.runtime.host_process.waits import waits_for_lock
from tenure._durable.journal.handling import list_handled_in_task
from tenure._durable.restoring import call_changes
from tenure._inspection.changes.stored import Stored

from tests.client.durable.support import Async, Log, fail_first
from tests.client.models.loops.test_state import Kind, run_agent
from tests.client.models.loops.test_state_holds import play, twice

LOST = "which a replay does not restore"
Status = enum.Enum("Status", "OPEN PAID")


@tenure.data
class Order:
    def __init__(self, paid):
        self.paid = paid


@pytest.mark.process
@pytest.mark.parametrize(("old", "new"), [(False, True), ("open", "paid"), (Status.OPEN, Status.PAID), (0, 10)])
async def test_only_a_lost_field_is_held(start, style, old, new):
    class Payable(Order):
        @style.effect(key=lambda self: 7)
        def pay(self):
            self.paid = new

    async def handler(run):
        order = Payable(new if how == "reloaded" and run.attempt > 1 else old)

        async def pay():
            await order.pay()

        await (style.step(pay) if how == "lost in a step" else pay)()
        assert how == "undisturbed" or run.attempt > 1

    for how in ("undisturbed", "reloaded", "lost", "lost in a step"):
        async with start(handler) as job:
            if "lost" in how:
                why = (await job.doubt()).error
                assert f"has changed {'self' if how == 'lost' else 'order'}.paid, {LOST}" in why
                assert "assign it outside the call" in why
                await job.settle(happened=True)
            await job.reaches("SUCCEEDED")


@pytest.mark.gate
def test_explore_names_the_field_and_the_remedy():
    done = []

    class Payable(Order):
        @tenure.effect(key=lambda self: 7)
        def pay(self):
            done.append("charge")
            self.paid = True

    @tenure.effect
    def finish(how):
        done.append(how)

    def handler(run):
        order = Payable(False)
        order.pay()
        finish("ship" if order.paid else "cancel")

    with pytest.raises(AssertionError, match=r"(?s)self\.paid lacks the call's change.*return data instead"):
        tenure.testing.explore(handler, effects={"done": done}).assert_ok()


Login = collections.namedtuple("Login", "user password")


@dataclasses.dataclass(slots=True)
class Line:
    count: int = 0


class Address(pydantic.BaseModel):
    city: str = "Oslo"
    password: str = "hunter1"


@tenure.data
class Shop:
    """An application's class, although it looks like a client."""

    def __init__(self):
        self.api_key = "hunter1"
        self.total = 0
        self.text = "open"
        self.price = decimal.Decimal(1)
        self.day = datetime.date(2027, 1, 1)
        self.file = pathlib.Path("a")
        self.empty = None
        self.items = ["tea"]
        self.queue = collections.deque()
        self.tags = {"a"}
        self.frozen = frozenset()
        self.buffer = bytearray(b"a")
        self.book = {"ann": {"usd": 0}, ("bob", 1): 0, "token": "hunter1"}
        self.line = Line()
        self.address = Address()
        self.order = Order(False)
        self.space = types.SimpleNamespace(shop=self, count=0)
        self.catalog = list(range(5_000))
        self.login = Login("ann", "hunter1")
        self.headers = [("Authorization", "hunter1")]
        self.url = "postgres://ann:hunter1@db"
        self.http = requests.Session()
        self.smtp = smtplib.SMTP(local_hostname="shop")
        self.clients = {}
        self._seen = []

    def close(self):
        pass


REPORTED = [
    "s.total += 10",
    "s.total = None",
    "s.text += '!'",
    "s.price *= 2",
    "s.day = s.day.replace(day=2)",
    "s.file /= 'b'",
    "s.empty = s.line",
    "s.new = s.address",
    "del s.total",
    "del s.items",
    "s.items.append(None)",
    "s.items.pop()",
    "s.items = ['jam']",
    "s.queue.append({})",
    "s.tags.add((1, 2))",
    "s.tags = {'b'}",
    "s.frozen |= {1}",
    "s.buffer[0] = 0",
    "s.book['ann']['usd'] += 1",
    "s.book['bob', 1] += 1",
    "s.book['hunter2'] = 1",
    "s.line.count += 1",
    "s.address.city = 'Rome'",
    "s.order.paid = True",
    "s.order.receipt = 5",
    "s.space.count += 1",
    "s.catalog.append(1)",
    "s.login = s.login._replace(user='bob')",
]
REPORTED += [
    "s._seen.append(1)",
    "s.order._tries = 1",
    "s.api_key = 'hunter2'",
    "s.access_token = 'hunter2'",
    "s.book['token'] = 'hunter2'",
    "s.book['password'] = 'hunter2'",
    "s.address.password = 'hunter2'",
    "s.headers[0] = ('Authorization', 'hunter2')",
    "s.url = 'postgres://ann:hunter2@db'",
    "s.catalog[4_000] = 0",
]
EXEMPT = [
    "s.total += 0",
    "s.total = 0.0",
    "s.items = list(s.items)",
    "s.price += 0",
    "s.http.max_redirects += 1",
    "s.smtp.does_esmtp = True",
    "s.empty = s.http",
    "s.new = s.http",
    "s.http = None",
]


def running(code):
    return lambda instance: exec(code, {}, {"s": instance})


def as_method(style, cls, change):
    class Changing(cls):
        @style.effect(key=lambda self: 7)
        def pay(self):
            return change(self)

    return Changing


@pytest.fixture
def stored(monkeypatch):
    """Return the list that gets the stored changes of each result."""
    found = []
    attach = call_changes.attach

    def spy(result, changes):
        if changes:
            found.append(Stored.decode(changes).changes)
        return attach(result, changes)

    monkeypatch.setattr(call_changes, "attach", spy)
    return found


@pytest.mark.gate
@pytest.mark.parametrize("code", REPORTED)
async def test_lost_change_is_held(style, code, caplog, stored):
    cls = as_method(style, Shop, running(code))
    field = re.search(r"s\.(\w+)", code)[1]
    assert re.search(rf"has changed self\.{field}\b.*, {LOST}", await play(style.handler(twice(lambda _: cls().pay()))))
    assert "hunter" not in caplog.text + repr(stored)


@pytest.mark.gate
@pytest.mark.parametrize("code", REPORTED)
async def test_reloaded_object_is_not_held(code):
    cls = as_method(Async(), Shop, running(code))

    async def work(run):
        shop = cls()
        if run.attempt > 1:
            running(code)(shop)
        await shop.pay()

    assert not await play(twice(work))


@pytest.mark.gate
@pytest.mark.parametrize("code", EXEMPT)
async def test_resources_and_equal_values_are_no_change(style, code, caplog, stored):
    cls = as_method(style, Shop, running(code))
    assert not await play(style.handler(twice(lambda _: cls().pay())))
    assert "has changed" not in caplog.text
    assert not any(stored)


@tenure.data
class Slots:
    __slots__ = ("count",)

    def __init__(self):
        self.count = 0


class Callable(Slots):
    def __call__(self):
        pass


class Model(pydantic.BaseModel):
    count: int = 0


@pytest.mark.parametrize("cls", [Slots, Callable, Line, Model])
async def test_any_class_of_self_is_held(cls):
    counting = as_method(Async(), cls, running("s.count += 10"))
    assert f"has changed self.count, {LOST}" in await play(twice(lambda _: counting().pay()))


async def test_library_client_as_self_is_exempt(caplog):
    def handler(run):
        smtp = smtplib.SMTP(local_hostname="shop")
        smtp.debuglevel = 0
        tenure.effect(smtp.set_debuglevel)(1)
        assert smtp.debuglevel == (run.attempt == 1)
        fail_first(run)

    assert not await play(handler)
    assert "has changed" not in caplog.text


async def test_watched_effect_still_shows_its_except_block_and_its_lock():
    seen = Log()

    async def pay(_):
        lock = asyncio.Semaphore(0)
        task = asyncio.current_task()

        def look():
            seen.append((len(list_handled_in_task(task)), waits_for_lock(task)))
            lock.release()

        try:
            raise ValueError("declined")
        except ValueError:
            asyncio.get_running_loop().call_soon(look)
            await lock.acquire()

    async def handler(_):
        await tenure.effect(types.MethodType(pay, Order(False)))()

    assert not await play(handler)
    assert seen == [(1, True)]


async def test_failed_effect_is_held():
    def refuse(shop):
        shop.total += 1
        raise tenure.NotDone("no")

    async def work(_):
        with contextlib.suppress(tenure.NotDone):
            await as_method(Async(), Shop, refuse)().pay()
        await Async().effect(lambda: None, name="mail")()

    assert f"has changed self.total, {LOST}" in await play(twice(work))


async def test_state_of_a_loop_is_restored_and_not_reported(caplog):
    cls = as_method(Async(), Order, running("s.paid.count += 1"))

    async def work(_):
        line = Line()

        async def tool(_):
            await cls(line).pay()

        await run_agent(line, tool, kind=Kind.STEP)
        assert line.count == 1

    assert not await play(twice(work))
    assert "has changed" not in caplog.text


@pytest.mark.gate
@pytest.mark.parametrize("varies", ["self.total", ()])
async def test_only_a_change_that_counts_may_cost_the_result(varies):
    @tenure.data
    class Export:
        total = 0

        @tenure.effect(varies=varies)
        async def export(self):
            self.total += 1
            return [[]] * 200_000  # They take much more space beside stored changes.

    async def work(_):
        assert len(await Export().export()) == 200_000

    ended = await tenure.testing.run(twice(work), attempts=2)
    assert ended.state == "succeeded" if varies else "a replay lacks its result" in ended.error


DATA = st.recursive(
    st.integers() | st.text("ab", max_size=2) | st.dates(),
    lambda inner: (
        st.lists(inner, min_size=1, max_size=3) | st.dictionaries(st.text("ab"), inner, min_size=1, max_size=3)
    ),
    max_leaves=6,
)


@pytest.mark.gate
@settings(max_examples=100, deadline=None)
@given(old=DATA, new=DATA, is_reloaded=st.booleans())
def test_replay_is_held_exactly_if_the_data_differs(old, new, is_reloaded):
    cls = as_method(Async(), Order, lambda order: setattr(order, "paid", copy.deepcopy(new)))
    handler = twice(lambda run: cls(copy.deepcopy(new if is_reloaded and run.attempt > 1 else old)).pay())
    assert bool(asyncio.run(play(handler))) == (old != new and not is_reloaded)
