"""Finished work on the disks of real voters, as an agent and an operator see it."""

import asyncio
from collections import Counter

import pytest
import tenure

from tests.client.durable.support import OPTIONS, Mail
from tests.client.sidecar_helpers import working
from tests.sealed.cluster import SHRUNK, Cluster, cli
from tests.support.stored_keys import WAIT_S, metric
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

SEALS_ALL = SHRUNK + "from sidecar.core.jobs import sealing\nsealing.RECENT_MAX = 0\n"
ORDERS = 40
SECRET = "ann-at-example"


def serve_orders(client, mail):
    @tenure.effect(key=lambda to: to)
    async def send(to):
        return await asyncio.to_thread(mail.send, to)

    @tenure.effect(key=lambda to: to, scope="job")
    async def welcome(to):
        return await asyncio.to_thread(mail.send, to)

    @client.job("orders", **OPTIONS, history_count=1_000)
    async def handle(run):
        await welcome(f"{SECRET}-welcome")
        return [await send(f"{SECRET}-{run.payload.decode()}-{step}") for step in ("receipt", "parcel")]


async def order(client, numbers):
    return [await client.trigger_job("orders", payload=f"o{each}", key=f"order/{each}") for each in numbers]


async def finished(client, count):
    async def has_finished():
        return len(await client.occurrences("orders", state="succeeded")) == count

    await eventually(has_finished, WAIT_S, f"{count} orders have succeeded", poll_s=0.2)


def has_secret(node):
    return any(SECRET.encode() in path.read_bytes() for path in (node.folder / node.node / "sealed").iterdir())


async def test_history_survives_a_kill_and_leaves_every_database_when_erased(tmp_path):
    with Mail().serving() as mail:
        async with Cluster(tmp_path, prelude=SEALS_ALL) as cluster:
            await cluster.start()
            home, _, absent = cluster.nodes
            await cluster.lead(home)
            async with tenure.connect(home.address) as client:
                serve_orders(client, mail)
                await client.apply_job("orders", **OPTIONS, history_count=1_000)
                async with working(client):
                    first = await order(client, range(ORDERS // 2))
                    absent.kill()
                    await order(client, range(ORDERS // 2, ORDERS))
                    await cluster.start()
                    await finished(client, ORDERS)
                    await cluster.scrubbed()
                    repeats = await order(client, range(ORDERS))

                assert all(each.repeated for each in repeats)
                assert len(mail.received) == 1 + 2 * ORDERS and set(Counter(mail.received).values()) == {1}
                assert metric(home, "occurrences") == ORDERS and metric(home, "sealed_rows") > 5 * ORDERS
                assert b"o0-receipt" in (await client.get_occurrence(first[0])).result
                for node in cluster.nodes:
                    story = await cli(node, "explain", "orders", "--key", "order/0")
                    assert "succeeded" in story and "o0-parcel" in story and has_secret(node)

                absent.kill()
                await client.delete_job("orders", erase=True)
                assert await client.occurrences("*") == []
            await cluster.start()
            await eventually(lambda: not any(map(has_secret, cluster.nodes)), WAIT_S, "no database has the content")
            assert cluster.list_damage() == []
