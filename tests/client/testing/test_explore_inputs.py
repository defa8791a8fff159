"""`explore` prints the ``varies=`` that a handler needs, and none for a healthy one."""

from __future__ import annotations

import asyncio
import functools
import itertools
import os
import socket
import tempfile
import time
import uuid
from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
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


@pytest.mark.parametrize("kind", ["service", "twin", "lazy"])
def test_only_a_service_may_differ_in_a_new_process(kind: str) -> None:
    send = tenure.effect(Mailer.send)
    mailers = [Mailer() for _ in range(2 if kind == "twin" else 0)]
    service = Mailer() if kind == "service" else None
    create = functools.cache(Mailer)
    result = crash(lambda run: send(service or (mailers[0] if mailers else create()), "ann", "", 0))
    assert result
    assert ('varies=["self.request", "self.sent"]' in str(result)) == (kind != "service"), result


def test_clocks_credentials_and_fakes_pass() -> None:
    class Desk:
        def __init__(self, question: str) -> None:
            self.question = question
            self.outbox = OUTBOX
            self.started = [time.time(), time.monotonic(), asyncio.get_running_loop().time()]
            self.api_key = uuid.uuid4().hex

        @tenure.effect(key="to")
        async def send(self, to: str, at: datetime, key: str) -> None:
            await asyncio.sleep(1)
            self.outbox.append(to)

    async def handler(run: tenure.Run) -> None:
        desk = Desk(run.payload.decode())
        for to in ("ann", "bob"):
            await desk.send(to, datetime.now(UTC), run.key(to))

    assert_clean(crash(handler, payload="Where is my parcel?", faults=["crash", "shutdown", "deferral"]))
