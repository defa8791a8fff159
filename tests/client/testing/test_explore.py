"""The rules of `explore`: what it interrupts, what counts afterwards, and what it prints."""

from __future__ import annotations

import asyncio
import itertools
import random
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any
from unittest.mock import Mock, create_autospec

import pytest
import tenure
from tenure._jobs.active_run import has_active_runs
from tenure.testing import explore

CUSTOMERS = ["ann", "bob", "cy"]


@pytest.fixture
def outbox() -> list[Any]:
    return []


def email(send: Callable[..., Any], **options: Any) -> Any:
    """Return the effect of a function that makes one write."""
    return tenure.effect(send, name="email", one_write=True, **options)


def test_explore_prints_shortest_failing_scenario(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        outbox.append("ann")
        run.checkpoint("sent")

    result = explore(handler, effects={"email": outbox}, faults=["crash"])
    assert result.problems[0].story == (
        "Attempt 1 starts.",
        "email('ann') happens.",
        "The process crashes after email('ann') has happened.",
        "Attempt 2 starts.",
        "email('ann') happens.",
        "The checkpoint sent is saved.",
        "The handler returns, and the occurrence succeeds.",
    )
    with pytest.raises(AssertionError, match=r"4 of 5 scenarios went wrong.\n\nTWICE: email\('ann'\) happened twice"):
        result.assert_ok()


@pytest.mark.gate
def test_long_scenario_omits_unrelated_effects(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        for number in range(20):
            email(outbox.append, in_doubt="repeat" if number == 9 else "raise")(number)

    (problem,) = explore(handler, effects={"email": outbox}, faults=["crash"]).problems
    assert problem.summary == "email(9) happened twice."
    assert len(problem.story) == 8


@pytest.mark.parametrize("fault", ["crash", "timeout", "deferral", "shutdown"])
@pytest.mark.parametrize("asynchronous", [False, True])
@pytest.mark.gate
def test_each_interruption_duplicates_unprotected_effect(outbox: list[Any], fault: Any, asynchronous: bool) -> None:
    @tenure.step
    def summarize() -> None: ...

    @tenure.step
    async def summarize_async() -> None: ...

    def handler(run: tenure.SyncRun) -> None:
        outbox.append("ann")
        summarize()

    async def async_handler(run: tenure.Run) -> None:
        outbox.append("ann")
        await summarize_async()

    result = explore(async_handler if asynchronous else handler, effects={"email": outbox}, faults=[fault])
    assert (result.twice, result.never) == (["email"], [])


def test_killed_run_may_stay_incomplete_and_its_cleanup_counts(outbox: list[Any]) -> None:
    async def handler(run: tenure.Run) -> None:
        for customer in CUSTOMERS:
            try:
                outbox.append(customer)
                await asyncio.sleep(60)
            except asyncio.CancelledError:
                outbox.append(customer)
                raise

    result = explore(handler, effects={"email": outbox}, faults=["kill"])
    assert (result.twice, result.never) == (["email"], [])


@pytest.mark.gate
@pytest.mark.parametrize("kind", ["list", "mock", "function"])
def test_effects_after_simulated_crash_are_ignored(outbox: list[Any], kind: str) -> None:
    send = Mock(return_value=None) if kind == "mock" else outbox.append

    def handler(run: tenure.SyncRun) -> None:
        try:
            email(send)("ann")
        except tenure.RecordUnknown:
            raise
        except BaseException:  # noqa: BLE001  the worst that a handler can do
            send("ann")

    source = {"list": outbox, "mock": send, "function": lambda: outbox}[kind]
    explore(handler, effects={"email": source}, faults=["crash"]).assert_ok()


def test_a_finally_block_cannot_save_progress_after_a_crash(outbox: list[Any]) -> None:
    sent: set[str] = set()

    def handler(run: tenure.SyncRun) -> None:
        if not sent and not run.last_checkpoint:
            try:
                outbox.append("ann")
            finally:
                sent.add("ann")
                run.checkpoint("sent")

    assert explore(handler, effects={"email": outbox}, state=[sent], faults=["crash"]).twice == ["email"]


def test_crash_before_unprotected_effect_loses_it(outbox: list[Any]) -> None:
    sent: set[str] = set()

    def handler(run: tenure.SyncRun) -> None:
        if not sent:
            sent.add("ann")
            outbox.append("ann")

    result = explore(handler, effects={"email": outbox}, state=[sent])
    assert (result.twice, result.never) == ([], ["email"])


@pytest.mark.parametrize("model", ["random", "scripted", "attempt"])
@pytest.mark.gate
def test_varying_effect_text_is_not_a_duplicate(outbox: list[Any], model: str) -> None:
    chance = random.Random(1)
    drafts = Mock(side_effect=(f"draft {number}" for number in itertools.count()))
    send = email(lambda text, to: outbox.append((text, to)), key="to", varies="text")

    def handler(run: tenure.SyncRun) -> None:
        for customer in CUSTOMERS:
            text = {"random": chance.choice("ab"), "scripted": drafts(), "attempt": f"{customer} {run.attempt}"}[model]
            send(text, customer)

    explore(handler, effects={"email": outbox, "model": drafts}, may_repeat=["model"]).assert_ok()


@pytest.mark.gate
def test_nondeterministic_recipients_are_tolerated(outbox: list[Any]) -> None:
    chance = random.Random(2)
    choose = tenure.step(lambda: chance.sample(CUSTOMERS, chance.randint(1, 3)), name="choose", varies="chance")
    send = email(lambda to: outbox.append((to, chance.random())), varies="chance")

    def handler(run: tenure.SyncRun) -> None:
        for customer in choose():
            send(customer)

    result = explore(handler, effects={"email": outbox}, keys={"email": lambda email: email[0]})
    result.assert_ok()
    assert "varies without any interruption" in str(result)


@pytest.mark.gate
def test_effect_keys_reveal_both_duplicated_and_lost_effects() -> None:
    send = create_autospec(lambda text: None, return_value=None)
    chance = random.Random(3)
    send_by_position = email(lambda position, text: send(text), key="position", varies="text")

    def handler(run: tenure.SyncRun) -> None:
        for position, customer in enumerate(["ann", "bob"] if run.attempt == 1 else ["bob", "ann"]):
            send_by_position(position, f"{customer} {chance.random()}")

    result = explore(handler, effects={"email": send}, keys={"email": lambda text: text.split()[0]})
    assert (result.twice, result.never) == (["email"], ["email"])


@pytest.mark.gate
def test_effects_in_handler_threads_are_explored(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        with ThreadPoolExecutor(3) as pool:
            list(pool.map(email(outbox.append), CUSTOMERS))

    explore(handler, effects={"email": outbox}).assert_ok()


@pytest.mark.gate
async def test_explore_works_in_event_loop_with_sync_tool(outbox: list[Any]) -> None:
    @tenure.effect(key="to", one_write=True)
    def send(to: str) -> None:
        outbox.append(to)

    async def handler(run: tenure.Run, customers: list[str]) -> None:
        await asyncio.gather(*(asyncio.to_thread(send, customer) for customer in customers))
        await run.checkpoint("done")

    explore(lambda run: handler(run, run.json()), effects={"email": outbox}, payload=[*CUSTOMERS, "ann"]).assert_ok()


@pytest.mark.gate
def test_two_interruptions_reveal_bug_in_recovery_code(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        email(outbox.append, in_doubt="raise" if run.attempt == 1 else "repeat")("ann")

    explore(handler, effects={"email": outbox}).assert_ok()
    assert explore(handler, effects={"email": outbox}, interruptions=2).twice == ["email"]


@pytest.mark.gate
def test_a_sample_depends_only_on_its_seed(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        for number in range(30):
            outbox.append(number)

    first, again, other = (explore(handler, effects={"email": outbox}, limit=5, seed=seed) for seed in (1, 1, 2))
    assert first == again
    assert first.problems != other.problems
    assert "5 scenarios (a sample with seed=1)" in str(first)
    assert explore(handler, effects={"email": outbox}).seed is None


@pytest.mark.gate
def test_timeout_error_type_is_configurable(outbox: list[Any]) -> None:
    class SlowError(Exception):
        pass

    @email
    def send(to: str) -> None:
        try:
            outbox.append(to)
        except SlowError as error:
            raise tenure.NotDone from error

    def handler(run: tenure.SyncRun) -> None:
        send("ann")

    explore(handler, effects={"email": outbox}).assert_ok()
    assert explore(handler, effects={"email": outbox}, timeout_error=SlowError).twice == ["email"]


@pytest.mark.gate
def test_a_call_that_a_mock_rejects_has_not_happened() -> None:
    send = Mock(side_effect=[ConnectionRefusedError(), None])

    def handler(run: tenure.SyncRun) -> None:
        email(send)("ann")

    explore(handler, effects={"email": send}).assert_ok()


@pytest.mark.gate
def test_a_handler_that_cannot_resume_is_reported(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        if run.last_checkpoint:
            raise ValueError("unreadable checkpoint")
        email(outbox.append)("ann")
        run.checkpoint("sent")

    (problem,) = explore(handler, effects={"email": outbox}).problems
    assert problem.summary == "The occurrence never succeeded."
    assert "unreadable checkpoint" in str(problem)


def test_explore_restores_test_objects() -> None:
    outbox = ["earlier"]
    page = Mock()
    stock = {"lamp": [1]}
    profile = sys.getprofile()

    def handler(run: tenure.SyncRun) -> None:
        with suppress(TimeoutError):
            outbox.append("ann")
        stock["lamp"].append(2)
        page()

    assert explore(handler, effects={"email": outbox, "page": page}, state=[stock]).twice == ["email", "page"]
    page("later")
    assert (outbox, page.call_count, stock, sys.getprofile()) == (["earlier"], 1, {"lamp": [1]}, profile)


def test_handler_assertion_fails_test_with_its_scenario(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        assert run.attempt == 1
        outbox.append("ann")

    with pytest.raises(AssertionError) as failure:
        explore(handler, effects={"email": outbox})
    assert "The process crashes" in failure.value.__notes__[0]


def test_exploration_without_effects_fails(outbox: list[Any]) -> None:
    with pytest.raises(AssertionError, match="none of the effects"):
        explore(lambda run: None, effects={"email": outbox})
    with pytest.raises(AssertionError, match=r"(?s)fails without any interruption.*ZeroDivisionError"):
        explore(lambda run: 1 / 0, effects={"email": outbox})
    queue = ["ann"]
    with pytest.raises(AssertionError, match="only in its first run"):
        explore(lambda run: queue and outbox.append(queue.pop()), effects={"email": outbox})
    with pytest.raises(AssertionError, match="no point"):
        explore(lambda run: outbox.append("ann"), effects={"email": outbox}, faults=["deferral"])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ({"effects": []}, "at least one"),
        ({"effects": {"email": lambda to: None}}, r"Mock\(wraps=function\)"),
        ({"effects": {"email": lambda: 3}}, "must return a list"),
        ({"keys": {"mail": str}}, "not one of: email"),
        ({"may_repeat": "email"}, "several names"),
        ({"faults": ["fire"]}, "not one of: crash"),
        ({"state": [3]}, "setup="),
        ({"limit": 0}, "at least 1"),
    ],
)
def test_bad_arguments_are_explained(arguments: dict[str, Any], message: str) -> None:
    with pytest.raises((TypeError, ValueError), match=message):
        explore(lambda run: None, **{"effects": {"email": []}, **arguments})


@pytest.mark.gate
def test_slow_effect_finishes_beside_a_deferral(outbox: list[Any]) -> None:
    @tenure.effect
    async def send() -> None:
        await asyncio.sleep(90)
        outbox.append("ann")

    async def poll(run: tenure.Run) -> None:
        await asyncio.sleep(1)
        if run.attempt == 1:
            raise tenure.NotNow("not yet")

    async def handler(run: tenure.Run) -> None:
        await asyncio.gather(send(), poll(run))

    explore(handler, effects={"send": outbox}, faults=["kill"]).assert_ok()


@pytest.mark.slow
def test_hung_step_beside_an_approval_is_given_up(outbox: list[Any]) -> None:
    @tenure.step
    async def watch(name: str) -> None:
        await asyncio.Future()

    @tenure.effect(approval=True)
    async def send() -> None:
        outbox.append("ann")

    async def handler(run: tenure.Run) -> None:
        watching = asyncio.ensure_future(watch("inbox"))
        await asyncio.sleep(1)
        await send()
        watching.cancel()

    explore(handler, effects={"send": outbox}, faults=["kill"]).assert_ok()


def test_tasks_stop_at_a_crash(outbox: list[Any]) -> None:
    @email
    async def send(to: str) -> None:
        try:
            await asyncio.sleep(len(to))
        finally:
            outbox.append(to)

    async def handler(run: tenure.Run) -> None:
        await asyncio.gather(*map(send, CUSTOMERS), return_exceptions=True)

    explore(handler, effects={"email": outbox}, faults=["crash"]).assert_ok()


@pytest.mark.gate
def test_an_effect_may_consist_of_other_effects(outbox: list[Any]) -> None:
    @tenure.effect(in_doubt="repeat")
    def email_team() -> None:
        for customer in CUSTOMERS:
            email(outbox.append)(customer)

    explore(lambda run: email_team(), effects={"email": outbox}).assert_ok()


def test_a_handler_may_reserve_and_spend(outbox: list[Any]) -> None:
    @email
    async def send(to: str) -> None:
        outbox.append(to)

    async def handler(run: tenure.Run) -> None:
        async with run.reserve(usd=1) as call:
            call.settle(usd=0.5)
        run.spend(tokens=10)
        await send("ann")

    explore(handler, effects={"email": outbox}).assert_ok()


@pytest.mark.gate
def test_a_deferral_may_name_a_limit(outbox: list[Any]) -> None:
    @email
    async def send(to: str) -> None:
        outbox.append(to)

    async def handler(run: tenure.Run) -> None:
        if run.attempt == 1:
            raise tenure.NotNow(after=30, limit="model")
        await send("ann")

    explore(handler, effects={"email": outbox}).assert_ok()


def test_a_mock_without_a_return_value_raises_no_alarm():
    send = Mock()
    explore(lambda run: email(send)(to="ann"), effects={"email": send}).assert_ok()


def test_the_handler_sees_the_zone_and_payload_of_its_job(outbox):
    seen = set()
    definition = {"owner": "a", "runbook_url": "https://a.example", "schedule": "0 7 * * *", "payload": {"a": 1}}

    @tenure.Agent("shop").job("digest", zone="Asia/Tokyo", **definition)
    def handler(run):
        seen.add((run.zone, run.due_local.strftime("%z"), run.json()["a"]))
        email(outbox.append)("ann")

    explore(handler, effects={"email": outbox}).assert_ok()
    assert seen == {("Asia/Tokyo", "+0900", 1)}


def test_failed_assertion_leaves_no_active_run(outbox: list[Any]) -> None:
    def handler(run: tenure.SyncRun) -> None:
        raise AssertionError("by the test")

    with pytest.raises(AssertionError, match="by the test"):
        explore(handler, effects={"email": outbox})
    assert not has_active_runs()


@pytest.mark.gate
@pytest.mark.parametrize("is_async", [False, True])
def test_hand_over_finds_a_rolled_back_effect(is_async: bool) -> None:
    bookings: list[int] = []

    @tenure.effect(key="invoice", varies="write")
    def book(write: Any, invoice: int) -> None:
        write(invoice)

    def handle(run: object) -> None:
        uncommitted: list[int] = []
        for invoice in (1, 2):
            book(lambda each: uncommitted.extend([each]), invoice)
        bookings.extend(uncommitted)

    async def handle_async(run: object) -> None:
        await asyncio.gather(asyncio.to_thread(handle, run), return_exceptions=True)

    found = explore(handle_async if is_async else handle, effects={"booking": bookings}, faults=["hand_over"])
    assert found.never == ["booking"]
    assert "The run is handed over before book." in found.problems[0].story
