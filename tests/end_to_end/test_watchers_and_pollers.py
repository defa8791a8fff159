"""A real sidecar beside streams that nobody reads, and beside more pollers than it can answer."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import json
import re
import sys

import grpc
import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc, lease_pb2, watch_pb2, watch_pb2_grpc

from sidecar.dev.ports import free_ports
from sidecar.dev.processes import base_environment
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

UNREAD = 900
LOCKERS = 50
LOCKS_EACH = 30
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
# Otherwise a fast machine could finish the locks before any watch has waited that long.
SHORT_PATIENCE = "from sidecar.watch import WatchHub; WatchHub.SLOW_AFTER_S = 0.1"


@contextlib.asynccontextmanager
async def serving(node):
    node.start()
    try:
        await node.ready()
        async with await tenure.connect(node.address) as client, node.channel() as channel:
            yield client, channel
    finally:
        node.kill()


async def test_unread_watches_get_few_events_and_a_reader_all(tmp_path):
    node = sidecars.one(tmp_path, **sidecars.DEFAULT_TIMING)
    node.use_prelude(SHORT_PATIENCE)
    async with serving(node) as (client, channel):
        stub = watch_pb2_grpc.WatchServiceStub(channel)
        unread = [stub.Watch(watch_pb2.WatchRequest(tenant="default")) for _ in range(UNREAD)]
        first = 1 + max(each.revision for each in await asyncio.gather(*(stream.read() for stream in unread)))
        events = 2 * LOCKERS * LOCKS_EACH

        async def lock(name):
            for _ in range(LOCKS_EACH):
                await (await client.acquire(name)).release()

        async def read():
            async with contextlib.aclosing(client.watch(first)) as watch:
                return [(await anext(watch)).revision for _ in range(events)]

        async def count_sent(stream):
            sent = 0
            with contextlib.suppress(grpc.aio.AioRpcError):
                while sent < events:
                    sent += len((await stream.read()).events)
                return sent
            assert re.search(rf"resume from revision {first + sent}\b", await stream.details())
            return sent

        async with asyncio.timeout(sidecars.START_S):
            revisions, *_ = await asyncio.gather(read(), *(lock(f"lock-{number}") for number in range(LOCKERS)))
            sent = await asyncio.gather(*map(count_sent, unread))
        assert revisions == list(range(first, first + events))
        assert sum(sent) < UNREAD * events / 4


async def test_unread_observers_end_and_a_reader_continues(tmp_path):
    node = sidecars.one(tmp_path, **sidecars.DEFAULT_TIMING)
    node.use_prelude(SHORT_PATIENCE)
    async with serving(node) as (client, channel), contextlib.aclosing(client.observe("hot")) as states:
        request = lease_pb2.ObserveLeaseRequest(tenant="default", name="hot")
        unread = [sidecars.leases(channel).ObserveLease(request) for _ in range(UNREAD)]
        await asyncio.gather(anext(states), *(stream.read() for stream in unread))
        ended = 'code="RESOURCE_EXHAUSTED"'
        async with asyncio.timeout(sidecars.START_S):
            while ended not in node.get("metrics")[1]:
                for _ in range(LOCKS_EACH):
                    await (await client.acquire("hot")).release()
            last = await client.acquire("hot")
            while [holder.token for holder in (await anext(states)).holders] != [last.token]:
                pass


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
