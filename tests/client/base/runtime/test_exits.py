"""``sys.exit`` in a task ends only its run or term. Elsewhere it ends the process, as usual."""

import argparse
import asyncio
import inspect
import os
import signal
import sys

import anyio
import pytest
import tenure
import tenure.testing
import uvloop
from tenure._base.runtime.host_process.exits import guard_tasks
from tenure.v1 import election_pb2

from tests.client.election.test_terms import ends
from tests.support.waiting import eventually


async def script(code):
    sys.exit(code)


async def exit_in_cleanup(code):
    try:
        asyncio.current_task().cancel()
        await asyncio.Event().wait()
    finally:
        sys.exit(code)


async def in_task_group(code):
    async with asyncio.TaskGroup() as group:
        group.create_task(script(code))


async def in_anyio_group(code):
    async with anyio.create_task_group() as group:
        group.start_soon(script, code)


def parse(code):
    argparse.ArgumentParser().parse_args(["--unknown" if code else "--help"])


WAYS = {
    "wait_for": lambda code: asyncio.wait_for(script(code), 30),
    "create_task": lambda code: asyncio.create_task(script(code)),
    "unread task": lambda code: asyncio.gather(script(code), return_exceptions=True),
    "cleanup": lambda code: asyncio.create_task(exit_in_cleanup(code)),
    "task group": in_task_group,
    "anyio group": in_anyio_group,
    "to_thread": lambda code: asyncio.to_thread(sys.exit, code),
    "anyio thread": lambda code: anyio.to_thread.run_sync(sys.exit, code),
    "argparse in gather": lambda code: asyncio.gather(asyncio.to_thread(parse, code)),
}
LOOPS = pytest.mark.parametrize("run_loop", [asyncio.run, uvloop.run], ids=["asyncio", "uvloop"])


@LOOPS
@pytest.mark.parametrize("code", [0, 2])
@pytest.mark.parametrize("way", WAYS)
def test_exit_in_task_fails_the_run(run_loop, way, code):
    async def handler(run):
        await WAYS[way](code)

    ended = run_loop(tenure.testing.run(handler))
    assert ended.state == "retrying"
    assert f"called sys.exit({code})" in ended.error


def awaiting_factory(loop, coroutine, **options):
    """Run the coroutine inside another one, as Sentry's AsyncioIntegration does."""

    async def traced():
        return await coroutine

    return asyncio.Task(traced(), loop=loop, **options)


def delegating_factory(loop, coroutine, **options):
    class Traced:
        def __await__(self):
            return (yield from coroutine.__await__())

    return awaiting_factory(loop, Traced(), **options)


EAGER = getattr(asyncio, "eager_task_factory", None)
NEEDS_EAGER = pytest.mark.skipif(EAGER is None, reason="eager tasks need Python 3.12")


@pytest.mark.parametrize("way", ["create_task", "cleanup", "anyio group"])
@pytest.mark.parametrize(
    ("run_loop", "factory"),
    [
        (asyncio.run, awaiting_factory),
        (asyncio.run, delegating_factory),
        (uvloop.run, awaiting_factory),
        pytest.param(asyncio.run, EAGER, marks=NEEDS_EAGER),
    ],
)
def test_exit_under_task_factory_fails_the_run(run_loop, way, factory):
    async def handler(run):
        asyncio.get_running_loop().set_task_factory(factory)
        assert await asyncio.create_task(asyncio.sleep(0, "result")) == "result"
        await WAYS[way](0)

    ended = run_loop(tenure.testing.run(handler))
    assert ended.state == "retrying"
    assert "called sys.exit(0)" in ended.error


@NEEDS_EAGER
async def test_anyio_still_starts_no_task_eagerly():
    started = []

    async def start():
        started.append(True)

    guard_tasks(lambda error: None)
    asyncio.get_running_loop().set_task_factory(EAGER)
    async with anyio.create_task_group() as group:
        group.start_soon(start)
        assert not started
    assert started


@pytest.mark.parametrize(("way", "state"), [(script, "succeeded"), (in_task_group, "retrying")])
def test_only_main_task_exits_for_a_plain_handler(way, state):
    assert tenure.testing.run(lambda run: asyncio.run(way(0))).state == state


@pytest.mark.process
async def test_other_run_survives_an_exit(address):
    agent = tenure.Agent("shop", address, slots=4)
    sending = asyncio.Event()
    go = asyncio.Event()
    options = {"owner": "a", "runbook_url": "https://wiki.example/a", "attempts_max": 1}

    @tenure.effect
    async def send():
        sending.set()
        await go.wait()
        return "sent"

    agent.job("exit-mail")(lambda run: send())
    agent.job("exit-script")(lambda run: WAYS["wait_for"]("no input"))
    for job in ("exit-mail", "exit-script"):
        await agent.apply_job(job, **options)
    async with agent.lifespan():
        mail = await agent.trigger_job("exit-mail")
        await sending.wait()
        with pytest.raises(tenure.TenureError, match="no input"):
            await agent.wait_for_result(await agent.trigger_job("exit-script"), timeout=60)
        go.set()
        assert await agent.wait_for_result(mail, timeout=60) == "sent"


@pytest.mark.parametrize("way", ["wait_for", "unread task", "task group", "to_thread"])
async def test_exit_in_task_fails_the_term(server, way):
    agent = tenure.Agent("exits", server.address)

    @agent.leader("poller")
    async def lead(lease):
        await WAYS[way](0)
        await asyncio.Event().wait()

    async with agent.lifespan():
        await eventually(lambda: ends(server))
    assert ends(server)[0] == election_pb2.TERM_END_FAILED


@LOOPS
def test_exit_outside_runs_ends_the_loop(run_loop):
    async def main():
        await asyncio.create_task(guarded(asyncio.sleep(0)))
        await asyncio.gather(script(3), return_exceptions=True)

    with pytest.raises(SystemExit):
        run_loop(main())


async def guarded(coroutine):
    guard_tasks(lambda error: None)
    await asyncio.gather(coroutine, return_exceptions=True)


def test_interrupt_and_signal_handler_end_the_loop():
    async def interrupt():
        raise KeyboardInterrupt

    async def receive_signal():
        signal.raise_signal(signal.SIGUSR1)

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(guarded(interrupt()))
    before = signal.signal(signal.SIGUSR1, lambda *_: sys.exit(0))
    try:
        with pytest.raises(SystemExit):
            asyncio.run(guarded(receive_signal()))
    finally:
        signal.signal(signal.SIGUSR1, before)


def test_forked_child_may_exit(monkeypatch):
    async def become_child():
        monkeypatch.setattr(os, "getpid", lambda: -1)
        sys.exit(3)

    with pytest.raises(SystemExit):
        asyncio.run(guarded(become_child()))


async def test_guarded_task_shows_its_own_coroutine():
    guard_tasks(lambda error: None)
    coroutine = script(1)
    task = asyncio.create_task(coroutine)
    assert inspect.iscoroutine(task.get_coro())
    assert "script()" in repr(task)
    task.cancel()
    await asyncio.wait([task])
    assert inspect.getcoroutinestate(coroutine) == inspect.CORO_CLOSED
