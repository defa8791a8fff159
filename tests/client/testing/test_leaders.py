"""`run_leader`, as a user's plain tests call it."""

import asyncio
import functools
import io
import subprocess
import sys
import threading
from contextlib import redirect_stdout, suppress

import pytest
import tenure
from tenure import testing

from tests.docs.page import block


async def coroutine(events, lease):
    try:
        while True:
            events.append(lease.token)
            lease.heartbeat()
            await asyncio.sleep(600)
    finally:
        await asyncio.sleep(600)
        events.append(lease.valid)


def plain(events, lease):
    while not lease.wait_cancelled(600):
        events.append(lease.token)
        lease.heartbeat()
    events.append(lease.valid)


both = pytest.mark.parametrize("kind", [coroutine, plain])


def leader(kind, events, heartbeat_timeout=1000):
    return tenure.Agent("shop").leader("poller", heartbeat_timeout=heartbeat_timeout)(functools.partial(kind, events))


@both
def test_terms_work_clean_up_and_get_higher_tokens(kind):
    events = []
    first = testing.run_leader(leader(kind, events), until=lambda: len(events) >= 3)
    with testing.cluster() as cluster:
        second = testing.run_leader(leader(kind, events), until=lambda: len(events) >= 5)
        assert cluster.leases == {}
    assert second > first
    assert events == [first, first, first, False, second, False]


def test_poller_of_the_readme_prints_its_token():
    program = {"__name__": "poller"}
    exec(block("../README.md", "@agent.leader").replace("agent.run()", "pass"), program)
    with redirect_stdout(io.StringIO()) as output:
        token = testing.run_leader(program["poll"], until=lambda: output.getvalue().count("\n") >= 40)
    assert output.getvalue().count(f"fencing token {token}\n") == 40


@both
def test_sleep_beyond_the_heartbeat_timeout_fails(kind):
    events = []
    with pytest.raises(AssertionError, match="'poller' has stalled: no heartbeat for 30 s"):
        testing.run_leader(leader(kind, events, 30), until=lambda: len(events) >= 3)


def test_exceptions_of_work_and_cleanup_reach_the_test():
    async def fails_in_cleanup(lease):
        try:
            await asyncio.Event().wait()
        finally:
            pytest.fail("in cleanup")

    with pytest.raises(ZeroDivisionError):
        testing.run_leader(lambda lease: 1 / 0, until=lambda: False)
    with pytest.raises(pytest.fail.Exception, match="in cleanup"):
        testing.run_leader(fails_in_cleanup, until=lambda: True)


def test_raising_the_loss_is_a_normal_stop():
    def poll(lease):
        lease.wait_cancelled(None)
        lease.raise_if_lost()

    assert testing.run_leader(poll, until=lambda: True) > 0


@both
def test_failing_condition_still_stops_the_function(kind):
    events = []
    with pytest.raises(ZeroDivisionError):
        testing.run_leader(leader(kind, events), until=lambda: 1 / 0)
    assert isinstance(events[-1], bool)


@pytest.mark.slow
@pytest.mark.parametrize(("until", "message"), [(None, "Pass until="), (bool, "did not make until")])
def test_endless_term_fails_with_a_remedy(until, message):
    with pytest.raises(AssertionError, match=message):
        testing.run_leader(leader(coroutine, []), until=until, timeout=2)


def test_early_return_fails_only_with_a_condition():
    tokens = []
    assert [testing.run_leader(lambda lease: tokens.append(lease.token))] == tokens
    with pytest.raises(AssertionError, match="ended before until"):
        testing.run_leader(lambda lease: None, until=lambda: False)


def test_timeouts_around_real_waits_are_not_skipped():
    agent = tenure.Agent("shop", tenant="acme")
    sent = []

    @agent.idempotent(key=str)
    async def send(number):
        await asyncio.to_thread(sent.append, number)

    @agent.leader("poller")
    async def poll(lease):
        for number in (1, 1, 2):
            async with asyncio.timeout(60):
                assert await lease.check() and (await agent.get_lease("poller")).holders
                await send(number)
            with suppress(TimeoutError):
                await asyncio.wait_for(asyncio.Event().wait(), 600)

    testing.run_leader(poll)
    assert sent == [1, 2]


async def test_condition_runs_in_the_thread_of_an_async_test():
    threads = set()
    testing.run_leader(leader(coroutine, []), until=lambda: not threads.add(threading.current_thread()))
    assert threads == {threading.current_thread()}


STUBBORN = """
import asyncio, contextlib, threading, pytest

async def swallows(lease):
    while True:
        with contextlib.suppress(asyncio.CancelledError):
            await asyncio.sleep(1)

async def blocks_loop(lease):
    threading.Event().wait()

async def leaves_task(lease):
    await asyncio.shield(swallows(lease))

def ignores(lease):
    while True:
        lease.wait_cancelled(1)

@pytest.mark.parametrize("function", [swallows, blocks_loop, leaves_task, ignores, lambda _: threading.Event().wait()])
def test_stubborn(function):
    with pytest.raises(AssertionError, match="has not stopped"):
        tenure.testing.run_leader(function, until=lambda: True, timeout=0.2)
"""


@pytest.mark.process
def test_plain_pytest_passes_the_guide_after_stubborn_leaders(tmp_path):
    (tmp_path / "poller.py").write_text(block("guide/leader-election.md", "await check_inbox"))
    (tmp_path / "test_poller.py").write_text(STUBBORN + block("guide/leader-election.md", "run_leader"))
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error"]
    environment = {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"}
    done = subprocess.run(
        command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=60, check=False
    )
    assert (done.returncode, done.stderr) == (0, "") and "6 passed" in done.stdout, done.stdout


def test_wrong_helper_or_condition_is_rejected():
    poll = leader(coroutine, [])
    for helper in (testing.run, functools.partial(testing.explore, effects={"email": []})):
        with pytest.raises(TypeError, match="run_leader"):
            helper(poll)
    job = tenure.Agent("shop").job("report", owner="a", runbook_url="https://example.org")(lambda run: None)
    with pytest.raises(TypeError, match="not a leader"):
        testing.run_leader(job)
    for until in (False, asyncio.Event().wait, lambda: asyncio.Event().wait()):
        with pytest.raises(TypeError, match="until"):
            testing.run_leader(poll, until=until)


async def counting_coroutine(lease):
    while True:
        await lease.checkpoint(int(lease.last_checkpoint or 0) + 1)
        await asyncio.sleep(600)


def counting_plain(lease):
    while not lease.wait_cancelled(600):
        lease.checkpoint(int(lease.last_checkpoint or 0) + 1)


@pytest.mark.parametrize("function", [counting_coroutine, counting_plain])
def test_successor_continues_from_the_last_checkpoint(function):
    saved = [40]
    testing.run_leader(function, until=lambda: len(saved) >= 3, checkpoints=saved)
    testing.run_leader(function, until=lambda: len(saved) >= 4, checkpoints=saved)
    assert saved == [40, b"41", b"42", b"43"]
    testing.run_leader(lambda lease: saved.append(lease.last_checkpoint))
    assert saved[-1] is None


@pytest.mark.parametrize(("given", "message"), [(b"1", "must be a list"), ([object()], "JSON-serializable")])
def test_bad_checkpoints_are_rejected_at_once(given, message):
    with pytest.raises(TypeError, match=message):
        testing.run_leader(counting_plain, checkpoints=given)
