"""A session that waits for a lease and a key stays usable, however much else it does and whichever client it has."""

import asyncio
import os
import sys
from contextlib import AsyncExitStack, asynccontextmanager
from pathlib import Path

import pytest
import tenure
from tenure.v1 import cluster_pb2, dedup_pb2

from scripts import releases
from sidecar.dev.processes import base_environment, tie_to_parent
from tests.services.api import acquire, agent, get_lease, open_session, release
from tests.services.cluster import Stubs
from tests.support.sidecars import one
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, STOP_S, program_environment

pytestmark = pytest.mark.process

STANDBY = str(Path(__file__).with_name("standby.py"))
LIMIT = 40
HOUR_MS = 3_600_000


@asynccontextmanager
async def rivalry(folder, limit=LIMIT):
    """Yield a sidecar, a rival's client, and the lease and the attempt that the rival holds."""
    node = one(folder, limits_stream_requests_max=limit)
    async with AsyncExitStack() as stack:
        stack.callback(node.kill)
        node.start()
        await node.ready()
        rival = await stack.enter_async_context(tenure.connect(node.address, ttl_ms=120_000, timeout=STOP_S))
        yield node, rival, await rival.acquire("taken"), await rival.begin("mail")


@asynccontextmanager
async def standby(node, client=NOW, style="async"):
    """Yield a function that sends the program a number of checkpoints to write, if any, and returns its next line."""
    process = await asyncio.create_subprocess_exec(
        *tie_to_parent([sys.executable, STANDBY, node.address, style]),
        env=os.environ | program_environment(client),
        stdin=asyncio.subprocess.PIPE,
        stdout=asyncio.subprocess.PIPE,
    )

    async def hear(checkpoints=0):
        if checkpoints:
            process.stdin.write(b"%d\n" % checkpoints)
        return (await asyncio.wait_for(process.stdout.readline(), STOP_S + checkpoints / 20)).decode().strip()

    async def is_waiting():
        stubs = Stubs(node.address)
        async with stubs.channel:
            return (await get_lease(stubs, "taken")).waiter_count and (await get_lease(stubs, "mailer")).holders

    try:
        await eventually(is_waiting, STOP_S)
        yield hear
    finally:
        process.kill()
        await process.wait()


async def restart(node):
    node.kill()
    node.start()
    await node.ready()


async def hand_over(lease, attempt, hear):
    await attempt.fail("later", retryable=True)
    assert await hear() == "released"
    await lease.release()
    assert await hear() == "elected"


@pytest.mark.parametrize(
    ("client", "style", "limit", "restarts"),
    [
        pytest.param("", "async", LIMIT, False, marks=pytest.mark.gate),
        ("", "sync", LIMIT, True),
        ("0.9.0", "async", LIMIT, True),
        pytest.param("", "async", 10_000, True, marks=pytest.mark.slow),
    ],
)
async def test_standby_writes_more_checkpoints_than_the_limit(tmp_path, client, style, limit, restarts):
    async with (
        rivalry(tmp_path, limit) as (node, _, lease, attempt),
        standby(node, releases.get(client) if client else NOW, style) as hear,
    ):
        assert await hear(limit * 11 // 10) == "written"
        if restarts:
            await restart(node)
            assert await hear(2 * LIMIT) == "written"
        await hand_over(lease, attempt, hear)


async def test_waits_from_level_9_stop_pinning_results(tmp_path):
    old = releases.get("0.10.0")
    node = one(tmp_path, feature_level_max=9)

    async def count_results():
        lines = (await asyncio.to_thread(node.get, "metrics"))[1].splitlines()
        return next(float(line.split()[1]) for line in lines if line.startswith("tenure_stored_requests "))

    async def is_above(count):
        return await count_results() > count

    async def is_below(count):
        return await count_results() < count

    async with AsyncExitStack() as stack:
        stack.callback(node.kill)
        node.start(environment=base_environment() | old.environment)
        await node.ready()
        # The rival uses the stubs, because today's client rejects level 9.
        stubs = Stubs(node.address)
        await stack.enter_async_context(stubs.channel)
        await until_level_9(stubs)
        rival = await open_session(stubs, ttl_ms=120_000)
        lease = await acquire(stubs, rival, "taken")
        mail = {"tenant": "default", "session_id": rival, "key": "mail"}
        await stubs.dedup.BeginRecord(dedup_pb2.BeginRecordRequest(**mail), timeout=STOP_S)
        hear = await stack.enter_async_context(standby(node, old))
        assert await hear(LIMIT) == "written"
        await eventually(lambda: is_above(LIMIT))

        node.settings["feature_level_max"] = None
        await restart(node)
        assert await hear(LIMIT) == "written"
        await eventually(lambda: is_below(LIMIT))
        failure = dedup_pb2.FailRecordRequest(**mail, attempt=1, retryable=True)
        await stubs.dedup.FailRecord(failure, timeout=STOP_S, wait_for_ready=True)
        assert await hear() == "released"
        await release(stubs, rival, "taken", lease.token)
        assert await hear() == "elected"


async def until_level_9(stubs):
    async def has_level():
        return (await stubs.cluster.GetStatus(cluster_pb2.GetStatusRequest(), timeout=STOP_S)).feature_level.level == 9

    await eventually(has_level, STOP_S)


async def test_client_on_stubs_that_pins_its_acknowledgement(tmp_path):
    wait = {"acquire_lease": {"name": "taken", "wait_ms": HOUR_MS}}
    async with rivalry(tmp_path) as (node, _, lease, _):
        stubs = Stubs(node.address)
        async with stubs.channel:
            async with agent(stubs, ttl_ms=120_000, disconnect_grace_ms=120_000) as first:
                await first.start(1, HOUR_MS, **wait)
                for number in range(2, 4 * LIMIT, 2):
                    token = (await first.acquire(number, "own")).token
                    released = await first.do(number + 1, release_lease={"name": "own", "token": token})
                    assert released.HasField("release_lease"), released
            await lease.release()
            async with agent(stubs, first.session) as second:
                assert (await second.do(1, HOUR_MS, **wait)).acquire_lease.token > token
                forgotten = await second.do(2, acquire_lease={"name": "own"})
                assert forgotten.error.detail.reason == "OUTCOME_UNKNOWN"
                assert not (await second.do(4 * LIMIT, get_lease={"name": "own"})).get_lease.lease.holders


async def test_more_waits_than_slots_block_no_other_call(tmp_path):
    async with (
        rivalry(tmp_path, 10_000) as (node, _, _, attempt),
        tenure.connect(node.address, ttl_ms=120_000, timeout=STOP_S) as client,
    ):
        waits = [asyncio.create_task(client.begin("mail", wait=3_600)) for _ in range(1_100)]
        await asyncio.sleep(0)  # The waits go first.
        for _ in range(2):
            await (await client.acquire("own")).release()
            await restart(node)
        for wait in waits[600:]:
            wait.cancel()
        await attempt.complete(b"sent")
        results = await asyncio.wait_for(asyncio.gather(*waits[:600]), STOP_S)
        assert {each.result for each in results} == {b"sent"}
