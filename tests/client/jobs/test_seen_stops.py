"""A handler, step or effect that has seen a stop does not succeed. One that has not seen it does."""

from __future__ import annotations

import asyncio
import contextvars
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

import pytest
import tenure
from tenure import testing
from tenure._api.run import state_of
from tenure._session.connection import causes

from tests.support.waiting import eventually, wait_until

SAW = "returned after it saw a stop"


def deploy(run: tenure.Run) -> None:
    """Cancel the first attempt as the end of a shutdown does, without looking at the run."""
    if run.attempt == 1:
        state = state_of(run)
        state.connection.io_thread.post(state.cancel, causes.STOPPED)
        wait_until(state.cancel_event.is_set)


async def be_cancelled(run: tenure.Run) -> None:
    if run.attempt == 1:
        deploy(run)
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


def swallow(call: Callable[[], object]) -> None:
    with suppress(tenure.RunEnded):
        call()


def in_thread(work: Callable[[], object]) -> None:
    thread = threading.Thread(target=work)
    thread.start()
    thread.join()


def in_pool(work: Callable[[], object]) -> None:
    with ThreadPoolExecutor(1) as pool:
        pool.submit(work)


LOOKS: dict[str, Callable[[Any], object]] = {
    "cancelled": lambda run: run.cancelled,
    "valid": lambda run: run.valid,
    "remaining": lambda run: run.remaining(),
    "safe_until": lambda run: run.safe_until,
    "wait_cancelled": lambda run: run.wait_cancelled(0),
    "interrupt_cause": lambda run: run.interrupt_cause,
    "raise_if_cancelled": lambda run: swallow(run.raise_if_cancelled),
    "reserve": lambda run: swallow(lambda: run.reserve(usd=0).__enter__().settle(usd=0)),
    "thread": lambda run: in_thread(lambda: run.cancelled),
    "pool": lambda run: in_pool(lambda: run.cancelled),
}
each_look = pytest.mark.parametrize("look", LOOKS.values(), ids=LOOKS)


@each_look
def test_handler_that_saw_the_stop_runs_again(look: Any) -> None:
    def handler(run: tenure.SyncRun) -> int:
        deploy(run)
        look(run)
        return run.attempt

    assert SAW in testing.run(handler).error
    assert testing.run(handler, attempts=2).json() == 2


@each_look
def test_handler_that_looked_earlier_succeeds(look: Any) -> None:
    def handler(run: tenure.SyncRun) -> None:
        look(run)
        deploy(run)
        assert "cancelled" in repr(run)

    assert testing.run(handler).state == "succeeded"


def test_exit_after_a_stop_is_no_success() -> None:
    def handler(run: tenure.SyncRun) -> None:
        deploy(run)
        if run.cancelled:
            sys.exit(0)

    assert SAW in testing.run(handler).error


def test_swallowed_rejection_of_a_checkpoint_is_a_stop() -> None:
    def handler(run: tenure.SyncRun) -> None:
        run.checkpoint(1)
        swallow(lambda: run.checkpoint(2))

    assert testing.run(handler, kill_after=1).state == "stopped"


@pytest.mark.parametrize("uncancels", [False, True])
@pytest.mark.parametrize("wrap", [lambda function: function, tenure.step], ids=["handler", "step"])
async def test_swallowed_cancellation_needs_uncancel(wrap: Any, uncancels: bool) -> None:
    async def work(run: tenure.Run) -> int:
        await be_cancelled(run)
        if uncancels and (task := asyncio.current_task()):
            task.uncancel()
        return run.attempt

    async def handler(run: tenure.Run) -> Any:
        return await wrap(work)(run)

    assert (await testing.run(handler, attempts=2)).json() == (1 if uncancels else 2)


async def test_own_timeout_is_no_stop() -> None:
    async def handler(run: tenure.Run) -> None:
        async with asyncio.timeout(0):
            with suppress(asyncio.CancelledError):
                await asyncio.Event().wait()

    assert (await testing.run(handler)).state == "succeeded"


@each_look
def test_partial_result_of_a_step_is_not_replayed(look: Any) -> None:
    @tenure.step
    def work(run: tenure.SyncRun) -> int:
        deploy(run)
        look(run)
        return run.attempt

    assert testing.run(work, attempts=2).json() == 2


async def test_step_that_never_looked_is_stored() -> None:
    @tenure.step
    def work(run: tenure.Run) -> int:
        deploy(run)
        return run.attempt

    @tenure.step
    async def wait(run: tenure.Run) -> None:
        await eventually(lambda: run.attempt > 1)

    async def handler(run: tenure.Run) -> int:
        result, _ = await asyncio.gather(asyncio.to_thread(work, run), wait(run))
        return result

    ended = await testing.run(handler, attempts=2)
    assert (ended.attempts, ended.json()) == (2, 1)


@each_look
@pytest.mark.parametrize("options", [{}, {"one_write": True}, {"in_doubt": "repeat"}], ids=str)
def test_effect_that_saw_the_stop_is_not_done(look: Any, options: dict[str, Any]) -> None:
    @tenure.effect(**options)
    def send(run: tenure.SyncRun) -> int:
        deploy(run)
        look(run)
        return run.attempt

    ended = testing.run(send, attempts=2)
    expected = ("succeeded", (), 2) if "in_doubt" in options else ("held", ("send",), None)
    assert (ended.state, ended.in_doubt, ended.json()) == expected


def test_look_beside_an_effect_leaves_it_done() -> None:
    @tenure.effect
    def send(run: tenure.SyncRun) -> int:
        deploy(run)
        in_thread(lambda: outside[-1].run(lambda: run.cancelled))
        return run.attempt

    def handler(run: tenure.SyncRun) -> int:
        outside.append(contextvars.copy_context())
        return send(run)

    outside: list[contextvars.Context] = []
    ended = testing.run(handler, attempts=2)
    assert (ended.attempts, ended.json()) == (2, 1)


@pytest.mark.parametrize("looks", [False, True])
def test_idempotent_function_counts_only_its_own_look(looks: bool) -> None:
    with testing.cluster(), tenure.connect_sync() as client:

        @client.idempotent(key=lambda: "charge", on_owner_loss="retry")
        def charge() -> int:
            if looks:
                LOOKS["cancelled"](runs[-1])
            return runs[-1].attempt

        def handler(run: tenure.SyncRun) -> int:
            runs.append(run)
            deploy(run)
            LOOKS["cancelled"](run)
            return charge()

        runs: list[tenure.SyncRun] = []
        assert testing.run(handler, attempts=2).json() == (2 if looks else 1)


def test_explore_repeats_a_loop_that_left_early() -> None:
    sent: list[int] = []

    @tenure.effect
    def send(item: int) -> None:
        sent.append(item)

    def handler(run: tenure.SyncRun) -> None:
        for item in range(3):
            if not run.cancelled:
                send(item)

    testing.explore(handler, effects={"send": sent}, faults=["shutdown"]).assert_ok()


@pytest.mark.process
def test_command_that_a_service_manager_stopped_is_not_returned() -> None:
    script = "trap 'exit 0' TERM; kill -TERM $PPID $$; sleep 600"

    def handler(run: tenure.SyncRun) -> int:
        swallow(lambda: run.command(["sh", "-c", script if run.attempt == 1 else "true"], check=True))
        return run.attempt

    assert testing.run(handler, attempts=2).json() == 2
