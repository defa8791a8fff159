"""`explore` with the decorators: the moving clock, rejections, unreadable responses and avoidable holds."""

from __future__ import annotations

import asyncio
import datetime as dt
import time
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from datetime import UTC, date, datetime
from time import strftime
from typing import Any
from unittest.mock import Mock

import pytest
import tenure
from tenure import testing
from tenure.testing import Exploration, explore
from tenure.testing._explore.scenario import Scenario
from tenure.testing._explore.world import World

CUSTOMERS = ["ann", "bob", "cy"]


@pytest.fixture
def outbox() -> list[Any]:
    return []


def sender(outbox: list[Any], *, asynchronous: bool = False, **options: Any) -> Any:
    def send(to: str, text: object = "") -> dict[str, str]:
        outbox.append(to)
        return {"id": to}

    async def send_async(to: str, text: object = "") -> dict[str, str]:
        await asyncio.sleep(1)
        return send(to)

    return tenure.effect(send_async if asynchronous else send, name="send", one_write=True, **options)


def kinds(result: Exploration) -> set[str]:
    return {problem.kind for problem in result.problems}


@tenure.step
def draft(customer: str) -> str:
    return uuid.uuid4().hex


@tenure.step
async def draft_async(customer: str) -> str:
    await asyncio.sleep(10 - 3 * CUSTOMERS.index(customer))
    return uuid.uuid4().hex


@pytest.mark.parametrize("workers", [0, 2, 3])
@pytest.mark.gate
def test_a_correct_plain_handler_passes(outbox: list[Any], workers: int) -> None:
    send = sender(outbox)

    def serve(customer: str) -> None:
        text = draft(customer)
        time.sleep(0.02 if workers == 3 and customer == "bob" else 0)
        send(customer, text)

    def handler(run: tenure.SyncRun) -> None:
        with ThreadPoolExecutor(workers or 1) as pool:
            list((pool.map if workers else map)(serve, CUSTOMERS))

    explore(handler, effects={"email": outbox}).assert_ok()


def test_bystander_thread_leaves_an_effect_its_entry(outbox):
    scenario = Scenario(World({"email": outbox}, (), None), (), (), TimeoutError)
    with ThreadPoolExecutor(1) as sending:
        effect = sending.submit(scenario.begin_effect, "key", "send", "send", blocking=True).result()
        sending.submit(outbox.append, "ann").result()
        scenario.observe()
        scenario._after_user_call()
        sending.submit(scenario.poll).result()
    assert [each.value for each in effect.events] == ["ann"]


@pytest.mark.parametrize("slots", [1, 3])
@pytest.mark.gate
def test_a_correct_concurrent_handler_passes(outbox: list[Any], slots: int) -> None:
    send = sender(outbox, asynchronous=True)

    async def handler(run: tenure.Run) -> None:
        semaphore = asyncio.Semaphore(slots)

        async def serve(customer: str) -> None:
            text = await draft_async(customer)
            await asyncio.sleep(len(customer) if slots > 1 else 0)
            async with semaphore:
                await send(customer, text)

        async with asyncio.TaskGroup() as group:
            for customer in CUSTOMERS:
                group.create_task(serve(customer))

    explore(handler, effects={"email": outbox}, interruptions=2, limit=60).assert_ok()


@pytest.mark.parametrize(
    ("options", "found"),
    [({}, {"held", "twice"}), ({"key": "to"}, {"held", "twice"}), ({"key": "to", "scope": "job"}, {"held"})],
)
@pytest.mark.gate
def test_shrinking_list_is_held_even_with_keys(outbox: list[Any], options: Any, found: set[str]) -> None:
    send = sender(outbox, **options)
    waiting = list(CUSTOMERS)

    def handler(run: tenure.SyncRun) -> None:
        for customer in list(waiting):
            send(customer)
            waiting.remove(customer)

    assert kinds(explore(handler, effects={"email": outbox}, state=[waiting])) == found


CLOCKS: dict[str, Callable[[], object]] = {
    "time": lambda: time.time() // 3600,
    "time_ns": lambda: time.time_ns() // (3600 * 10**9),
    "minute": lambda: time.strftime("%M"),
    "imported": lambda: strftime("%H"),
    "gmtime": lambda: time.gmtime().tm_yday,
    "now": lambda: datetime.now(UTC).hour,
    "module": lambda: dt.datetime.now().day,
    "today": lambda: date.today().day,
}


@pytest.mark.parametrize("clock", CLOCKS)
@pytest.mark.gate
def test_timestamp_in_arguments_causes_hold(outbox: list[Any], clock: str) -> None:
    send = sender(outbox)
    result = explore(lambda run: send("ann", CLOCKS[clock]()), effects={"email": outbox})
    assert (result.held, kinds(result)) == (["send"], {"held"})
    assert 'key="to", varies="text"' in str(result)


@pytest.mark.gate
def test_explore_finds_held_occurrences_in_tasks_and_threads(outbox: list[Any]) -> None:
    send = sender(outbox)
    send_async = sender(outbox, asynchronous=True)

    async def in_tasks(run: tenure.Run) -> None:
        await asyncio.gather(*(send_async(customer, date.today()) for customer in CUSTOMERS))

    def in_threads(run: tenure.SyncRun) -> None:
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(lambda customer: send(customer, date.today()), CUSTOMERS))

    for handler in (in_tasks, in_threads):
        assert kinds(explore(handler, effects={"email": outbox})) == {"held"}


def test_explore_restores_clock_and_keeps_deadlines_valid(outbox: list[Any]) -> None:
    def clocks() -> list[object]:
        return [time.time, time.strftime, strftime, vars(datetime)["now"], vars(date)["today"]]

    before = clocks()
    send = sender(outbox)

    def handler(run: tenure.SyncRun) -> None:
        assert run.remaining() > 0 and type(datetime.now()) is datetime
        send("ann", run.due)

    explore(handler, effects={"email": outbox}).assert_ok()
    assert clocks() == before


@pytest.mark.gate
@pytest.mark.parametrize(
    ("reaction", "fault", "found"),
    [
        ("chain", "rejection", set()),
        ("hide", "rejection", {"held"}),
        ("ignore", "rejection", {"never"}),
        ("not done", "rejection", set()),
        ("chain", "unreadable", set()),
        ("not done", "unreadable", {"twice"}),
    ],
)
@pytest.mark.parametrize("mocked", [False, True])
def test_explore_checks_error_handling_inside_effect(
    outbox: list[Any], mocked: bool, reaction: str, fault: Any, found: set[str]
) -> None:
    post = Mock(return_value=None) if mocked else outbox.append

    @tenure.effect(one_write=True)
    def send(to: str) -> None:
        try:
            post(to)
        except Exception as error:  # noqa: BLE001  the handling under test
            if reaction != "ignore":
                replacement = tenure.NotDone() if reaction == "not done" else RuntimeError()
                raise replacement from (error if reaction == "chain" else None)

    attempts = 1 if fault == "rejection" else 2  # An injected rejection does not use up an attempt.
    effects = {"email": post if mocked else outbox}
    result = explore(lambda run: send("ann"), effects=effects, faults=[fault], attempts=attempts)
    assert kinds(result) == found
    assert ("raise tenure.NotDone" in str(result)) == (found == {"held"})


@pytest.mark.parametrize("key", [None, "to"])
@pytest.mark.gate
def test_batch_that_collects_failures_passes(outbox: list[Any], key: str | None) -> None:
    send = sender(outbox, key=key)

    def handler(run: tenure.SyncRun) -> None:
        waiting = set(CUSTOMERS)
        for customer in CUSTOMERS:
            with suppress(Exception):
                send(customer)
                waiting.remove(customer)
        if waiting:
            raise RuntimeError("some are left")

    explore(handler, effects={"email": outbox}).assert_ok()


@pytest.mark.gate
def test_explore_finds_handler_that_needs_result_of_resolved_effect(outbox: list[Any]) -> None:
    send = sender(outbox)

    def handler(run: tenure.SyncRun) -> None:
        for to in CUSTOMERS:
            send(to)["id"]

    assert explore(handler, effects={"email": outbox}).never == ["email"]
    explore(handler, effects={"email": outbox}, faults=["crash", "timeout"]).assert_ok()


@pytest.mark.gate
def test_effect_argument_hidden_in_closure_is_reported(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        for to in CUSTOMERS:
            tenure.effect(lambda: outbox.append(to), name="send")()  # noqa: B023

    with pytest.raises(AssertionError, match="fails without any interruption"):
        explore(handler, effects={"email": outbox})


def test_run_reports_a_changed_path(outbox: list[Any]) -> None:
    send = sender(outbox)

    def handler(run: tenure.SyncRun) -> None:
        send("ann", run.attempt)
        run.checkpoint("sent")

    ended = testing.run(handler, crash_after=1, attempts=2)
    assert (ended.state, ended.in_doubt, outbox) == ("held", ("send",), ["ann"])


async def test_testing_run_replays_slow_tasks(outbox: list[Any]) -> None:
    @tenure.effect
    async def send(to: str) -> None:
        outbox.append(to)

    async def send_late() -> None:
        await asyncio.sleep(0.3)
        await send("ann")

    async def handler(run: tenure.Run) -> None:
        if run.attempt == 1:
            await send("ann")
            raise ValueError("no")
        await asyncio.gather(send("bob"), send_late())

    assert ((await testing.run(handler, attempts=2)).state, outbox) == ("succeeded", ["ann", "bob"])
