"""A real sidecar beside streams that nobody reads, and beside more pollers than it can answer."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
import sys

import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc, lease_pb2, watch_pb2, watch_pb2_grpc

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

UNREAD = 900
READERS = 200
CROWD = 32  # A voter ends no stream while at most this many are busy.
LOCKS_EACH = 10
POLLERS = 150
# Each page takes as long as one of a large cluster on a slow machine.
SLOW_PAGES = """
import time
from sidecar.services.calls.pages import Page
from sidecar.services.overview import operations
def slow(work):
    return lambda *arguments: time.sleep(0.05) or work(*arguments)
fill = Page.fill
Page.fill = lambda page, *rest: (fill if page._scope[0] == "overview" else slow(fill))(page, *rest)
operations._select_jobs = slow(operations._select_jobs)
"""


@contextlib.asynccontextmanager
async def serving(node):
    node.start()
    try:
        await node.ready()
        async with await tenure.connect(node.address) as client, node.channel() as channel:
            yield client, channel
    finally:
        node.kill()


def count_ended(node):
    counts = re.findall(r'_total\{.*code="RESOURCE_EXHAUSTED".*\} (\S+)', node.get("metrics")[1])
    return sum(map(float, counts))


async def test_unread_streams_end_and_readers_continue(tmp_path):
    node = sidecars.one(tmp_path, **sidecars.DEFAULT_TIMING)
    async with serving(node) as (client, channel), contextlib.aclosing(client.observe("hot")) as states:
        watch = watch_pb2_grpc.WatchServiceStub(channel).Watch
        unread = [watch(watch_pb2.WatchRequest(tenant="default")) for _ in range(UNREAD)]
        request = lease_pb2.ObserveLeaseRequest(tenant="default", name="hot")
        unread += [sidecars.leases(channel).ObserveLease(request) for _ in range(UNREAD)]
        first = 1 + max(each.revision for each in await asyncio.gather(*(stream.read() for stream in unread)))
        await anext(states)
        revisions = []

        async def read():
            async with contextlib.aclosing(client.watch(first)) as events:
                async for event in events:
                    revisions.append(event.revision)
                    if event.subject == "last":
                        return

        async with asyncio.timeout(sidecars.START_S), asyncio.TaskGroup() as tasks:
            tasks.create_task(read())
            while count_ended(node) < len(unread) - CROWD:
                for _ in range(LOCKS_EACH):
                    await (await client.acquire("hot")).release()
            last = await client.acquire("hot")
            await client.acquire("last")
            while [holder.token for holder in (await anext(states)).holders] != [last.token]:
                pass
        assert revisions == list(range(first, revisions[-1] + 1))


async def test_crowd_of_readers_sees_every_change(tmp_path):
    node = sidecars.one(tmp_path, **sidecars.DEFAULT_TIMING)
    async with serving(node) as (client, _), contextlib.AsyncExitStack() as streams:
        crowd = [await streams.enter_async_context(contextlib.aclosing(client.observe("hot"))) for _ in range(READERS)]
        await asyncio.gather(*map(anext, crowd))

        async def see(states, tokens):
            while [holder.token for holder in (await anext(states)).holders] != tokens:
                pass

        async with asyncio.timeout(sidecars.START_S):
            changes_left = 5  # after the first sample
            while changes_left:
                changes_left -= count_ended(node) > 0
                lease = await client.acquire("hot")
                await asyncio.gather(*(see(states, [lease.token]) for states in crowd))
                await lease.release()


async def call_dashboard(port, method, request):
    """Return the HTTP status, or "" if there was no response."""
    body = json.dumps(request)
    head = f"POST /call/{method} HTTP/1.1\r\nHost: localhost\r\nContent-Type: application/json\r\n"
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    with contextlib.closing(writer):
        writer.write(f"{head}Content-Length: {len(body)}\r\n\r\n{body}".encode())
        return (await reader.read())[9:12].decode()


async def run_command(node, words):
    command = (sys.executable, "-m", "sidecar", *words.split(), "--address", node.address)
    process = await asyncio.create_subprocess_exec(*command, cwd=sidecars.ROOT, env=base_environment())
    return await process.wait()


@pytest.mark.parametrize("pollers", ["agents", "dashboards", "both"])
async def test_person_on_call_is_answered_beside_pollers(tmp_path, pollers):
    (port,) = free_ports(1)
    node = sidecars.one(tmp_path, **sidecars.DEFAULT_TIMING, page_listen=f"127.0.0.1:{port}")
    node.use_prelude(SLOW_PAGES)
    async with serving(node) as (client, channel):
        await client.apply_job("digest", owner="me", runbook_url="https://wiki.example/digest")
        statuses = []
        numbers = itertools.count()

        async def poll(number):
            while pollers == "dashboards" or (pollers == "both" and number < 12):
                search = {"search": f"job-{next(numbers)}"}
                statuses.append(await call_dashboard(port, "OverviewService.GetOverview", search))
            while True:
                call = job_pb2_grpc.JobServiceStub(channel).ListJobs(job_pb2.ListJobsRequest(), timeout=60)
                statuses.append(await call.code())

        polling = [asyncio.create_task(poll(number)) for number in range(POLLERS)]
        try:
            await eventually(lambda: len(statuses) > 10, sidecars.START_S)
            for words in ("job ls", "status --all", "pause digest --reason test", "kill digest --reason test"):
                assert await run_command(node, words) == 0, words
            assert await call_dashboard(port, "OverviewService.GetOverview", {}) == "200"
            assert await call_dashboard(port, "JobService.GetJob", {"tenant": "default", "name": "digest"}) == "200"
            assert "" not in statuses
        finally:
            for task in polling:
                task.cancel()
            await asyncio.gather(*polling, return_exceptions=True)
