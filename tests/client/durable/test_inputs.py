"""A stored outcome answers only a call with the same inputs, and a change outside the result is restored or held."""

import asyncio
import contextlib
import dataclasses
import datetime
import functools
import gc
import io
import itertools
import logging
import os
import re
import time
import types
import uuid
import weakref

import pydantic
import pytest
import tenure
import tenure.testing

from tests.client.durable.support import (
    Log,
    approve_all,
    asked,
    fail_first,
    retry,
    run_in_memory,
    triggered,
    wait_for_doubts,
    wait_for_successes,
)
from tests.end_to_end.operating import command


def play(style, handler, **given):
    return run_in_memory(style, handler, **{"attempts": 2} | given)


@tenure.data
class Person:
    def __init__(self, name):
        self.name = name


class Model(pydantic.BaseModel, extra="allow"):
    name: str


@dataclasses.dataclass
class Data:
    name: str


@tenure.resource
class Bank:
    def ann(self):
        pass

    def bob(self):
        pass


class Declined(Exception):
    def __init__(self, name):
        super().__init__("declined")
        self.name = name


BANK = Bank()
HOLDERS = {
    "text": str,
    "object": Person,
    "inner object": lambda name: Person(Person(Person(Person(name)))),
    "namespace": lambda name: types.SimpleNamespace(name=name),
    "dataclass": Data,
    "model": lambda name: Model(name=name),
    "dict": lambda name: {"customer": name},
    "objects in a list": lambda name: [Person(name)],
    "set": lambda name: {name, "x"},
    "large list": lambda name: [name, *range(10_000)],
    "bytes": str.encode,
    "conversation": lambda name: [*[{"role": "user", "content": "x" * 500}] * 20, {"role": "user", "content": name}],
    "buffer": lambda name: io.BytesIO(name.encode()),
    "private field": lambda name: types.SimpleNamespace(_customer=name),
    "credential": lambda name: types.SimpleNamespace(access_token=name),
    "end of a long list": lambda name: [*range(300), name],
    "float": lambda name: Person(ord(name[0]) / 8),
    "extra field": lambda name: Model(name="", customer=name),
    "error": Declined,
    "method": lambda name: getattr(BANK, name),
    "function": lambda name: lambda: name,
    "partial": lambda name: functools.partial(print, name),
    "class": lambda name: dataclasses.make_dataclass(name, ["order"])(7),
    "id": lambda name: uuid.uuid5(uuid.NAMESPACE_DNS, name),
}


def carry(how, decorator, work, value):
    """Return a call of ``work`` that has ``value`` as one kind of input, and the same identity for every value."""
    if how == "self":

        class Drafter(Person):
            def draft(self):
                return work(self.name)

        return functools.partial(decorator(Drafter.draft), Drafter(value))
    if how == "key":

        def draft(customer):
            return work(customer)

        return functools.partial(decorator(draft, key=lambda customer: 1), value)
    if how == "default":
        return decorator(lambda customer=value: work(customer), name="x")
    if how == "inner function":

        def read():
            return value

        return decorator(lambda: work(read()), name="x")
    return decorator(lambda: work(value), name="x")


WAYS = ["self", "key", "closure", "default", "inner function"]


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("how", WAYS)
def test_step_runs_again_for_another_customer(style, how, holder):
    drafted = Log()

    async def handler(run):
        name = "ann" if run.attempt < 3 else "bob"
        statement = await carry(how, style.step, lambda _: drafted.append(0) or len(drafted), HOLDERS[holder](name))()
        if run.attempt < 4:
            raise ValueError("later")
        return statement

    assert play(style, handler, attempts=4).json() == 2
    assert len(drafted) == 2


@pytest.mark.parametrize("holder", HOLDERS)
@pytest.mark.parametrize("how", WAYS)
def test_effect_is_held_for_another_customer(style, how, holder):
    charged = Log()

    async def handler(run):
        await carry(how, style.effect, lambda _: charged.append(0), HOLDERS[holder](names[run.attempt - 1]))()
        fail_first(run)

    names = ["ann", "ann"]
    assert play(style, handler).state == "succeeded"
    names = ["ann", "bob"]
    assert (play(style, handler).state, len(charged)) == ("held", 2)


@pytest.mark.parametrize("in_doubt", ["repeat", lambda *_: "found"], ids=["repeat", "lookup"])
@pytest.mark.parametrize("how", WAYS)
def test_crashed_try_is_not_continued_for_another_customer(style, how, in_doubt):
    charged = Log()

    async def handler(run):
        effect = functools.partial(style.effect, in_doubt=in_doubt)
        await carry(how, effect, charged.append, "ann" if run.attempt == 1 else "bob")()

    assert play(style, handler, crash_in_effect=1).state == "held"
    assert charged == ["ann"]


def test_recorded_error_is_not_raised_for_another_customer(style):
    @style.effect(key="order")
    def charge(order, card):
        raise tenure.NotDone(f"{card} was declined")

    bill = style.effect(lambda order: None, name="bill")

    async def handler(run):
        try:
            await charge(7, f"card {run.attempt}")
        except tenure.NotDone:
            await bill(7)
        fail_first(run)

    assert 'varies="card"' in play(style, handler).error


@pytest.mark.parametrize(("varies", "state"), [((), "held"), ("text", "held"), (["text", "amount"], "succeeded")])
def test_varies_excuses_only_what_it_names(style, varies, state):
    refund = style.effect(lambda order, amount, text: amount, name="refund", key="order", varies=varies)

    async def handler(run):
        await refund(7, 20 * run.attempt, f"wording {run.attempt}")
        fail_first(run)

    ended = play(style, handler)
    assert ended.state == state
    assert varies != "text" or "refund (7) has a stored outcome for another value of amount," in ended.error


@pytest.mark.parametrize(("amounts", "state"), [((20, 20), "succeeded"), ((20, 50), "held")])
def test_varies_names_one_entry_of_a_dict(style, amounts, state):
    refund = style.effect(lambda order: None, name="refund", key=lambda order: 7, varies="order.trace")

    async def handler(run):
        await refund({"amount": amounts[run.attempt - 1], "trace": uuid.uuid4().hex})
        fail_first(run)

    assert play(style, handler).state == state


@pytest.mark.parametrize("varies", ["txet", "order", 7, ["self", None]])
def test_mistaken_varies_is_rejected(varies):
    with pytest.raises(tenure.InvalidArgument, match="varies"):
        tenure.effect(lambda order, text: None, name="send", key="order", varies=varies)
    with pytest.raises(tenure.InvalidArgument, match="Pass a key="):
        tenure.step(lambda text: None, name="draft", varies="text")


def test_newly_passed_argument_is_held(style):
    old = style.effect(lambda order: None, name="refund", key="order")
    new = style.effect(lambda order, amount=None: None, name="refund", key="order")

    async def handler(run):
        await (old(7) if run.attempt == 1 else new(7, *passed))
        fail_first(run)

    passed = []
    assert play(style, handler).state == "succeeded"
    passed = [50]
    assert play(style, handler).state == "held"


CLOCKS = {
    "datetime": datetime.datetime.now,
    "aware": lambda: datetime.datetime.now(datetime.UTC),
    "text": lambda: datetime.datetime.now(datetime.UTC).isoformat(),
    "seconds": time.time,
    "nanoseconds": time.time_ns,
    "monotonic": time.monotonic,
    "inside": lambda: {"at": [time.time()], "to": "ann"},
}


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.parametrize("how", ["self", "key", "closure"])
def test_clock_value_differs_unless_varies_names_it(style, how, clock):
    async def handler(run):
        await carry(how, functools.partial(style.effect, varies=varies), lambda _: None, CLOCKS[clock]())()
        fail_first(run)

    varies = ()
    varies = re.search(r'varies="([\w.]+)"', play(style, handler).error)[1]
    assert play(style, handler).state == "succeeded"


def test_moved_appointment_is_held(style):
    remind = style.effect(lambda to, at: None, name="remind", key="to")

    async def handler(run):
        await remind("ann", datetime.datetime.now() + datetime.timedelta(hours=run.attempt))
        fail_first(run)

    assert play(style, handler).state == "held"


@pytest.mark.parametrize("how", ["self", "closure", "key"])
def test_credential_counts_but_is_never_shown(style, how):
    async def handler(run):
        await carry(how, style.effect, lambda _: None, {"user": "ann", "password": f"hunter{run.attempt}"})()
        fail_first(run)

    ended = play(style, handler)
    assert (ended.state, "hunter" in ended.error) == ("held", False)


@tenure.data
class Service:
    def __init__(self):
        self.worker = os.urandom(4).hex()
        self.customer = self.last_run = None
        self.runs = self.total = 0
        self.is_connected = False

    def select(self, customer):
        self.customer = customer

    def connect(self):
        self.is_connected = True

    @tenure.effect(varies=["self.worker", "self.last_run", "self.total", "self.is_connected"])
    def charge(self):
        if not self.is_connected:
            self.connect()
        self.total += 100
        return f"{self.customer} by {self.worker} in run {self.runs}"

    def serve(self, run):
        self.runs += 1
        self.last_run = run.run_id
        self.select(run.json()[run.attempt - 1])
        self.charge()
        self.__init__()  # The next attempt is in a new process.
        fail_first(run)


@pytest.mark.parametrize(("customers", "state"), [(["ann", "ann"], "succeeded"), (["ann", "bob"], "held")])
def test_long_lived_object_counts_by_its_other_fields(customers, state):
    assert tenure.testing.run(Service().serve, attempts=2, payload=customers).state == state


def test_customer_in_a_dict_of_a_service_counts():
    @tenure.data
    class Drafter:
        def __init__(self):
            self.context = {}

        @tenure.step
        def draft(self):
            return self.context["customer"]

    def handler(run):
        drafter.context["customer"] = "ann" if run.attempt == 1 else "bob"
        statement = drafter.draft()
        fail_first(run)
        return statement

    drafter = Drafter()
    assert tenure.testing.run(handler, attempts=2).result == b"bob"


def test_argument_of_another_class_is_held_without_a_key(style):
    execute = style.effect(lambda action: None, name="execute")

    async def handler(run):
        await execute(dataclasses.make_dataclass("Charge" if run.attempt == 1 else "Refund", ["order"])(7))
        fail_first(run)

    assert play(style, handler).state == "held"


def test_callback_may_capture_a_resource(style):
    seen = Log()
    send = style.effect(lambda to, on_sent: on_sent(), name="send", key="to")

    async def handler(run):
        await send("ann", lambda: seen.append("sent"))
        seen.append("later")
        fail_first(run)

    assert play(style, handler).state == "succeeded"


@pytest.mark.parametrize("kind", ["step", "effect"])
def test_function_from_before_the_run_counts_by_its_first_values(style, kind):
    def create(customer):
        calls = []
        return calls, getattr(style, kind)(lambda: calls.append(customer), name="send")

    async def handler(run):
        await sends[run.attempt - 1][1]()
        fail_first(run)

    sends = [create("ann")] * 2
    assert (play(style, handler).state, sends[0][0]) == ("succeeded", ["ann"])
    sends = [create("ann"), create("bob")]
    assert (play(style, handler).state, sends[1][0]) == (("held", []) if kind == "effect" else ("succeeded", ["bob"]))


@pytest.mark.parametrize("kind", ["step", "effect"])
@pytest.mark.parametrize("how", [*WAYS, "argument"])
def test_undeclared_object_stops_the_call_and_its_fallback(style, how, kind):
    done = Log()
    decorate = getattr(style, kind)
    fallback = style.effect(lambda: done.append("fallback"), name="fallback")

    class Mailer:
        password = "hunter2"

    async def handler(run):
        try:
            if how == "argument":
                await decorate(lambda mailer: done.append("call"), name="x")(Mailer())
            else:
                await carry(how, decorate, lambda _: done.append("call"), Mailer())()
        except tenure.UnsupportedType:
            await fallback()
        fail_first(run)

    ended = play(style, handler)
    assert ended.state != "succeeded" and done == []
    assert "add tenure.data(Mailer)" in ended.error and "add tenure.resource(Mailer)" in ended.error
    for mark in (tenure.data, tenure.resource):
        mark(Mailer)
        assert play(style, handler).state == "succeeded"
    assert done == ["call", "call"]


@pytest.mark.parametrize("remedy", ["varies", "resource", "none"])
def test_field_of_a_dataclass_need_not_identify_a_call(style, remedy):
    sent = Log()

    @dataclasses.dataclass
    class Mailer:
        token: int

        @style.effect(varies="self.token" if remedy == "varies" else ())
        def send(self, to):
            sent.append(to)

    async def handler(run):
        await Mailer(run.attempt).send("ann")
        fail_first(run)

    if remedy == "resource":
        tenure.resource(Mailer)
    assert (play(style, handler).state, sent) == ("held" if remedy == "none" else "succeeded", ["ann"])


def test_other_arguments_identify_a_call_beside_a_marked_one(style):
    sent = Log()
    send = style.effect(lambda bank, person, text: sent.append((person.name, text)), name="send")
    calls = [("ann", "hi"), ("ann", "bye"), ("bob", "hi")]

    async def handler(run):
        for name, text in calls:
            await send(Bank(), Person(name), text)
        fail_first(run)

    assert (play(style, handler).state, sent) == ("succeeded", calls)


def test_variable_that_holds_another_function_counts(style):
    def refund():
        pass

    def charge():
        pass

    async def handler(run):
        action = refund if run.attempt == 1 else charge
        await style.effect(lambda: [action()], name="act")()
        fail_first(run)

    assert 'varies="action"' in play(style, handler).error


@pytest.mark.parametrize("varies", [False, True])
@pytest.mark.parametrize("where", ["self", "nonlocal", "list", "object", "file"])
@pytest.mark.parametrize("kind", ["step", "effect"])
def test_total_is_never_reported_short(style, kind, where, varies):
    name = {"self": "self.name", "nonlocal": "total", "list": "amounts", "object": "books", "file": "report"}[where]
    decorate = functools.partial(getattr(style, kind), varies=name if varies else ())

    async def handler(run):
        total = 0
        amounts = []
        books = Person(0)
        report = io.StringIO()

        def in_self(self, item):
            self.name += 100

        def in_variable(item):
            nonlocal total
            total += 100

        def in_object(item):
            books.name += 100

        functions = {"nonlocal": in_variable, "list": lambda item: amounts.append(100), "object": in_object}
        functions["file"] = lambda item: report.write("x" * 100)
        add = functools.partial(decorate(in_self), books) if where == "self" else decorate(functions[where], name="add")
        for item in range(3):
            await add(item)
            if item == 1:
                fail_first(run)
        return total + sum(amounts) + books.name + len(report.getvalue())

    assert play(style, handler, attempt=2, attempts=3).json() == 300
    ended = play(style, handler)
    assert ended.state == ("succeeded" if varies else "held")
    assert varies or name in ended.error


@pytest.mark.process
async def test_accepting_excuses_one_input_of_one_call(start, style):
    bank = []
    refund = style.effect(lambda order, amount, to: bank.append(amount) or amount, name="refund", key="order")

    async def handler(run):
        receipts = [await refund(order, amount, to) for order in (7, 8)]
        if is_failing:
            raise tenure.Permanent("later")
        return receipts

    amount, to, is_failing = 20, "ann", True
    async with start(handler) as job:
        await job.reaches("FAILED")
        amount = 50
        await retry(job)
        for order in (7, 8):
            assert f"refund ({order}) has a stored outcome for another value of amount" in (await job.doubt()).error
            await job.settle(happened=True)
        await job.reaches("FAILED")
        to, is_failing = "bob", False
        await retry(job)
        for _ in (7, 8):
            assert 'varies="to"' in (await job.doubt()).error
            await job.settle(happened=True)
        assert (await job.reaches("SUCCEEDED")).result == b"[20,20]"
    assert bank == [20, 20]


@pytest.mark.process
@pytest.mark.parametrize("amount", [20, 50])
@pytest.mark.parametrize("first", ["completes", "times out"])
async def test_later_occurrence_needs_the_same_inputs(start, style, first, amount):
    keys = []

    @style.effect(key="order", scope="job", in_doubt="repeat")
    def refund(order, amount):
        keys.append(runs[-1].key(f"refund-{order}"))
        if first == "times out" and len(runs) == 1:
            raise TimeoutError

    async def handler(run):
        runs.append(run)
        await refund(7, amount if runs[1:] else 20)

    runs = []
    async with start(handler, attempts_max=1) as job:
        await job.ended()
        await job.client.trigger_job(job.name)
        if amount == 20:
            await wait_for_successes(job, 1 if first == "times out" else 2)
        else:
            (doubt,) = await wait_for_doubts(job)
            assert 'varies="amount"' in doubt.error
    assert keys == [runs[0].key("refund-7")] * (2 if (first, amount) == ("times out", 20) else 1)


@pytest.mark.process
@pytest.mark.parametrize("field", ["name", "_amount", "api_key"])
@pytest.mark.parametrize("how", ["closure", "self", "key"])
async def test_changed_input_needs_another_approval(start, style, how, field):
    refunded = Log()

    async def handler(run):
        effect = functools.partial(style.effect, approval=True)
        order = Person("ann")
        setattr(order, field, amount)
        await carry(how, effect, lambda order: refunded.append(getattr(order, field)), order)()

    amount = 20
    async with start(handler) as job:
        await asked(job)
        amount = 9_000
        assert "20" in str(await approve_all(job))
        assert "9000" in str(await approve_all(job))
        await job.reaches("SUCCEEDED")
    assert refunded == [9_000]


@pytest.mark.parametrize(("second", "state"), [("ann", "succeeded"), ("bob", "held")])
@pytest.mark.parametrize("holder", ["object", "dict"])
@pytest.mark.parametrize("how", ["self", "key", "closure"])
def test_only_the_field_that_the_call_changes_may_be_reloaded(style, how, holder, second, state):
    table = {"balance": 100}

    def pay(account):
        fields = account if holder == "dict" else vars(account)
        fields["balance"] = table["balance"] = fields["balance"] - 10

    async def handler(run):
        account = Person("ann" if run.attempt == 1 else second)
        account.balance = table["balance"]
        await carry(how, style.effect, pay, vars(account) if holder == "dict" else account)()
        assert account.balance == 90
        fail_first(run)

    ended = play(style, handler)
    assert ended.state == state, ended.error
    assert "balance" not in ended.error


@pytest.mark.parametrize(("varies", "state"), [((), "held"), ("progress", "succeeded")])
@pytest.mark.parametrize("kind", [tenure.step, tenure.effect])
async def test_change_of_another_task_during_the_call_counts(kind, varies, state):
    sent = Log()

    async def handler(run):
        progress = 0
        has_started = asyncio.Event()
        has_counted = asyncio.Event()

        @kind(varies=varies)
        async def send():
            has_started.set()
            await has_counted.wait()
            sent.append(progress)

        async def count():
            nonlocal progress
            await has_started.wait()
            progress += 1
            has_counted.set()

        counting = asyncio.create_task(count())
        await send()
        has_started.set()
        await counting
        fail_first(run)

    assert ((await tenure.testing.run(handler, attempts=2)).state, sent) == (state, [1])


@pytest.mark.parametrize(("varies", "state"), [((), "held"), ("done", "succeeded")])
async def test_variable_that_another_task_changes_before_the_call_counts(varies, state):
    async def handler(run):
        done = []
        send = tenure.effect(lambda: len(done), name="send", varies=varies)
        await asyncio.to_thread(done.extend, range(run.attempt))
        await asyncio.to_thread(send)
        fail_first(run)

    assert (await tenure.testing.run(handler, attempts=2)).state == state


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("where", ["argument", "field of an argument"])
def test_regenerated_password_is_never_mailed(style, where, is_stored):
    accounts, mailed = [], []
    wrap = str if where == "argument" else lambda password: {"user": "ann", "password": password}
    create = style.effect(lambda user, login: accounts.append(login), name="create", key="user")
    mail = style.effect(lambda user, login: mailed.append(login), name="mail", key="user")

    async def generate():
        return f"hunter{uuid.uuid4().hex}"

    async def handler(run):
        login = wrap(await (style.step(generate) if is_stored else generate)())
        await create("ann", login)
        fail_first(run)
        await mail("ann", login)

    ended = play(style, handler)
    assert (ended.state, mailed) == (("succeeded", accounts) if is_stored else ("held", []))
    assert len(accounts) == 1 and "hunter" not in ended.error


@tenure.data
class Outbox:
    def __init__(self):
        self.sent = []

    def send(self, to):
        self.sent.append(to)


@pytest.mark.parametrize(("is_service", "state"), [(True, "succeeded"), (False, "held")])
def test_captured_method_counts_like_its_object(style, is_service, state):
    service = Outbox()

    async def handler(run):
        send = (service if is_service else Outbox()).send
        await style.effect(lambda: send("ann"), name="send")()
        fail_first(run)

    assert play(style, handler).state == state


@pytest.mark.parametrize("fails", [False, True])
@pytest.mark.parametrize("kind", ["step", "effect"])
@pytest.mark.parametrize("how", WAYS)
def test_inputs_are_freed_with_their_run(style, how, kind, fails, caplog):
    customers = weakref.WeakSet()
    runs = []
    decorate = style.step if kind == "step" else functools.partial(style.effect, in_doubt="repeat")
    caplog.set_level(logging.CRITICAL, "tenure")  # A captured record would keep its traceback.

    def work(_):
        if fails:
            raise TimeoutError

    async def handler(run):
        runs.append(run)
        customers.add(customer := Person("ann"))
        with contextlib.suppress(TimeoutError):
            await carry(how, decorate, work, customer)()

    play(style, handler)
    gc.collect()
    assert not customers


def test_hold_offers_no_name_that_would_exempt_a_whole_collection(style):
    refund = style.effect(lambda order, lines: None, name="refund", key="order")

    async def handler(run):
        await refund(7, [{"usd": 20, "at": run.attempt}])
        fail_first(run)

    assert 'varies="lines.FIELD"' in play(style, handler).error


def test_hold_of_an_effect_without_a_key_names_the_input_that_differs(style):
    refund = style.effect(lambda order, login: None, name="refund")

    async def handler(run):
        await refund(7, {"user": "ann", "token": f"hunter{run.attempt}"})
        fail_first(run)

    error = play(style, handler).error
    assert "The two calls differ in login.token" in error
    assert "hunter" not in error


@pytest.mark.process
async def test_commands_name_the_input_that_makes_an_effect_new(address):
    @tenure.effect
    async def refund(order, login):
        pass

    async def handler(run):
        await refund(7, {"user": "ann", "token": f"hunter{run.attempt}"})
        fail_first(run)

    async with triggered(address, handler) as job:
        doubt = await job.doubt()
        shown = " ".join((await command("job", "held", job.name, address=address)).split())
        record = " ".join((await command("dedup", "get", doubt.key, address=address)).split())
    assert "The two calls differ in login.token" in shown
    assert record.count("The two calls differ in login.token") == 1
    assert "hunter" not in shown + record


@pytest.mark.process
async def test_advice_for_a_field_of_a_list_ends_the_hold(address, style):
    refunds = Log()
    clock = itertools.count()

    def deploy(amounts=(20, 20), **options):
        refund = style.effect(lambda order, lines: refunds.append(order), name="refund", key="order", **options)

        async def handler(run):
            await refund(7, [{"usd": amounts[run.attempt > 1], "at": next(clock)}])
            fail_first(run)

        return handler

    explored = tenure.testing.explore(style.handler(deploy()), effects={"refund": refunds}, faults=["crash"])
    (field,) = set(re.findall(r'pass varies="(.*?)" to its decorator', str(explored)))
    assert field == "lines.at"
    refunds.clear()

    releases = Log([deploy()])

    async def latest(run):
        await releases[-1](run)

    async with triggered(address, style.handler(latest)) as job:
        assert 'varies="lines.FIELD"' in (await job.doubt()).error
        releases.append(deploy(varies=field))
        await job.accept_new_path()
        await job.reaches("SUCCEEDED")
        assert refunds == [7]
        await job.client.trigger_job(job.name)
        await wait_for_successes(job, 2)
        assert refunds == [7, 7]
        releases.append(deploy((20, 50), varies=field))
        await job.client.trigger_job(job.name)
        (doubt,) = await wait_for_doubts(job)
        assert "another value of lines," in doubt.error
    assert refunds == [7, 7, 7]


def test_hold_shows_a_mistyped_field_beside_the_right_one(style):
    def play_with(varies):
        refund = style.effect(lambda number, order: None, name="refund", key="number", varies=varies)

        async def handler(run):
            await refund(7, {"usd": 20, "timestamp": run.attempt})
            fail_first(run)

        return play(style, handler)

    assert 'varies=["order.tiemstamp", "order.timestamp"]' in play_with("order.tiemstamp").error
    assert play_with(["order.tiemstamp", "order.timestamp"]).state == "succeeded"
