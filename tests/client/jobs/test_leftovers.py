"""Handlers that leave threads, tasks, calls and processes running, against a real sidecar."""

from __future__ import annotations

import asyncio
import math
import subprocess
import sys
import threading
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import AsyncExitStack
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure._jobs import leftovers

from tests.client.double import Double
from tests.client.sidecar_helpers import until_ended, until_served
from tests.client.timed import Clock, connected, settle
from tests.client.timed import working as working_for_double
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOB: dict[str, Any] = {"schedule": "manual", "owner": "tests", "runbook_url": "https://runbooks.test/leftovers"}
KINDS = ["daemon thread", "thread", "process", "task", "stubborn task", "call"]


class Library:
    """Starts things that run until the test is over, as tqdm, a pool or an MCP client does."""

    def __init__(self, cleanup: AsyncExitStack) -> None:
        self.over = threading.Event()
        self.tasks: list[asyncio.Task[None]] = []
        self._cleanup = cleanup

    def start(self, kind: str) -> None:
        if kind.endswith("thread"):
            thread = threading.Thread(target=self.over.wait, daemon=kind == "daemon thread")
            thread.start()
            self._cleanup.callback(thread.join)
        elif kind == "process":
            command = [sys.executable, "-c", "import sys; sys.stdin.read()"]
            self._cleanup.enter_context(subprocess.Popen(command, stdin=subprocess.PIPE))
        elif kind == "call":
            self._cleanup.enter_context(ThreadPoolExecutor(1)).submit(self.over.wait)
        else:
            self.tasks.append(asyncio.create_task(self._serve(stubborn=kind == "stubborn task")))

    async def _serve(self, *, stubborn: bool) -> None:
        while not self.over.is_set():
            try:
                await eventually(self.over.is_set, timeout_s=math.inf)
            except asyncio.CancelledError:
                if not stubborn:
                    raise


@pytest.fixture
async def library() -> AsyncIterator[Library]:
    async with AsyncExitStack() as cleanup:
        made = Library(cleanup)
        yield made
        made.over.set()
        await asyncio.gather(*made.tasks, return_exceptions=True)


@pytest.fixture
async def client(folder: Path) -> AsyncIterator[tenure.Client]:
    sidecar = sidecars.one(folder)
    sidecar.start()
    try:
        await sidecar.ready()
        async with tenure.connect(f"unix:{sidecar.socket}") as connected_client:
            yield connected_client
    finally:
        sidecar.kill()


async def serve_and_trigger(client: tenure.Client, jobs: list[str], **options: Any) -> asyncio.Task[None]:
    working = asyncio.create_task(client.work(**options))
    for job in jobs:
        await until_served(client, job)
        await client.trigger_job(job, reason="test")
    return working


def define_jobs(client: tenure.Client, library: Library, kinds: list[str], **policy: Any) -> dict[str, int]:
    """Define one job for each kind of leftover. Return how often each handler has run, by job."""
    counts = {kind.replace(" ", "-"): 0 for kind in kinds}

    async def handler(run: tenure.Run) -> str:
        library.start(run.job.replace("-", " "))
        counts[run.job] += 1
        return "ok"

    for job in counts:
        client.job(job, **JOB, **policy)(handler)
    return counts


async def assert_succeeded_once(client: tenure.Client, counts: dict[str, int]) -> None:
    for job in counts:
        assert (await until_ended(client, job, state="succeeded")).attempt == 1
    assert set(counts.values()) == {1}


async def test_leftover_tasks_do_not_cause_retry_of_run_with_short_timeout(
    client: tenure.Client, library: Library
) -> None:
    counts = define_jobs(client, library, KINDS, timeout=3, interrupt_grace=0.1)
    working = await serve_and_trigger(client, list(counts), slots=len(counts))
    await assert_succeeded_once(client, counts)
    assert not any(task.done() for task in library.tasks)
    client.stop_work()
    await working


async def test_threads_and_processes_do_not_delay_a_run(
    client: tenure.Client, library: Library, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", math.inf)
    counts = define_jobs(client, library, ["daemon thread", "thread", "process"], timeout=3_600)
    synchronous = {"synchronous": 0}

    @client.job("synchronous", **JOB, timeout=3_600)
    def with_progress_bar(run: tenure.SyncRun) -> None:
        library.start("daemon thread")
        synchronous[run.job] += 1

    working = await serve_and_trigger(client, [*counts, *synchronous], slots=4)
    await assert_succeeded_once(client, counts)
    await assert_succeeded_once(client, synchronous)
    client.stop_work()
    await working


@pytest.mark.parametrize("event", ["shutdown", "kill"])
async def test_run_succeeds_when_wait_for_leftover_tasks_is_interrupted(
    client: tenure.Client, library: Library, monkeypatch: pytest.MonkeyPatch, event: str
) -> None:
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", math.inf)
    counts = define_jobs(client, library, KINDS, timeout=3_600, interrupt_grace=3)
    working = await serve_and_trigger(client, list(counts), slots=len(counts), finish_timeout=0.1)
    await eventually(lambda: all(counts.values()))
    if event == "kill":
        for job in counts:
            await client.set_switch("kill", job=job, reason="test")
        await assert_succeeded_once(client, counts)
    client.stop_work()
    await working
    await assert_succeeded_once(client, counts)


@pytest.mark.parametrize(("error", "report"), [(None, "complete"), (tenure.Retry("again"), "fail")])
async def test_unfinished_call_delays_the_report(
    server: Double, library: Library, monkeypatch: pytest.MonkeyPatch, error: Exception | None, report: str
) -> None:
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", 0)
    async with connected(server, Clock()) as client:
        ended = asyncio.Event()

        @client.job("digest")
        async def handler(run: tenure.Run) -> None:
            library.start("call")
            ended.set()
            if error is not None:
                raise error

        async with working_for_double(client, server):
            run = server.assign(client.session_id)
            await ended.wait()
            await settle(client)
            reported_early = list(server.reports)
            library.over.set()
            assert (await server.until_reported(run))[0] == report
    assert not reported_early


@pytest.mark.parametrize(("kind", "error"), [("task", tenure.Retry), ("call", tenure.Permanent)])
async def test_failed_run_with_leftover_task_is_not_reported_as_timeout(
    client: tenure.Client, library: Library, kind: str, error: type[Exception]
) -> None:
    @client.job("digest", **JOB, timeout=3, interrupt_grace=0.1, attempts_max=1)
    async def handler(run: tenure.Run) -> None:
        library.start(kind)
        raise error("wrong data")

    working = await serve_and_trigger(client, ["digest"])
    assert (await until_ended(client, "digest", state="failed")).error.startswith("wrong data; still at work")
    client.stop_work()
    await working
