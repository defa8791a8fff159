"""Crowds of large calls, and of waiters that leave together, cost a sidecar neither its memory nor its holders."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
from functools import partial
from pathlib import Path

import pytest
import tenure
from tenure.v1 import dedup_pb2, lease_pb2

from scripts.relays import relay_environment, voter_environment
from sidecar.dev.ports import free_ports
from sidecar.dev.state_dir import StateDir
from sidecar.server.sizing import MB
from sidecar.tls.issue import write_certificates
from tests.end_to_end.test_memory_cap import get_status, limit_file, start  # noqa: F401
from tests.services import api
from tests.services.cluster import Stubs
from tests.support.sidecars import DEFAULT_TIMING, START_S, one, running_relay, three
from tests.support.waiting import eventually

pytestmark = pytest.mark.process
RESULT = os.urandom(890_000)


def read_memory(pid, field):
    lines = Path(f"/proc/{pid}/status").read_text().splitlines()
    return next(int(line.split()[1]) * 1_024 for line in lines if line.startswith(field))


async def send_results(stubs, session, count):
    """Complete a key that does not exist, many times at once. Return the reasons of the errors."""
    request = dedup_pb2.CompleteRecordRequest(tenant="default", key="k", session_id=session, attempt=1, result=RESULT)
    data = request.SerializeToString()
    complete = stubs.channel.unary_unary("/tenure.v1.DedupService/CompleteRecord")
    refusals = await asyncio.gather(*(api.refused(complete(data, timeout=START_S)) for _ in range(count)))
    assert all(each.definite for each in refusals)
    return {each.reason for each in refusals}


async def stream_results(agent, count):
    """Do the same on one agent stream."""
    for number in range(1, count + 1):
        await agent.start(number, 600_000, complete_record={"key": "k", "attempt": 1, "result": RESULT})
    await eventually(lambda: len(agent.results) == count, START_S)
    return {each.error.detail.reason for each in agent.results.values()}


@pytest.mark.parametrize("through_relay", [False, True])
async def test_1500_large_calls_fit_under_a_cap(tmp_path, limit_file, through_relay):  # noqa: F811
    limit_file.write_text(str(1 << 30))
    folder = StateDir(tmp_path / "state")
    folder.open(keep=False)
    write_certificates(folder.certificates, "c1", {"n1": ["127.0.0.1"]})
    listener = f"127.0.0.1:{free_ports(1)[0]}"
    tls = {name.removeprefix("TENURE_"): value for name, value in voter_environment(folder, "n1", listener).items()}
    node = one(tmp_path, **DEFAULT_TIMING, **tls)
    node.use_prelude(f"open({str(limit_file.with_name('cgroup.procs'))!r}, 'wb', 0).write(b'0')")
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.callback(folder.close, keep=False)
        cleanup.callback(node.kill)
        start(node)
        address = node.address
        pids = [node.process.pid]
        if through_relay:
            settings = relay_environment(folder, "c1", [listener])
            relay = await cleanup.enter_async_context(running_relay("r", folder, settings))
            await relay.voter()
            address = relay.address
            pids.append(relay.pid)
        holder = await cleanup.enter_async_context(tenure.connect(address, timeout=START_S))
        lease = await cleanup.enter_async_context(holder.lease("held"))
        stubs = Stubs(address)
        cleanup.push_async_callback(stubs.channel.close)

        # A node that is busy with the flood would reject new sessions.
        session = await api.open_session(stubs, ttl_ms=600_000)
        agents = [await cleanup.enter_async_context(api.agent(stubs, ttl_ms=600_000)) for _ in range(60)]

        assert await send_results(stubs, session, 64) == {"RECORD_NOT_FOUND"}
        assert await send_results(stubs, session, 1_500) <= {"RECORD_NOT_FOUND", "OVERLOADED"}
        reasons = await asyncio.gather(*(stream_results(agent, 16) for agent in agents))
        assert set().union(*reasons) <= {"RECORD_NOT_FOUND", "OVERLOADED"}
        assert max(read_memory(pid, "VmHWM") for pid in pids) < 700 * MB
        await eventually(lambda: all(read_memory(pid, "VmRSS") < 250 * MB for pid in pids), START_S)
        held = await stubs.lease.GetLease(lease_pb2.GetLeaseRequest(tenant="default", name="held"), timeout=START_S)
        assert [each.token for each in held.lease.holders] == [lease.token]


async def test_many_large_results_at_once_do_not_end_the_stream(tmp_path):
    node = one(tmp_path, **DEFAULT_TIMING)
    async with contextlib.AsyncExitStack() as cleanup:
        cleanup.callback(node.kill)
        start(node)
        client = await cleanup.enter_async_context(tenure.connect(node.address, timeout=START_S))
        result = os.urandom(890_000)
        await (await client.begin("large")).complete(result)
        answers = await asyncio.gather(*(client.begin("large") for _ in range(12)))
        assert [each.result for each in answers] == [result] * 12
        assert 'method="Connect"' not in "".join(re.findall(".*RESOURCE_EXHAUSTED.*", node.get("metrics")[1]))


async def test_waiters_that_disconnect_cause_no_election(tmp_path):
    count = 5_000
    nodes = three(tmp_path, **DEFAULT_TIMING)
    async with contextlib.AsyncExitStack() as cleanup:
        for node in nodes.values():
            cleanup.callback(node.kill)
        start(*nodes.values())
        leader = nodes[get_status(nodes["n1"]).leader_id]
        stubs = Stubs(leader.address)
        cleanup.push_async_callback(stubs.channel.close)

        async def wait_for_queue(length):
            # Poll rarely and in a thread, because this loop sends the calls, and the leader is busy with them.
            line = f"\ntenure_lease_waiters {length}.0\n"
            await eventually(
                partial(asyncio.to_thread, lambda: line in (leader.get("metrics")[1] or "")), START_S, poll_s=0.5
            )

        await api.acquire(stubs, await api.open_session(stubs, ttl_ms=600_000), "lock")
        session = await api.open_session(stubs, ttl_ms=600_000)
        request = lease_pb2.AcquireLeaseRequest(tenant="default", name="lock", session_id=session, wait_ms=500_000)
        crowd = Stubs(leader.address)
        async with crowd.channel:
            waits = [crowd.lease.AcquireLease(request, timeout=600) for _ in range(count)]
            await wait_for_queue(len(waits))
            term = get_status(leader).term
        await wait_for_queue(0)
        assert get_status(leader).term == term
