"""Worker processes on the clients of different releases."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager, suppress
from pathlib import Path
from typing import Any

import grpc
import tenure
from tenure.v1 import cluster_pb2, session_pb2

from scripts.releases import Release, level_of
from sidecar.core.kernel.levels import LEVEL
from sidecar.dev.processes import tie_to_parent
from tests.support.sidecars import sessions
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, Cluster, cluster, program_environment

WORKER = str(Path(__file__).with_name("worker.py"))
JOB = "mixed-mail"
RESULTS = {"plain": "{'to': 'ann'}", "typed": "Receipt(to='ann', day=datetime.date(2030, 1, 2))"}


async def close_sessions_of(pid: int, address: str) -> None:
    """Close the sessions of a dead client of an earlier release, so that the test need not wait for their TTL."""
    async with grpc.aio.insecure_channel(address) as channel:
        stub = sessions(channel)
        for each in (await stub.ListSessions(session_pb2.ListSessionsRequest(), timeout=STOP_S)).sessions:
            if each.info.agent == f"python-{pid}":
                request = session_pb2.CloseSessionRequest(tenant=each.tenant, session_id=each.session_id)
                with suppress(grpc.aio.AioRpcError):  # The session may have just expired.
                    await stub.CloseSession(request, timeout=STOP_S)


class Worker:
    """A process of worker.py."""

    def __init__(self, process: asyncio.subprocess.Process, close_at: str = "") -> None:
        """If ``close_at`` is given, ``kill`` also closes the process's sessions at that sidecar."""
        self._process = process
        self._close_at = close_at

    async def report(self) -> Any:
        assert self._process.stdout is not None
        line = await asyncio.wait_for(self._process.stdout.readline(), STOP_S)
        assert line, "the worker has exited"
        return json.loads(line)

    def send(self, command: str) -> None:
        assert self._process.stdin is not None
        self._process.stdin.write(f"{command}\n".encode())

    async def do(self, command: str) -> Any:
        self.send(command)
        return await self.report()

    async def kill(self) -> None:
        if self._process.returncode is None:
            self._process.kill()
        await self._process.communicate()
        if self._close_at:
            await close_sessions_of(self._process.pid, self._close_at)


async def start_worker(stack: AsyncExitStack, address: str, release: Release) -> Worker:
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([sys.executable, WORKER, address]), env=os.environ | program_environment(release),
        stdin=asyncio.subprocess.PIPE, stdout=asyncio.subprocess.PIPE,
    )  # fmt: skip
    worker = Worker(process, close_at="" if release is NOW else address)
    stack.push_async_callback(worker.kill)
    return worker


class Fleet:
    """One sidecar, an operator's client and the workers that a test starts."""

    def __init__(self, nodes: Cluster, address: str, client: tenure.Client, stack: AsyncExitStack) -> None:
        self.nodes = nodes
        self.address = address
        self.client = client
        self._stack = stack

    async def worker(self, release: Release) -> Worker:
        return await start_worker(self._stack, self.address, release)

    async def apply(self, job: str, **options: Any) -> None:
        about: Any = {"owner": "tests", "runbook_url": "https://runbooks.test/job"}
        await self.client.apply_job(job, **about, attempts_max=5, retry_initial=0.1, retry_max=0.1, **options)

    async def trigger(self, job: str = JOB) -> None:
        await self.apply(job)
        await self.client.trigger_job(job)

    async def outcome(self, state: str) -> Any:
        """Wait until the occurrence has this state, and return it."""

        async def reached() -> bool:
            return bool((await self.client.occurrences(JOB))[0].state == state)

        await eventually(reached, STOP_S, f"the occurrence is {state}")
        return (await self.client.occurrences(JOB))[0]


async def start(nodes: Cluster, sidecar: Release) -> None:
    await nodes.start("n1", sidecar)

    async def has_its_level() -> bool:
        status = await nodes.status("n1")
        level = status.feature_level.level or 1
        if sidecar is NOW and level < LEVEL:  # An upgraded cluster would wait, to allow a rollback.
            request = cluster_pb2.RaiseFeatureLevelRequest(level=LEVEL, actor="ann", reason="test")
            async with nodes.asking("n1") as stub:
                with suppress(grpc.aio.AioRpcError):  # The node may not lead yet.
                    await stub.RaiseFeatureLevel(request, timeout=STOP_S)
        return level == (LEVEL if sidecar is NOW else level_of(sidecar.name))

    await eventually(has_its_level, STOP_S)


@asynccontextmanager
async def fleet_of(sidecar: Release, folder: Path) -> AsyncIterator[Fleet]:
    async with cluster(folder / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        await start(nodes, sidecar)
        client = await stack.enter_async_context(tenure.connect(nodes.address("n1")))
        yield Fleet(nodes, nodes.address("n1"), client, stack)
