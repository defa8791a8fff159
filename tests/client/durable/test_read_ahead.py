"""The requests, log entries and bytes of a replay, on a real sidecar."""

import asyncio
import random
from collections import Counter

import grpc
import pytest
import tenure
from tenure._api.run import state_of
from tenure._durable.attachment import attach
from tenure._session.connection.connection import Connection
from tenure.v1 import dedup_pb2, dedup_pb2_grpc

from tests.client.durable import support
from tests.client.durable.support import fail_first, triggered

pytestmark = pytest.mark.process

ITEMS = list(range(60))
RESULT_BYTES = 10_000  # so the items fill three pages
PAGES = 3
each_kind = pytest.mark.parametrize("kind", ["step", "effect"])


class Traffic:
    """The second attempt's requests and responses. Reports of calls are left out, because a timer sends them."""

    def __init__(self):
        self.is_counting = False
        self.requests = Counter()
        self.bytes = 0

    def counting(self, body):
        async def handler(run):
            self.is_counting = run.attempt == 2
            await body(run)
            self.is_counting = False
            fail_first(run)

        return handler

    def count_reads(self):
        assert set(self.requests) <= {"get_step", "get_record"}, "any other request needs a log entry"
        return self.requests.total()


@pytest.fixture
def traffic(monkeypatch):
    traffic = Traffic()
    call = Connection.call

    async def counted(self, kind, *args, **kwargs):
        response = await call(self, kind, *args, **kwargs)
        if traffic.is_counting:
            traffic.requests[kind.field] += 1
            traffic.bytes += response.ByteSize() if kind.field.startswith("get_") else 0
        return response

    monkeypatch.setattr(Connection, "call", counted)
    return traffic


def define(style, kind, size=RESULT_BYTES):
    """Return a step or an effect that checks its result, and that it is performed only once for each item."""
    performed = set()

    @getattr(style, kind)
    def work(item):
        assert item not in performed
        performed.add(item)
        return str(item).ljust(size)

    async def checked(item):
        assert await work(item) == str(item).ljust(size)

    return checked


async def replay(address, handler):
    async with triggered(address, handler) as job:
        assert (await job.reaches("SUCCEEDED")).attempt == 2


@each_kind
async def test_replay_reads_pages_and_commits_nothing(address, style, traffic, kind):
    work = define(style, kind)

    async def body(run):
        for item in ITEMS:
            await work(item)

    await replay(address, style.handler(traffic.counting(body)))
    assert traffic.count_reads() == PAGES + 1  # One read finds that there is no journal.
    assert traffic.bytes < 1.05 * len(ITEMS) * RESULT_BYTES


@each_kind
async def test_replay_in_another_order_reads_each_page_once(address, traffic, kind):
    work = define(support.Async(), kind)

    async def body(run):
        for item in random.Random(run.attempt).sample(ITEMS, len(ITEMS)):
            await work(item)

    await replay(address, traffic.counting(body))
    assert traffic.count_reads() <= PAGES + 1


@each_kind
@pytest.mark.parametrize("width", [2, len(ITEMS)])
async def test_concurrent_replay_shares_pages_and_keeps_its_order(address, traffic, kind, width):
    work = define(support.Async(), kind)
    finish = support.Async().effect(lambda: None, name="finish")
    orders = {1: [], 2: []}

    async def body(run):
        async def note(item):
            await work(item)
            orders[run.attempt].append(item)

        for start in range(0, len(ITEMS), width):
            items = sorted(ITEMS[start : start + width], reverse=run.attempt == 2)
            await asyncio.gather(*map(note, items))
        await finish()

    await replay(address, traffic.counting(body))
    assert orders[1] == orders[2]
    assert traffic.count_reads() <= PAGES + 4  # The journal and `finish` need the rest.


@each_kind
async def test_large_results_are_read_once_and_fit_the_stream(address, traffic, kind):
    work = define(support.Async(), kind, size=899_000)

    async def body(run):
        if run.attempt == 2:
            await asyncio.gather(*map(work, range(8)))
            return
        for item in range(8):
            await work(item)

    await replay(address, traffic.counting(body))
    assert traffic.count_reads() == 8 + 1
    assert traffic.bytes < 8 * 900_000


async def test_inner_results_neither_pile_up_nor_stop_the_scan(address, traffic, monkeypatch):
    monkeypatch.setattr("tenure._durable.read_ahead.BUFFER_BYTES_MAX", 300_000)
    inner = define(support.Async(), "step", size=30_000)
    buffered = []

    @tenure.step
    async def outer(item):
        await inner(item)

    async def body(run):
        for item in ITEMS:
            await outer(item)
            buffered.append(sum(len(each.result) for each in attach(state_of(run)).step_scan._buffer.values()))

    await replay(address, traffic.counting(body))
    assert max(buffered) < 600_000  # the limit and one page
    assert traffic.count_reads() <= 15


async def test_buffered_results_let_the_event_loop_run(address, traffic):
    work = define(support.Async(), "step")

    async def body(run):
        for item in range(5):
            has_run = asyncio.Event()
            asyncio.get_running_loop().call_soon(has_run.set)
            await work(item)
            assert has_run.is_set()

    await replay(address, traffic.counting(body))


async def test_effect_cannot_be_forgotten_during_its_replay(address):
    work = define(support.Async(), "effect")
    keys = []

    async def forget():
        request = dedup_pb2.ResolveRecordRequest(tenant="default", key=keys[0], attempt=1, actor="ann", reason="undo")
        request.resolution = dedup_pb2.RESOLUTION_FORGET
        async with grpc.aio.insecure_channel(address) as channel:
            await dedup_pb2_grpc.DedupServiceStub(channel).ResolveRecord(request, timeout=10)

    async def handler(run):
        await work(1)
        fail_first(run)
        keys.extend(attach(state_of(run)).facts.effects)
        with pytest.raises(grpc.aio.AioRpcError, match="forget it when that run has ended"):
            await forget()

    await replay(address, handler)
    await forget()
