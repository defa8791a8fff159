"""A signal and its copies are one request to stop, and a discarded signal handler is reported."""

import asyncio
import signal
import sys
import threading
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import tenure
import uvloop
from tenure._base import stop_window
from tenure._base.runtime import signals
from tenure._base.runtime.host_process import exit_hook
from tenure._base.runtime.signals import handle_signals

from tests.support.waiting import eventually

BOTH = (signal.SIGTERM, signal.SIGINT)


@pytest.fixture(autouse=True)
def clock(monkeypatch):
    clock = SimpleNamespace(now=0.0, monotonic=lambda: clock.now)
    monkeypatch.setattr(stop_window, "time", clock)
    monkeypatch.setattr(signals, "_signals", signals._Signals())
    before = [signal.signal(signal.SIGTERM, signal.SIG_DFL), signal.signal(signal.SIGINT, signal.default_int_handler)]
    yield clock
    for number, handler in zip(BOTH, before, strict=True):
        signal.signal(number, handler)


def is_passed_on(clock, now):
    clock.now = now
    try:
        signal.raise_signal(signal.SIGINT)
    except KeyboardInterrupt:
        return True
    return False


def test_two_requests_are_handled_and_the_third_passed_on(clock):
    requests = []
    with handle_signals(lambda _: requests.append(clock.now), *BOTH):
        assert [now for now in (0, 0, 0.4, 0.6, 1.0, 1.2) if is_passed_on(clock, now)] == [1.2]
    assert requests == [0, 0.6]


def test_copy_after_a_quick_shutdown_is_dropped(clock):
    with handle_signals(Mock(), *BOTH):
        assert not is_passed_on(clock, 0)
    assert not is_passed_on(clock, 0.4)
    assert is_passed_on(clock, 0.6)
    assert [signal.getsignal(each) for each in BOTH] == [signal.SIG_DFL, signal.default_int_handler]


def test_work_after_a_stop_handles_signals_again(clock, caplog):
    listener = Mock()

    async def work(lasts_s):
        with handle_signals(listener, *BOTH):
            signal.raise_signal(signal.SIGINT)
            clock.now += lasts_s

    asyncio.run(work(0))
    asyncio.run(work(1))
    assert listener.call_count == 2
    assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    assert not caplog.text


def test_copy_during_the_exit_cancels_nothing(monkeypatch):
    ended = Mock(wait=Mock(side_effect=[SystemExit, None]), is_set=lambda: ended.wait.call_count == 2)
    shutdown = exit_hook.Shutdown(Mock(), Mock(), ended)
    monkeypatch.setattr(exit_hook, "_shutdowns", {shutdown: Mock()})
    monkeypatch.setattr(exit_hook, "_exiting", threading.Event())
    exit_hook._stop_all(is_hurried=False)
    assert (shutdown.start.call_count, shutdown.cancel.call_count, ended.is_set()) == (1, 0, True)


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("through_loop", [False, True])
def test_discarded_handlers_warn_once(run, through_loop, caplog):
    async def poll():
        install = asyncio.get_running_loop().add_signal_handler if through_loop else signal.signal
        with handle_signals(Mock(), *BOTH):
            for number in BOTH:
                install(number, print)
            (message,) = caplog.messages
            assert f"SIGTERM was replaced in poll ({__file__}" in message

    run(poll())


@pytest.mark.parametrize("puts_back", [False, True])
def test_kept_handler_works_without_a_warning(puts_back, caplog):
    listener = Mock()
    with handle_signals(listener, *BOTH):
        kept = [signal.signal(signal.SIGTERM, lambda number, _: kept[0](number, None))]
        if puts_back:
            signal.signal(signal.SIGTERM, kept.pop())
        signal.raise_signal(signal.SIGTERM)
    assert (listener.call_count, caplog.text) == (1, "")


async def test_host_of_a_lifespan_may_take_signals_but_no_handler(server, caplog):
    agent = tenure.Agent("bot", server.address)

    @agent.job("digest")
    async def digest(run):
        signal.signal(signal.SIGTERM, print)

    async with agent.lifespan():
        await eventually(lambda: server.served)
        signal.signal(signal.SIGINT, print)
        assert "was replaced" not in caplog.text
        await server.until_reported(server.assign("s1"))
        assert "SIGTERM was replaced in digest" in caplog.text


DOUBLED = """
import signal, sys, types, tenure
from tenure._base import stop_window
stop_window.time = types.SimpleNamespace(monotonic=lambda: 0)
address, kind = sys.argv[1:]

def handler(run):
    print("begun", flush=True)
    input()
    return "cancelled" if run.wait_cancelled(1) else "done"

if kind == "agent":
    agent = tenure.Agent("a", address)
    agent.job("digest")(handler)
    agent.run()
else:
    if kind == "own handler":
        signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    with tenure.connect_sync(address) as client:
        client.job("digest")(handler)
        client.work()
signal.raise_signal(signal.SIGTERM)
"""


@pytest.mark.process
@pytest.mark.parametrize("kind", ["agent", "sync", "own handler"])
async def test_doubled_signal_lets_the_run_finish(server, kind):
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", DOUBLED, server.address, kind, stdin=pipe, stdout=pipe
    )
    try:
        await eventually(lambda: server.served, 60)
        run = server.assign("s1")
        assert await asyncio.wait_for(process.stdout.readline(), 60) == b"begun\n"
        process.terminate()
        await eventually(lambda: server.served[-1][2] == 0, 60)
        process.terminate()
        await asyncio.wait_for(process.communicate(b"\n"), 60)
        assert ((await server.until_reported(run))[1].result, process.returncode) == (b"done", 0)
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()
