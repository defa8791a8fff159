"""`Run.command` against a real sidecar: the command and its descendants are gone when the run has ended."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from pathlib import Path

import pytest
import tenure
from tenure._jobs.commands import guard

from tests.client.sidecar_helpers import options, until_ended, until_served, working
from tests.support.processes import alive
from tests.support.waiting import eventually, wait_until

pytestmark = pytest.mark.process

# Notes SIGTERM and continues. Its two grandchildren ignore SIGTERM, and one of them has a session of its own.
GRANDCHILDREN = "trap '' TERM; sleep 600 & echo $! > p; setsid sleep 600 & echo $! $$ $PPID >> p; mv p pids; wait"
STUBBORN = ["sh", "-c", 'trap "touch term" TERM; sh -c "$0" & wait; wait', GRANDCHILDREN]


async def started(directory: Path) -> list[int]:
    await eventually((directory / "pids").exists, 30)
    return [int(each) for each in (directory / "pids").read_text().split()]


def assert_stopped(directory: Path, pids: list[int]) -> None:
    assert not any(map(alive, pids)), directory.name
    assert (directory / "term").exists(), directory.name


@asynccontextmanager
async def serving(address: str, directory: Path, handler: Callable, **more) -> AsyncIterator[tenure.Client]:
    """Start one run of a job that is named after ``directory``."""
    os.mkdir(directory)
    async with tenure.connect(address) as client:
        client.job(directory.name, **options(interrupt_grace=5, attempts_max=1, **more))(handler)
        async with working(client, finish_timeout=0):
            await until_served(client, directory.name)
            await client.trigger_job(directory.name, payload=str(directory))
            yield client


async def awaits(run: tenure.Run) -> None:
    await run.command(STUBBORN, cwd=run.payload.decode())


async def swallows(run: tenure.Run) -> None:
    with suppress(asyncio.CancelledError):
        await awaits(run)


def blocks(run: tenure.SyncRun) -> None:
    with suppress(tenure.RunEnded):
        run.command(STUBBORN, cwd=run.payload.decode())


async def leaves_task(run: tenure.Run) -> None:
    await asyncio.shield(swallows(run))


def leaves_thread(run: tenure.SyncRun) -> None:
    threading.Thread(target=blocks, args=(run,)).start()
    run.wait_cancelled(60)
    run.raise_if_cancelled()


def returns_early(run: tenure.SyncRun) -> None:
    threading.Thread(target=blocks, args=(run,)).start()
    wait_until(Path(run.payload.decode(), "pids").exists, 30)


async def test_kill_returns_after_commands_are_gone(address: str, tmp_path: Path) -> None:
    async def check(handler: Callable) -> None:
        directory = tmp_path / f"kill-{handler.__name__}"
        async with serving(address, directory, handler) as client:
            pids = await started(directory)
            kill = await asyncio.create_subprocess_exec(
                sys.executable, "-m", "sidecar", "kill", directory.name, "--reason", "test", "--address", address
            )
            await until_ended(client, directory.name, state="cancelled")
            assert_stopped(directory, pids)
            assert await kill.wait() == 0

    await asyncio.gather(*map(check, (awaits, swallows, blocks, leaves_task, leaves_thread)))


async def test_timeout_and_shutdown_stop_only_commands(address: str, tmp_path: Path) -> None:
    async def timeout() -> None:
        async with serving(address, tmp_path / "timeout", awaits, timeout=3) as client:
            pids = await started(tmp_path / "timeout")
            ended = await until_ended(client, "timeout", state="failed")
            assert_stopped(tmp_path / "timeout", pids)
            assert "timeout" in ended.reason + ended.error

    async def shutdown(handler: Callable) -> None:
        directory = tmp_path / f"shutdown-{handler.__name__}"
        async with serving(address, directory, handler):
            pids = await started(directory)
        assert_stopped(directory, pids)

    async def success() -> None:
        async with serving(address, tmp_path / "success", returns_early, timeout=6) as client:
            pids = await started(tmp_path / "success")
            await until_ended(client, "success", state="succeeded")
            assert_stopped(tmp_path / "success", pids)

    async def plain_child() -> None:
        children: list[subprocess.Popen[bytes]] = []

        def handler(run: tenure.SyncRun) -> None:
            children.append(subprocess.Popen(["cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE))
            blocks(run)

        async with serving(address, tmp_path / "plain", handler) as client:
            await started(tmp_path / "plain")
            await client.set_switch("kill", "test", job="plain")
            await until_ended(client, "plain", state="cancelled")
        assert children[0].communicate(b"still here")[0] == b"still here"

    await asyncio.gather(
        timeout(), shutdown(awaits), shutdown(leaves_thread), shutdown(returns_early), success(), plain_child()
    )


AGENT = f"""
import os, sys, tenure
with tenure.connect_sync(sys.argv[1], ttl_ms=3_000) as client:
    @client.job(sys.argv[2], owner="tests", runbook_url="https://runbooks.test/job", attempts_max=1)
    def handler(run):
        os.write(1, b"%f\\n" % run.session_safe_until)
        try:
            run.command({STUBBORN!r})
        except tenure.RunEnded:
            os.write(1, b"ended\\n")
            raise
    client.work()
"""


async def test_command_lives_exactly_as_long_as_its_agent(client: tenure.Client, address: str, tmp_path: Path) -> None:
    async def check(number: signal.Signals) -> None:
        job = number.name.lower()
        directory = tmp_path / number.name
        directory.mkdir()
        agent = await asyncio.create_subprocess_exec(
            sys.executable, "-c", AGENT, address, job, cwd=directory, stdout=subprocess.PIPE
        )
        try:
            await until_served(client, job)
            await client.trigger_job(job)
            pids = await started(directory)
            first_expiry = float(await agent.stdout.readline())
            # The kernel's clock is shared, but other tests may have advanced this process's `tenure.now`.
            await eventually(lambda: guard.now() > first_expiry + 1)
            assert all(map(alive, pids))
            os.kill(agent.pid, number)
            await eventually(lambda: not any(map(alive, pids)))
            if number == signal.SIGSTOP:
                os.kill(agent.pid, signal.SIGCONT)
                assert await asyncio.wait_for(agent.stdout.readline(), 30) == b"ended\n"
        finally:
            with suppress(ProcessLookupError):
                agent.kill()
            await agent.wait()

    await asyncio.gather(check(signal.SIGKILL), check(signal.SIGSTOP))


async def test_explain_lists_killed_leftovers(address: str, tmp_path: Path) -> None:
    async def handler(run: tenure.Run) -> None:
        await run.command(["bash", "-c", "exec > >(cat); echo fine"], capture_output=True)
        await run.command(["sh", "-c", "sleep 600 &"])

    async with serving(address, tmp_path / "leftovers", handler) as client:
        await until_ended(client, "leftovers", state="succeeded")
    explain = [sys.executable, "-m", "sidecar", "explain", "leftovers", "--address", address]
    text = await asyncio.to_thread(subprocess.check_output, explain, text=True)
    assert text.count("leftover process") == text.count("(sleep)") == 1
