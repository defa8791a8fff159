"""Deploys, outages and blocked loops of leaders in real processes, as a receiver and an operator see them."""

from __future__ import annotations

import asyncio
import os
import signal
import sys
from asyncio.subprocess import PIPE
from contextlib import AsyncExitStack, asynccontextmanager

import pytest
import tenure
from tenure.v1 import election_pb2 as pb
from tenure.v1 import lease_pb2

from tests.client.election.test_leaders_sidecar import until_counts
from tests.support.sidecars import ROOT, leases
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

SENDER = """
import asyncio, itertools, logging, sys, tenure
from tenure._election import key_waits
key_waits.KEYS_TIMEOUT_S = 60
logging.basicConfig(stream=sys.stdout, level=logging.INFO)
agent = tenure.Agent("sender")

@agent.idempotent(key=str)
async def send(number):
    reader, writer = await asyncio.open_unix_connection(sys.argv[1])
    writer.write(b"%d\\n" % number)
    await reader.read()
    writer.close()

@agent.leader("poller")
async def poll(lease):
    for number in itertools.count():
        await send(number)

asyncio.run(agent.work())
"""
BLOCKER = """
import asyncio, sys, tenure
agent = tenure.Agent("blocker", ttl_ms=3_000)
all_lead = asyncio.Barrier(3)

async def lead(lease):
    await all_lead.wait()
    sys.stdin.read()

for name, timeout in {"patient": 600, "overdue": 6, "default": None}.items():
    agent.leader(name, heartbeat_timeout=timeout, owner="mail")(lead)
agent.run()
"""
IDLER = """
import tenure
agent = tenure.Agent("idler", ttl_ms=3_000)
agent.leader("poller")(lambda lease: print("leads") or lease.wait_cancelled(None))
agent.run()
"""


@asynccontextmanager
async def python(sidecar, *arguments):
    process = await asyncio.create_subprocess_exec(
        sys.executable, "-u", *arguments, cwd=ROOT, env=os.environ | {"TENURE_ADDRESS": sidecar.address},
        stdin=PIPE, stdout=PIPE, stderr=asyncio.subprocess.STDOUT,
    )  # fmt: skip
    try:
        yield process
    finally:
        if process.returncode is None:
            process.kill()
        await process.communicate(b"\n")


async def until_printed(process, text):
    await asyncio.wait_for(process.stdout.readuntil(text.encode()), 30)


async def get_lease(sidecar, name="poller"):
    async with sidecar.channel() as channel:
        request = lease_pb2.GetLeaseRequest(tenant="default", name=name)
        return (await leases(channel).GetLease(request, timeout=30)).lease


async def first_end(sidecar):
    async def read():
        return (await get_lease(sidecar)).election.terms[-1].end

    await eventually(read, 30, poll_s=0.1)
    return await read()


@pytest.mark.parametrize("stop", ["SIGTERM", "SIGINT", "transfer"])
async def test_successor_continues_with_the_next_message(sidecar, folder, stop):
    await sidecar.ready()
    path = str(folder / "receiver")
    received, writers = [], []

    async def receive(reader, writer):
        writers.append(writer)
        connections.callback(writer.close)
        received.append(int(await reader.readline()))

    async with (
        await asyncio.start_unix_server(receive, path),
        AsyncExitStack() as connections,
        tenure.connect(sidecar.address) as client,
        sidecar.channel() as channel,
        python(sidecar, "-c", SENDER, path) as old,
    ):
        await eventually(lambda: received, 30)
        async with python(sidecar, "-c", SENDER, path):
            await until_counts(client, 1, 1)
            lease = await get_lease(sidecar)
            if stop == "transfer":
                request = lease_pb2.TransferLeaseRequest(
                    tenant="default", name="poller", token=lease.holders[0].token, actor="tests", reason="maintenance",
                    to_session_id=lease.waiters[0].session_id, stop_timeout_ms=30_000,
                )  # fmt: skip
                transfer = leases(channel).TransferLease(request, timeout=60)
            else:
                old.send_signal(signal.Signals[stop])
            await until_printed(old, "first finishes its open idempotency keys")
            writers[0].close()
            await eventually(lambda: len(received) > 1, 30)
            assert received == [0, 1]
            assert stop != "transfer" or (await transfer).holder_stopped
            assert await first_end(sidecar) == (pb.TERM_END_TRANSFERRED if stop == "transfer" else pb.TERM_END_SHUTDOWN)


async def test_term_lost_in_an_outage_has_expired(sidecar):
    await sidecar.ready()
    async with python(sidecar, "-c", IDLER) as leader:
        await until_printed(leader, "leads")
        sidecar.kill()
        await until_printed(leader, "its leases and runs are lost")
        sidecar.start()
        await until_printed(leader, "leads")
        assert await first_end(sidecar) == pb.TERM_END_SESSION_EXPIRED


async def test_locked_command_stopped_by_an_outage_has_expired(sidecar):
    await sidecar.ready()
    script = "trap 'echo stopped; exit' TERM; echo leads; while :; do sleep 0.1; done"
    command = ["lock", "poller", "--election", "--ttl", "6", "--", "sh", "-c", script]
    async with python(sidecar, "-m", "sidecar", *command) as lock:
        await until_printed(lock, "leads")
        sidecar.signal(signal.SIGSTOP)
        try:
            await until_printed(lock, "stopped")
        finally:
            sidecar.signal(signal.SIGCONT)
        assert await first_end(sidecar) == pb.TERM_END_SESSION_EXPIRED


async def test_blocked_loop_alerts_only_past_the_timeout(sidecar):
    async def alerts(name):
        return (await get_lease(sidecar, name)).election.alerting

    await sidecar.ready()
    async with python(sidecar, "-c", BLOCKER) as leader:
        await until_printed(leader, "leader overdue has stalled")
        await eventually(lambda: alerts("overdue"), 30, poll_s=0.1)
        await eventually(lambda: alerts("default"), 30, poll_s=0.1)
        assert not await alerts("patient")
        async with python(sidecar, "-m", "sidecar", "status") as status:
            text = (await status.stdout.read()).decode()
    assert "overdue" in text
    assert "patient" not in text
