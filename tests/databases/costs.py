"""The cost of the guarantees: ``python -m tests.databases.costs``, after ``make test-databases``.

The ways that are compared alternate, so that other load on the machine meets all of them alike.
"""

import asyncio
import os
import statistics
import time

import psycopg
import redis
import tenure
from temporalio.client import Client
from tenure import postgres, temporal, testing
from tenure._base.runtime.drivers import await_if_needed
from tenure.redis import Lock, once_sync, write_sync

from tests.databases import servers


async def compare(count, ways):
    took = {name: [] for name in ways}
    for number in range(count):
        for name, way in ways.items():
            began = time.perf_counter()
            await await_if_needed(way(str(number)))
            took[name].append(time.perf_counter() - began)
    for name, seconds in took.items():
        best = min(seconds) * 1000
        median = statistics.median(seconds) * 1000
        load = os.getloadavg()[0]
        print(f"{name:26} best {best:6.2f} ms, median {median:6.2f} ms of {count}, at a load of {load:.1f}")


def of_postgres(lease):
    with servers.postgres() as url, psycopg.connect(url, autocommit=True) as connection:
        connection.execute(postgres.sql() + "create table effect (what int)")

        def write():
            connection.execute("insert into effect values (1)")

        def transaction(fenced):
            with connection.transaction():
                if fenced:
                    postgres.enter_sync(connection, lease)
                write()

        ways = {
            "Postgres: a transaction": lambda _: transaction(fenced=False),
            "Postgres: with enter": lambda _: transaction(fenced=True),
            "Postgres: once": lambda key: postgres.once_sync(connection, lease, write, key=key),
        }
        asyncio.run(compare(1_500, ways))


def of_redis(client, lease):
    with servers.redis() as url, redis.Redis.from_url(url) as server:
        writes = {
            "Redis: SET": lambda key: server.set("a", key),
            "Redis: write": lambda key: write_sync(server, lease, ("SET", "a", key)),
            "Redis: once": lambda key: once_sync(server, lease, ("SET", "a", key), key=key),
        }
        asyncio.run(compare(1_500, writes))
        locks = {"redis-py": server.lock("l"), "Tenure": Lock(client, "l"), "both": Lock(client, "l", also=server)}
        ways = {f"Lock: {name}": lambda _, lock=lock: lock.acquire() and lock.release() for name, lock in locks.items()}
        asyncio.run(compare(300, ways))


async def of_temporal(run):
    client = await Client.connect(run.payload.decode())
    ways = {
        "Temporal: start_workflow": lambda key: client.start_workflow("Report", id=key, task_queue="none"),
        "Temporal: start": lambda key: temporal.start(client, run, "Report", key=key, task_queue="none"),
    }
    await compare(300, ways)


if __name__ == "__main__":
    with testing.sidecar() as sidecar, tenure.connect_sync(sidecar.address) as client, client.lease("costs") as lease:
        of_postgres(lease)
        of_redis(client, lease)
    with servers.temporal() as address:
        asyncio.run(testing.run(of_temporal, payload=address, timeout=600))
