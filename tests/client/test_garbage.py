"""Calls and runs leave nothing for the garbage collector of the agent."""

import asyncio
from itertools import count

import pytest
import tenure

from tests.client.sidecar_helpers import MANUAL, until_ended, until_served, working
from tests.support import sidecars
from tests.support.garbage import no_garbage

pytestmark = pytest.mark.process

TIMES = 5
KEYS = map(str, count())


@pytest.fixture
async def address(folder):
    async with sidecars.running(folder) as running:
        yield running.address


async def acquired(client):
    await (await client.acquire("lock")).release()


async def held(client):
    async with client.lease("lock"):
        pass


async def done_once(client):
    @client.idempotent(key=lambda key: key)
    async def pay(key):
        return key

    key = next(KEYS)
    assert await pay(key) == await pay(key)


async def guarded(client):
    async with client.guard():
        pass


@pytest.mark.parametrize("call", [acquired, held, done_once, guarded])
async def test_a_call_leaves_no_garbage(address, call):
    async with tenure.connect(address) as client:
        with no_garbage("tenure"):
            for _ in range(TIMES):
                await call(client)


async def test_sync_call_leaves_no_garbage(address):
    def calls():
        with tenure.connect_sync(address) as client, no_garbage("tenure"):
            for number in range(TIMES):
                client.acquire("lock").release()
                with client.lease("lock"):
                    client.idempotent(key=str)(abs)(number)

    await asyncio.to_thread(calls)


@tenure.effect
async def mail():
    return "sent"


@tenure.effect
def mail_sync():
    return "sent"


async def in_loop(run):
    await run.checkpoint("half")
    return await mail()


def in_thread(run):
    run.checkpoint("half")
    return mail_sync()


@pytest.mark.parametrize("handler", [in_loop, in_thread])
async def test_a_run_leaves_no_garbage(address, handler):
    async with tenure.connect(address) as client:
        client.job("report", **MANUAL)(handler)
        async with working(client):
            await until_served(client, "report")
            with no_garbage("tenure"):
                for _ in range(TIMES):
                    await client.trigger_job("report")
                    await until_ended(client, "report", state="succeeded")
