"""Programs that are told to end while a run goes on: SIGTERM and Ctrl-C, with nothing of their own to handle them."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest
from tenure._base.runtime.signals import handle_signals

from tests.client.double import Double
from tests.support.waiting import eventually

PROGRAM = """
import asyncio, signal, sys, time, tenure
address, kind = sys.argv[1:]
signal.signal(signal.SIGINT, signal.SIG_IGN if "background" in kind else signal.default_int_handler)

def say(*words):
    print(*words, flush=True)

async def main():
    async with tenure.connect(address) as client:
        @client.job("digest")
        async def handler(run):
            say("begun")
            if kind == "blocked":
                time.sleep(2)
            while not client._state.serving._stop_requests:
                await asyncio.sleep(0.01)
            return "done"
        if "beside" in kind:
            working = asyncio.create_task(client.work())
            await asyncio.Event().wait()
        await client.work()
        say("goes on")

if kind == "sync":
    with tenure.connect_sync(address) as client:
        @client.job("digest")
        def handler(run):
            say("begun")
            while not client._client._state.serving._stop_requests:
                time.sleep(0.01)
            return "done"
        client.work()
        say("goes on")
else:
    asyncio.run(main())
"""

GOES_ON = b"goes on\n"
ENDS = b""


@pytest.mark.parametrize(
    ("kind", "number", "status", "output"),
    [
        ("async", signal.SIGTERM, 0, GOES_ON),
        ("async", signal.SIGINT, 0, GOES_ON),
        ("blocked", signal.SIGTERM, 0, GOES_ON),
        ("blocked", signal.SIGINT, 0, GOES_ON),
        ("background", signal.SIGTERM, 0, GOES_ON),  # A shell script's `&` makes a program ignore Ctrl-C.
        # Something else may keep the program up.
        ("background beside", signal.SIGTERM, 128 + signal.SIGTERM, ENDS),
        ("beside", signal.SIGTERM, 128 + signal.SIGTERM, ENDS),
        ("beside", signal.SIGINT, 128 + signal.SIGINT, ENDS),
        ("sync", signal.SIGTERM, 0, GOES_ON),
        ("sync", signal.SIGINT, 0, ENDS),  # as KeyboardInterrupt, which a program may catch
    ],
)
@pytest.mark.process
async def test_signal_shuts_process_down_gracefully(
    server: Double, kind: str, number: signal.Signals, status: int, output: bytes
) -> None:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", PROGRAM, server.address, kind, stdout=pipe, stderr=pipe
    )
    try:
        await eventually(lambda: server.served, timeout_s=30)
        run = server.assign("s1")
        assert process.stdout is not None
        assert await asyncio.wait_for(process.stdout.readline(), 30) == b"begun\n"
        process.send_signal(number)
        out, errors = await asyncio.wait_for(process.communicate(), 30)
        assert (process.returncode, out) == (status, output)
        assert b"Traceback" not in errors
        assert [(what, request.result) for what, request in server.reports] == [("complete", b"done")]
        assert run.run_id not in server.runs
        assert server.closed_sessions == ["s1"]
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


ENDLESS = """
import asyncio, sys, time, tenure
address, kind = sys.argv[1:]

async def main():
    async with tenure.connect(address) as client:
        @client.job("digest")
        async def handler(run):
            print("begun", flush=True)
            if kind == "blocked":
                time.sleep(1000)
            await asyncio.to_thread(time.sleep, 1000)
        await client.work(finish_timeout=0.1)

asyncio.run(main())
"""


@pytest.mark.parametrize("kind", ["blocked", "thread"])
@pytest.mark.process
async def test_stuck_process_is_forced_to_exit(server: Double, kind: str) -> None:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-c", ENDLESS, server.address, kind, stdout=pipe, stderr=pipe
    )
    try:
        await eventually(lambda: server.served, timeout_s=30)
        server.assign("s1")
        assert process.stdout is not None
        assert await asyncio.wait_for(process.stdout.readline(), 30) == b"begun\n"
        process.send_signal(signal.SIGTERM)
        _, errors = await asyncio.wait_for(process.communicate(), 30)
        assert process.returncode == 128 + signal.SIGTERM
        assert b"exiting now" in errors
        assert not server.reports  # nobody knows how far it came
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


IMPATIENT = """
import sys, threading, tenure
from tenure._session.serving import serving
serving.CANCEL_TIMEOUT_S = 0

with tenure.connect_sync(sys.argv[1]) as client:
    @client.job("digest")
    def handler(run):
        print("begun", flush=True)
        threading.Event().wait()
    client.work(finish_timeout=0)
    print(client._client._state.serving._exit_timer is not None)
"""


@pytest.mark.parametrize(("disabled", "exit_scheduled"), [("", b"True\n"), ("exit", b"False\n")])
@pytest.mark.process
async def test_the_forced_exit_can_be_turned_off(server: Double, disabled: str, exit_scheduled: bytes) -> None:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-u", "-c", IMPATIENT, server.address,
        stdout=asyncio.subprocess.PIPE, env=os.environ | {"TENURE_DISABLE_PATCHES": disabled},
    )  # fmt: skip
    try:
        await eventually(lambda: server.served, timeout_s=30)
        server.assign("s1")
        assert process.stdout is not None
        assert await asyncio.wait_for(process.stdout.readline(), 30) == b"begun\n"
        process.send_signal(signal.SIGTERM)
        output, _ = await asyncio.wait_for(process.communicate(), 30)
        assert output == exit_scheduled
    finally:
        if process.returncode is None:
            process.kill()
            await process.wait()


MANY = """
import asyncio, sys, tenure

async def main():
    async with tenure.connect(sys.argv[1]) as client, tenure.connect(sys.argv[1]) as other:
        async with client.lease("one"):
            await other.close()

for _ in range(100):
    asyncio.run(main())
"""


@pytest.mark.process
async def test_successive_event_loops_print_nothing_to_stderr(server: Double) -> None:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", MANY, server.address, stderr=pipe)
    _, errors = await asyncio.wait_for(process.communicate(), 120)
    assert (process.returncode, errors) == (0, b"")
    assert len(server.closed_sessions) == 200


FORKS = """
import asyncio, os, signal, sys, tenure

def use():
    with tenure.connect_sync(sys.argv[1]) as client, client.lease("forked") as lease:
        return lease.valid

async def use_async():
    async with tenure.connect(sys.argv[1]) as client, client.lease("forked") as lease:
        return lease.valid

for way in (use, lambda: asyncio.run(use_async())):
    assert way()
    child = os.fork()
    if child == 0:
        signal.alarm(30)
        os._exit(0 if way() else 1)
    assert os.waitpid(child, 0)[1] == 0
"""


@pytest.mark.process
async def test_a_child_connects_when_its_parent_has_closed_its_clients(server: Double, folder: Path) -> None:
    pipe = asyncio.subprocess.PIPE
    process = await asyncio.create_subprocess_exec(sys.executable, "-c", FORKS, server.address, stderr=pipe)
    _, errors = await asyncio.wait_for(process.communicate(), 120)
    assert process.returncode == 0, errors.decode()
    assert len(server.closed_sessions) == 4


def test_work_leaves_the_applications_own_handler():
    own = Mock()
    asked = []
    before = signal.signal(signal.SIGINT, own)
    try:
        with handle_signals(asked.append, signal.SIGINT):
            signal.raise_signal(signal.SIGINT)
        assert signal.getsignal(signal.SIGINT) is own
    finally:
        signal.signal(signal.SIGINT, before)
    assert (own.call_count, asked) == (1, [])
