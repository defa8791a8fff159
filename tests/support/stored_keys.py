"""Stores plain keys in real sidecars through the API, and checks that they are still there."""

import asyncio
import hashlib
import re
from contextlib import ExitStack, asynccontextmanager

import grpc
from tenure.v1 import dedup_pb2, dedup_pb2_grpc, session_pb2, session_pb2_grpc

from tests.support.sidecars import all_ready
from tests.support.waiting import eventually

WAIT_S = 60
CALLERS = 32


def result_of(key, size=0):
    """Return a result that takes its size on disk too, because it cannot be compressed."""
    start = f"result of {key}".encode()
    return start + hashlib.shake_128(start).digest(max(0, size - len(start)))


def names(count, prefix="key"):
    """Return distinct keys whose order differs from their sort order."""
    return [f"{prefix}-{number * 7_919 % 1_000_003:07}" for number in range(count)]


class Keys:
    """A session on one node. Calls are retried while the node is unavailable, under the same request id."""

    def __init__(self, channel, session):
        self.stub = dedup_pb2_grpc.DedupServiceStub(channel)
        self.session = session
        self._requests = 0

    async def call(self, method, request):
        if "request_id" in request.DESCRIPTOR.fields_by_name:
            self._requests += 1
            request.request_id = f"{self.session}-{self._requests}"
        request.tenant = "default"
        return await _until_answered(getattr(self.stub, method), request)

    async def begin(self, key, **fields):
        return await self.call("BeginRecord", dedup_pb2.BeginRecordRequest(key=key, session_id=self.session, **fields))

    async def get(self, key):
        return (await self.call("GetRecord", dedup_pb2.GetRecordRequest(key=key))).record

    async def list(self, **fields):
        request = dedup_pb2.ListRecordsRequest(**fields)
        records = []
        while True:
            page = await self.call("ListRecords", request)
            records += page.records
            if not page.next_page_token:
                return records
            request.page_token = page.next_page_token

    async def store(self, keys, size=0, **fields):
        async def store_one(key):
            begun = await self.begin(key, **fields)
            assert begun.outcome == dedup_pb2.BEGIN_OUTCOME_NEW, (key, begun)
            done = {"key": key, "session_id": self.session, "attempt": 1, "result": result_of(key, size)}
            await self.call("CompleteRecord", dedup_pb2.CompleteRecordRequest(**done))

        await _for_each(keys, store_one)

    async def expect_stored(self, keys, size=0):
        async def expect_one(key):
            begun = await self.begin(key)
            assert (begun.outcome, begun.record.result) == (dedup_pb2.BEGIN_OUTCOME_COMPLETED, result_of(key, size)), (
                key
            )

        await _for_each(keys, expect_one)


async def _for_each(keys, handle):
    left = iter(keys)

    async def work():
        for key in left:
            await handle(key)

    await asyncio.gather(*(work() for _ in range(CALLERS)))


async def _until_answered(method, request):
    async with asyncio.timeout(WAIT_S):
        while True:
            try:
                return await method(request, timeout=WAIT_S, wait_for_ready=True)
            except grpc.aio.AioRpcError as error:
                if error.code() is not grpc.StatusCode.UNAVAILABLE:
                    raise


@asynccontextmanager
async def keys_at(node):
    async with node.channel() as channel:
        request = session_pb2.OpenSessionRequest(tenant="default", ttl_ms=3_600_000)
        opened = await _until_answered(session_pb2_grpc.SessionServiceStub(channel).OpenSession, request)
        yield Keys(channel, opened.session.session_id)


def metric(node, name):
    """Return the value of a series, such as ``sealed_rows``, or None if the node does not report it."""
    found = re.search(rf"^tenure_{re.escape(name)} (\S+)$", node.get("metrics")[1] or "", re.MULTILINE)
    return float(found[1]) if found else None


async def written(*nodes):
    """Wait until the nodes have sealed rows, and all of them are in their databases."""
    for node in nodes:
        await eventually(
            lambda node=node: metric(node, "sealed_bytes") and metric(node, "sealed_unwritten_bytes") == 0, WAIT_S
        )


@asynccontextmanager
async def started(nodes):
    """Run the nodes, and yield once they are ready and seal rows."""
    with ExitStack() as stack:
        for node in nodes:
            stack.callback(node.kill)
            node.start()
        await all_ready(list(nodes))
        for node in nodes:
            await eventually(
                lambda node=node: metric(node, 'limit_used_ratio{limit="live_records"}') is not None, WAIT_S
            )
        yield
