"""Helpers for tests of the client against a real sidecar: workers, agent programs, and waiting for jobs."""

from __future__ import annotations

import asyncio
import os
import sys
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from typing import Any, Unpack

import tenure

from tests.support.sidecars import ROOT
from tests.support.waiting import eventually


def options(**more: Unpack[tenure.JobOptions]) -> tenure.JobOptions:
    """Return the options of a job that is only triggered, unless ``more`` overrides that."""
    return {"owner": "tests", "runbook_url": "https://runbooks.test/job", **more}


MANUAL = options()


@asynccontextmanager
async def working(client: tenure.Client, **options: Any) -> AsyncIterator[None]:
    task = asyncio.create_task(client.work(**options))
    try:
        yield
    finally:
        # After an empty block the task has not started yet, and `work` ignores a stop from before its start.
        asyncio.get_running_loop().call_soon(client.stop_work)
        await asyncio.wait({task})
    task.result()


async def until_served(client: tenure.Client, job: str, workers: int = 1) -> None:
    async def served() -> bool:
        try:
            found = (await client.get_job(job)).workers
            return found >= workers if workers else found == 0
        except tenure.NotFound:
            return False  # its worker is about to create it

    await eventually(served, timeout_s=20.0, what=f"{job} has {workers} workers")


async def until_ended(client: tenure.Client, job: str, *, state: str) -> tenure.OccurrenceInfo:
    """The newest occurrence, once it is in this state."""
    found: list[tenure.OccurrenceInfo] = []

    async def ended() -> bool:
        try:
            found[:] = await client.occurrences(job, limit=1)
        except tenure.Unavailable:
            return False  # there is no leader for a moment
        return bool(found) and found[0].state == state

    await eventually(ended, timeout_s=30.0, what=f"{job} {state}")
    return found[0]


@asynccontextmanager
async def program(*arguments: str) -> AsyncIterator[asyncio.subprocess.Process]:
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-m", "tests.client.program", *arguments,
        cwd=ROOT,
        env={key: value for key, value in os.environ.items() if key != "GRPC_ENABLE_FORK_SUPPORT"},
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.wait()


async def nothing_left(address: str) -> None:
    """Wait until no lease is held or waited for."""
    async with tenure.connect(address, session=False) as observer:

        async def free() -> bool:
            return not [lease async for lease in observer.list_leases()]

        await eventually(free, timeout_s=15.0, what="no lease is held or waited for")


async def start_program(*arguments: str) -> asyncio.subprocess.Process:
    return await asyncio.create_subprocess_exec(
        sys.executable,
        "-m",
        "tests.client.program",
        *arguments,
        cwd=ROOT,
        env={key: value for key, value in os.environ.items() if key != "GRPC_ENABLE_FORK_SUPPORT"},
        stdout=asyncio.subprocess.PIPE,
    )


async def line(process: asyncio.subprocess.Process) -> str:
    assert process.stdout is not None
    async with asyncio.timeout(30):
        return (await process.stdout.readline()).decode().strip()


LONG = "word " * 200_000  # a million characters
