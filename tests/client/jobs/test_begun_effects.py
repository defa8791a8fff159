"""Real replicas get real signals while a mail server withholds its answer to their first email."""

import asyncio
import contextlib
import signal
import sys
import threading

import pytest
from tenure._base.runtime.host_process.exit_hook import REJECTS_THREADS
from tenure.v1 import job_pb2

from tests.client.durable.support import Mail, triggered
from tests.support.stops import outlast_stop_window
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.fixture
def mail():
    with Mail().serving() as serving:
        serving.delays["ann"] = threading.Event()
        yield serving
        serving.delays["ann"].set()


@contextlib.asynccontextmanager
async def replica(form, address, job, mail):
    command = [sys.executable, "-m", "tests.client.jobs.replica", form, address, job.name, mail.url]
    process = await asyncio.create_subprocess_exec(
        *command, stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE
    )
    try:
        await eventually(lambda: mail.received, 60)
        yield process
    finally:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.communicate()


async def logs(process, text):
    await asyncio.wait_for(process.stdout.readuntil(text.encode()), 60)


@pytest.mark.parametrize(
    ("form", "number"),
    [(form, signal.SIGTERM) for form in ("async", "sync", "lifespan", "overdue", "slow", "slow, 41 s")]
    + [("sync", signal.SIGINT)],
)
async def test_signal_hands_over_after_the_begun_effect(address, mail, form, number):
    async with triggered(address, None, attempts_max=1) as job, replica(form, address, job, mail) as old:
        old.send_signal(number)
        await logs(old, "the shutdown waits for send" if form == "overdue" else "stopping")
        mail.delays["ann"].set()
        await logs(old, "is handed over before send")
        assert await asyncio.wait_for(old.wait(), 60) == 0
        assert mail.received == ["ann"]
        async with replica(form, address, job, mail):
            assert (await job.reaches("SUCCEEDED")).attempt == 2
    assert mail.received == ["ann", "bob", "cy"]


@pytest.mark.parametrize("form", ["explicit", "overdue"])
async def test_explicit_timeout_or_second_signal_cancels_the_effect(address, mail, form):
    async with triggered(address, None) as job, replica(form, address, job, mail) as old:
        old.terminate()
        if form == "overdue":
            await logs(old, "the shutdown waits for send")
            await outlast_stop_window()
            old.terminate()
        await logs(old, "must stop: stopped")
        await eventually(lambda: job.client.effects_in_doubt(job.name), 60)


async def test_at_most_once_run_finishes_on_its_replica(address, mail):
    async with triggered(address, None, delivery="at_most_once") as job, replica("async", address, job, mail) as old:
        old.terminate()
        await logs(old, "stopping")
        mail.delays["ann"].set()
        assert (await job.reaches("SUCCEEDED")).attempt == 1
    assert mail.received == ["ann", "bob", "cy"]


async def test_overdue_at_most_once_run_starts_no_effect(address, mail):
    async with triggered(address, None, delivery="at_most_once") as job, replica("overdue", address, job, mail) as old:
        old.terminate()
        await logs(old, "the shutdown waits for send")
        mail.delays["ann"].set()
        assert (await job.ended()).state == job_pb2.OCCURRENCE_STATE_UNKNOWN
        assert not await job.client.effects_in_doubt(job.name)
    assert mail.received == ["ann"]


@pytest.mark.parametrize("form", ["default", "unlimited", "slow, 600 s"])
async def test_short_run_finishes_on_the_stopping_replica(address, mail, form):
    async with triggered(address, None) as job, replica(form, address, job, mail) as old:
        old.terminate()
        await logs(old, "stopping")
        mail.delays["ann"].set()
        assert await asyncio.wait_for(old.wait(), 60) == 0
        assert mail.received == ["ann", "bob", "cy"]
        assert (await job.reaches("SUCCEEDED")).attempt == 1


@pytest.mark.parametrize(
    "form",
    [
        "daemon",
        "daemon with a plain handler",
        "daemon beside a thread",
        "daemon, short thread",
        "daemon, late short thread",
    ],
)
async def test_exit_shuts_a_daemon_thread_down(address, mail, form):
    is_hurried = REJECTS_THREADS or form in ("daemon beside a thread", "daemon, late short thread")
    async with triggered(address, None) as job, replica(form, address, job, mail) as old:
        await logs(old, "the leader has started")
        if form == "daemon beside a thread":
            old.stdin.write(b"\n")
            await logs(old, "the main thread has ended")
        old.stdin.close()
        await logs(old, "the leader has cleaned up")
        mail.delays["ann"].set()
        await logs(old, "is handed over before send" if is_hurried else "has succeeded")
        assert await asyncio.wait_for(old.wait(), 60) == 0
        assert mail.received == (["ann"] if is_hurried else ["ann", "bob", "cy"])


async def test_rejected_options_in_a_thread_are_logged(address):
    program = f"""
import tenure, threading
agent = tenure.Agent("shop", {address!r})
agent.job("overlaps", owner="a", runbook_url="https://example.org", overlap_policy="allow")(lambda run: None)
thread = threading.Thread(target=agent.run, daemon=True)
thread.start()
thread.join(60)
"""
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", program, stderr=asyncio.subprocess.PIPE)
    _, output = await process.communicate()
    assert b"stopped serving jobs: job 'overlaps': overlap_policy='allow' needs concurrent_max" in output
    assert b"Traceback" in output


async def test_ctrl_c_during_the_exit_cancels_runs(address, mail):
    async with triggered(address, None) as job, replica("daemon", address, job, mail) as old:
        old.stdin.close()
        await logs(old, "stopping")
        await outlast_stop_window()
        old.send_signal(signal.SIGINT)
        await logs(old, "must stop: stopped")
