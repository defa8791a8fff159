"""The limits on the memory of open calls, scaled down. tests/end_to_end/test_large_calls.py measures real processes."""

from __future__ import annotations

import asyncio
import gc

import grpc
import pytest
from tenure.v1 import dedup_pb2, session_pb2

from sidecar.services.calls import message_memory
from sidecar.services.calls.window import Window
from sidecar.services.leases import AcquireCall
from sidecar.services.sessions.stream import AgentStream
from tests.services import api
from tests.services.api import DEADLINE_S, agent, refused
from tests.support.waiting import eventually

LARGE = bytes(60_000)
FITTING = 3
SMALL_WINDOW = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 1_024))


@pytest.fixture
def memory(cluster, monkeypatch):
    monkeypatch.setattr(message_memory, "READS_MAX", 4)
    monkeypatch.setattr(message_memory, "PAUSE_S", 0.01)
    monkeypatch.setattr(message_memory, "HELD_BYTES_MAX", (2 * FITTING + 1) * len(LARGE))
    return cluster[0].api.admission.memory


@pytest.fixture
async def stubs(cluster):
    return cluster.stubs()


def build_completion(**fields):
    return dedup_pb2.CompleteRecordRequest(key="mail", attempt=1, result=LARGE, **fields)


def assert_retryable(refusal):
    assert (refusal.reason, refusal.definite) == ("OVERLOADED", True)
    assert refusal.detail.retry_delay_ms


async def test_slow_senders_block_nobody_and_oldest_finishes(stubs, memory):
    session = await api.open_session(stubs)
    calls = []
    for number in range(1, 5):
        calls.append(stubs.channel.stream_unary("/tenure.v1.SessionService/RenewSession")(timeout=60))
        await eventually(lambda number=number: len(memory._reads) == number)

    renewal = session_pb2.RenewSessionRequest(tenant="default", session_id=session)
    await stubs.session.RenewSession(renewal, timeout=DEADLINE_S)
    assert_retryable(await refused(calls[2]))
    await calls[0].write(renewal.SerializeToString())
    assert await calls[0]

    for call in calls:
        call.cancel()
    await eventually(lambda: not memory._reads and not memory._rejections)


async def test_large_endings_leave_capacity_for_others(stubs, memory, monkeypatch):
    sessions = {tenant: await api.open_session(stubs, tenant) for tenant in ("default", "other")}
    async with agent(stubs) as streaming:
        monkeypatch.setattr(Window, "has_room", lambda _, owner: getattr(owner, "tenant", owner) == "other")
        request = build_completion(tenant="default", session_id=sessions["default"])
        await streaming.start(1, complete_record=build_completion())
        waiting = [stubs.dedup.CompleteRecord(request, timeout=60) for _ in range(FITTING - 1)]
        await eventually(lambda: memory._held.total() > FITTING * len(LARGE))

        assert_retryable(await refused(stubs.dedup.CompleteRecord(request, timeout=DEADLINE_S)))
        assert (await streaming.do(2, complete_record=build_completion())).error.detail.reason == "OVERLOADED"
        request = build_completion(tenant="other", session_id=sessions["other"])
        assert (await refused(stubs.dedup.CompleteRecord(request, timeout=DEADLINE_S))).reason == "RECORD_NOT_FOUND"
        for call in waiting:
            call.cancel()
    await eventually(lambda: not memory._held)


@pytest.mark.parametrize("on_stream", [False, True])
async def test_unread_responses_count_until_their_caller_leaves(cluster, stubs, memory, on_stream):
    request = dedup_pb2.GetRecordRequest(tenant="default", key="mail")
    async with agent(stubs) as owner:
        await owner.do(1, begin_record=dedup_pb2.BeginRecordRequest(key="mail"))
        await owner.do(2, complete_record=build_completion())

    async with grpc.aio.insecure_channel(cluster[0].address, SMALL_WINDOW) as channel:
        if on_stream:
            unread = channel.stream_stream("/tenure.v1.SessionService/Connect", lambda m: m.SerializeToString())()
            await unread.write(session_pb2.ConnectRequest(attach={"tenant": "default", "open": {}}))
            operations = [{"id": n + 1, "timeout_ms": 60_000, "get_record": request} for n in range(FITTING)]
            await unread.write(session_pb2.ConnectRequest(operations=operations))
        else:
            read = channel.unary_stream("/tenure.v1.DedupService/GetRecord")
            unread = [read(request.SerializeToString(), timeout=60) for _ in range(FITTING)]
        await eventually(lambda: memory._held.total() > FITTING * len(LARGE))
        assert_retryable(await refused(stubs.dedup.GetRecord(request, timeout=DEADLINE_S)))
    await eventually(lambda: not memory._held)
    assert (await stubs.dedup.GetRecord(request, timeout=DEADLINE_S)).record.result == LARGE


async def test_waits_that_end_together_take_linear_work(cluster, stubs, monkeypatch):
    """They also leave no cycles, which only a full collection would free."""
    count = 30
    rechecks = []
    recheck = AcquireCall._recheck_wait
    monkeypatch.setattr(AcquireCall, "_recheck_wait", lambda call: rechecks.append(None) or recheck(call))
    machine = cluster[0].runtime.proposer.machine

    def count_alive():
        return sum(type(each) in (AcquireCall, AgentStream) for each in gc.get_objects())

    await api.acquire(stubs, await api.open_session(stubs), "lock")
    session = await api.open_session(stubs)
    gc.collect()
    gc.disable()
    try:
        before = count_alive()
        async with agent(stubs) as streaming:
            await streaming.start(1, 60_000, acquire_lease={"name": "lock", "wait_ms": 50_000})
            waits = [asyncio.create_task(api.acquire(stubs, session, "lock", 60, wait_ms=50_000)) for _ in range(count)]
            await eventually(lambda: machine.counts()["waiters"] == count + 1)
        await stubs.session.CloseSession(
            session_pb2.CloseSessionRequest(tenant="default", session_id=session), timeout=60
        )
        await asyncio.gather(*waits, return_exceptions=True)
        assert len(rechecks) <= count
        await eventually(lambda: count_alive() <= before)
    finally:
        gc.enable()
