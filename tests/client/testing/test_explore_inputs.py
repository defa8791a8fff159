"""`explore` prints the ``varies=`` that a handler needs, and none for a healthy one."""

from __future__ import annotations

import ast
import asyncio
import functools
import itertools
import os
import re
import socket
import tempfile
import time
import uuid
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from tenure._base.runtime.drivers import IN_THREAD, run_blocking
from tenure._models.loops.loop import Framework, Loop
from tenure._models.loops.tools import Kind, read_varies
from tenure.testing import Exploration, explore

pytestmark = pytest.mark.gate

OUTBOX: list[object] = []
COUNTER = itertools.count()
WORKER = str(uuid.uuid4())
model = Mock(return_value="Your invoice is overdue")


def crash(handler: Callable[[Any], Any], **options: Any) -> Exploration:
    return explore(handler, effects={"email": OUTBOX}, **{"faults": ["crash"]} | options)


def sender(**options: Any) -> Any:
    return tenure.effect(lambda to, text: OUTBOX.append(to), name="send", **options)


def assert_clean(result: Exploration) -> None:
    assert result and "varies" not in str(result), result


def follow_advice(play: Callable[..., Exploration], expected: str) -> Exploration:
    """Check that the only advice has the ``expected`` options, and that those are enough. Return the first result."""
    result = play()
    assert set(re.findall(r"If that is harmless, pass (.*?) to (?:its decorator|the adapter)", str(result))) == {
        expected
    }, result
    assert_clean(play(**{name: ast.literal_eval(each) for name, each in re.findall(r'(\w+)=(\[.*?]|".*?")', expected)}))
    return result


@tenure.data
class Mailer:
    def __init__(self) -> None:
        self.request = uuid.uuid4().hex
        self.sent = 0

    def send(self, to: str, text: str, number: int) -> None:
        OUTBOX.append(to)
        self.sent += 1

    def draft(self, to: str) -> str:
        self.sent += 1
        return "text"


@pytest.mark.parametrize("has", [[], ["text"], ["number", "self.request", "self.sent", "text"]], ids=len)
def test_all_inputs_of_an_effect_are_named_at_once(has: list[str]) -> None:
    send = tenure.effect(Mailer.send, key="to", varies=has)

    def handler(run: tenure.SyncRun) -> None:
        mailer = Mailer()
        for to in ("ann", "bob"):
            send(mailer, to, uuid.uuid4().hex if to == "bob" else "", next(COUNTER))

    result = crash(handler)
    if len(has) == 4:
        assert_clean(result)
    else:
        (problem,) = result.problems
        assert (problem.kind, problem.effect) == ("held", "Mailer.send")
        assert 'pass varies=["number", "self.request", "self.sent", "text"] to its decorator' in problem.hint


def test_later_function_is_not_hidden_by_a_hold() -> None:
    send = sender(key="to")
    book = tenure.effect(lambda order, at: None, name="book", key="order")
    result = crash(lambda run: [send("ann", next(COUNTER)), book(7, run.attempt)])
    assert result.held == ["book", "send"]


@pytest.mark.parametrize("varies", [(), "path"], ids=bool)
def test_step_that_only_runs_again_is_reported(varies: Any) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with tempfile.TemporaryDirectory() as path:
            send("ann", tenure.step(lambda: str(Path(path).exists()), name="render", varies=varies)())

    send = sender()
    result = crash(handler)
    assert (result.twice, 'varies="path"' in str(result)) == (([], False) if varies else (["render"], True))


def test_counter_of_a_step_is_reported() -> None:
    draft, send = tenure.step(Mailer.draft), sender()
    result = crash(lambda run: send("ann", draft(Mailer(), "ann")))
    assert result.held == ["Mailer.draft"]
    assert 'varies=["self.request", "self.sent"]' in str(result)


def test_lost_total_does_not_blame_its_reader() -> None:
    send = sender(key="to")

    def handler(run: tenure.SyncRun) -> None:
        amounts: list[int] = []
        tenure.step(lambda: amounts.append(100), name="add")()
        send("ann", sum(amounts))

    (problem,) = crash(handler).problems
    assert 'varies="amounts"' in problem.hint and "return data instead" in problem.hint


def test_effect_without_a_key_is_given_one() -> None:
    def play(send: Any) -> Exploration:
        return crash(lambda run: [send(to, next(COUNTER)) for to in ("ann", "bob")])

    (problem,) = play(sender()).problems
    assert 'pass key="to", varies="text" to' in problem.hint
    assert_clean(play(sender(key="to", varies="text")))


def test_step_without_a_key_gets_a_note() -> None:
    draft, send = tenure.step(lambda to, request: "text", name="draft"), sender()
    result = crash(lambda run: send("ann", draft("ann", next(COUNTER))))
    assert result and 'key="to", varies="request"' in str(result)


@pytest.mark.parametrize("each_run", [1, 3])
def test_other_customer_is_not_called_harmless(each_run: int) -> None:
    waiting, send = ["ann", "bob", "cy"], sender()

    def handler(run: tenure.SyncRun) -> None:
        for to in waiting[:each_run]:
            send(to, "hello")
            waiting.remove(to)

    result = crash(handler, state=[waiting])
    assert result.held == ["send"] and 'varies="' not in str(result)


def test_approval_that_would_be_asked_forever_is_reported() -> None:
    send = tenure.effect(Mailer.send, approval=True, varies="self.sent")
    result = crash(lambda run: send(Mailer(), "ann", "", 0))
    assert 'varies=["self.request", "self.sent"]' in result.problems[0].hint


@pytest.mark.parametrize(("scope", "held"), [("occurrence", []), ("job", ["send"])])
def test_stored_text_differs_in_the_next_occurrence(scope: str, held: list[str]) -> None:
    draft, send = tenure.step(lambda: next(COUNTER), name="draft"), sender(key="to", scope=scope)
    assert crash(lambda run: send("ann", draft()), faults=["crash", "next_occurrence"]).held == held


ONLY_IN_PRODUCTION = {
    "model": model,
    "id": lambda: WORKER,
    "process": lambda: f"worker-{os.getpid()}",
    "host": socket.gethostname,
    "path": lambda: Path(tempfile.gettempdir(), "tmpx1y2"),
}


@pytest.mark.parametrize("key", [None, "to"])
@pytest.mark.parametrize("value", ONLY_IN_PRODUCTION)
def test_input_that_varies_only_in_production_gets_a_note(value: str, key: str | None) -> None:
    read, send = ONLY_IN_PRODUCTION[value], sender(key=key)
    result = crash(lambda run: send("ann", read()))
    assert result and ('pass varies="text"' if key else 'pass key="to", varies="text"') in str(result)
    store = tenure.step(lambda: read(), name="store")  # noqa: PLW0108  a mock has no signature
    assert_clean(crash(lambda run: send("ann", f"Here is some news: {store()}")))


@pytest.mark.parametrize("is_lazy", [False, True])
def test_counter_of_the_process_is_named(is_lazy: bool) -> None:
    def play(**options: Any) -> Exploration:
        send, create = tenure.effect(Mailer.send, **options), functools.cache(Mailer)
        service = None if is_lazy else create()
        return crash(lambda run: send(service or create(), "ann", "", 0))

    follow_advice(play, 'varies=["self.request", "self.sent"]')


@dataclass
class Order:
    customer: str
    extra: dict[str, object] = field(default_factory=dict)

    def ship(self) -> None:
        OUTBOX.append(self.customer)


def ship(order: Order) -> None:
    order.ship()


# Each has the name of a field, and a function that makes its value.
CLOCKS: dict[str, tuple[str, Callable[[], object]]] = {
    "seconds": ("at", lambda: time.time()),  # noqa: PLW0108  `explore` replaces that function
    "milliseconds": ("at", lambda: int(time.time() * 1000)),
    "datetime": ("at", lambda: datetime.now(UTC)),
    "text": ("at", lambda: datetime.now(UTC).isoformat()),
    "expiry": ("until", lambda: time.time() + 3_600),
    "uptime": ("at", lambda: round(time.monotonic(), 6) + 1e-7),
}
CREDENTIALS: dict[str, tuple[str, Callable[[], object]]] = {
    "name": ("_api_key", lambda: "fake"),
    "header": ("headers", lambda: {"X-Api-Key": "fake"}),
    "address": ("database", lambda: "postgres://shop:fake@db/shop"),
}


@pytest.mark.parametrize("key", [None, lambda order: order.customer], ids=["no key", "key"])
@pytest.mark.parametrize(("function", "root"), [(ship, "order"), (Order.ship, "self")], ids=["argument", "self"])
@pytest.mark.parametrize("make", [CLOCKS["datetime"][1], COUNTER.__next__], ids=["clock", "counter"])
def test_changing_field_is_named(make: Any, function: Any, root: str, key: Any) -> None:
    def play(**options: Any) -> Exploration:
        send = tenure.effect(function, key=key, **options)
        return crash(lambda run: [send(Order(to, {"stamp": make()})) for to in ("ann", "bob")])

    assert follow_advice(play, f'varies="{root}.extra.stamp"').held == [function.__qualname__]


@pytest.mark.parametrize("kind", [*CLOCKS, *CREDENTIALS])
def test_clock_or_credential_of_the_process_gets_a_note(kind: str) -> None:
    name, make = (CLOCKS | CREDENTIALS)[kind]
    order = Order("ann", {name: make()})

    def play(**options: Any) -> Exploration:
        send = tenure.effect(Order.ship, **options)
        return crash(lambda run: send(order))

    inner = ".X-Api-Key" if kind == "header" else ""
    result = follow_advice(play, f'varies="self.extra.{name}{inner}"')
    assert result and ("from the clock" if kind in CLOCKS else "is a credential") in str(result)
    assert "fake" not in str(result)


def test_captured_credential_gets_a_note() -> None:
    def play(token: str = "fake", **options: Any) -> Exploration:
        send = tenure.effect(lambda to: OUTBOX.append([to, token]), name="send", **options)
        return crash(lambda run: send("ann"))

    assert follow_advice(play, 'varies="token"')


def test_other_customer_in_a_field_is_not_called_harmless() -> None:
    waiting, send = ["ann", "bob"], tenure.effect(ship)

    def handler(run: tenure.SyncRun) -> None:
        send(Order(waiting[0], {"at": time.time()}))
        del waiting[0]

    result = crash(handler, state=[waiting])
    assert result.held == ["ship"] and "customer" not in result.problems[0].hint


def test_constant_data_and_stored_clocks_pass() -> None:
    catalog = [f"item{each}" for each in range(1_000)]
    first, second, third = 1, 2, 3
    add = lambda: first + second + third  # noqa: E731
    constants = {"logo": b"png", "input_token": 7, "rate": 1 / 3, "since": datetime(2020, 1, 1, tzinfo=UTC)}
    send = tenure.effect(lambda order: OUTBOX.append([catalog[0], add()]), name="send", key=lambda _: "only")
    now = tenure.step(lambda: datetime.now(UTC), name="now")
    seconds = tenure.step(CLOCKS["seconds"][1], name="seconds")
    assert_clean(crash(lambda run: send(Order(run.key("ann"), {"at": [now(), seconds()], **constants}))))


def test_clocks_and_credentials_are_named_but_no_fakes() -> None:
    @tenure.data
    class Desk:
        def __init__(self, question: str) -> None:
            self.question = question
            self.outbox = OUTBOX
            self.started = [time.time(), time.monotonic(), asyncio.get_running_loop().time()]
            self.api_key = uuid.uuid4().hex

        async def send(self, to: str, at: datetime, key: str) -> None:
            await asyncio.sleep(1)
            self.outbox.append(to)

    def play(**options: Any) -> Exploration:
        send = tenure.effect(Desk.send, key="to", **options)

        async def handler(run: tenure.Run) -> None:
            desk = Desk(run.payload.decode())
            for to in ("ann", "bob"):
                await send(desk, to, datetime.now(UTC), run.key(to))

        return crash(handler, payload="Where is my parcel?", faults=["crash", "shutdown", "deferral"])

    assert not follow_advice(play, 'varies=["at", "self.api_key", "self.started"]')


# ---- agent loops -----------------------------------------------------------------------------------------------------


@tenure.data
class Session:
    def __init__(self, customer: str, **fields: object) -> None:
        self.customer = customer
        vars(self).update(fields)


def run_agent(deps: object, varies: Any, request: int = 0) -> None:
    def send() -> None:
        OUTBOX.append(request)

    loop = Loop.start(Framework(), "desk", ["hello"], deps, state={"deps": deps}, varies=read_varies(varies))
    assert loop is not None
    run_blocking(loop.turn(IN_THREAD, str, "", built=""))
    run_blocking(loop.tool(IN_THREAD, 0, "send", {}, Kind.EFFECT, send, str, function=send))


@pytest.mark.parametrize("name", ["stamp", "_stamp"])
@pytest.mark.parametrize("make", [CLOCKS["text"][1], COUNTER.__next__], ids=["clock", "counter"])
def test_changing_dependency_is_named_for_the_adapter(make: Any, name: str) -> None:
    def play(varies: Any = ()) -> Exploration:
        return crash(lambda run: [run_agent(Session(to, **{name: make()}), varies) for to in ("ann", "bob")])

    result = follow_advice(play, f'varies="deps.{name}"')
    assert result.held == ["the agent 'desk'"] and "to the adapter" in result.problems[0].hint


def test_adapter_gets_one_line_for_dependencies_and_tools() -> None:
    deps = Session("ann", token="fake")

    def play(varies: Any = ()) -> Exploration:
        return crash(lambda run: run_agent(deps, varies, next(COUNTER)))

    assert follow_advice(play, 'varies=["deps.token", "request"]').held == ["send"]


# ---- undeclared objects ----------------------------------------------------------------------------------------------


class Wallet:
    """It has no mark."""


@tenure.effect(key="to")
def pay(to: str, wallet: Wallet) -> None:
    OUTBOX.append(to)


def pay_at_once(run: tenure.SyncRun) -> None:
    pay("ann", Wallet())


def hide_rejection(run: tenure.SyncRun) -> None:
    with suppress(Exception):
        pay_at_once(run)


@pytest.mark.parametrize("handler", [pay_at_once, hide_rejection])
def test_undeclared_object_fails_as_in_production(handler: Any) -> None:
    OUTBOX.clear()
    ended = tenure.testing.run(handler)
    assert ended.state != "succeeded" and not OUTBOX
    with pytest.raises(AssertionError, match="fails without any interruption") as raised:
        crash(handler)
    for text in (ended.error, str(raised.value)):
        assert all(each in text for each in ("tenure.data(Wallet)", "tenure.resource(Wallet)", 'varies="wallet"'))


def test_undeclared_object_of_a_fallback_is_reported() -> None:
    def handler(run: tenure.SyncRun) -> None:
        try:
            send("ann", "")
        except Exception:  # noqa: BLE001
            pay_at_once(run)

    post = Mock(return_value=None)
    send = tenure.effect(lambda to, text: post(to), name="send", one_write=True)
    result = explore(handler, effects={"email": post}, faults=["rejection"])
    assert not result and "tenure.data(Wallet)" in str(result)


@dataclass
class Line:
    usd: int
    at: object


@pytest.mark.parametrize(
    ("build", "name"),
    [
        (lambda at: [Line(20, at), Line(5, at)], "order.at"),
        (lambda at: [{"usd": 20, "extra": {"at": at}}], "order.extra.at"),
        (lambda at: {"7": Line(20, at)}, "order.at"),
        (lambda at: {"usd": 20, "X-Request-Id": at}, "order.X-Request-Id"),
        (lambda at: {f"line_{number}": 20 for number in range(99)} | {"at": at}, "order.at"),
    ],
)
@pytest.mark.parametrize("read", [time.time_ns, COUNTER.__next__], ids=["clock", "counter"])
def test_advice_exempts_no_amount_beside_the_field_that_varies(build: Any, name: str, read: Any) -> None:
    def play(**options: Any) -> Exploration:
        refund = tenure.effect(lambda to, order: OUTBOX.append(to), name="refund", key="to", **options)
        return crash(lambda run: refund("ann", build(read())))

    follow_advice(play, f'varies="{name}"')


def test_timestamp_of_a_message_is_named() -> None:
    def play(**options: Any) -> Exploration:
        ask = tenure.step(lambda messages: "ann", name="ask", **options)
        send = sender(key="to")
        return crash(lambda run: send(ask([{"content": "Hello", "extra": {"timestamp": time.time_ns()}}]), ""))

    follow_advice(play, 'varies="messages.extra.timestamp"')
