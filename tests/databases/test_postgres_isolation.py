"""Concurrent fenced transactions at every isolation level, with every driver."""

import asyncio
from contextlib import AsyncExitStack

import pytest
import tenure
from tenure import postgres

from tests.databases.postgres_drivers import DRIVERS, psycopg_
from tests.support.waiting import eventually


@pytest.fixture(params=["read committed", "repeatable read", "serializable"])
def level(request, admin):
    admin.execute(f"alter database {admin.info.dbname} set default_transaction_isolation = '{request.param}'")
    return request.param


def count_waiting(admin):
    return admin.execute("select from pg_locks where not granted").rowcount


async def test_parallel_calls_of_holder_commit_and_stale_call_fails(database, admin, lease, level):
    for number, connect in enumerate(DRIVERS.values()):
        admin.execute("truncate effect, tenure.done, tenure.outbox; insert into effect values ('')")
        written = []

        def once(connection, execute, key, written=written):
            async def write():
                written.append(key)
                await execute("update effect set what = what || current_setting('transaction_isolation')")
                await execute("select tenure.send('mail', '1', 'a')")
                return key

            return asyncio.create_task(postgres.once(connection, lease, write, key=key))

        async with AsyncExitStack() as stack:
            first, _ = await stack.enter_async_context(psycopg_(database))
            stale, *others = [await stack.enter_async_context(connect(database)) for _ in range(5)]
            async with first.transaction():  # all the others take their snapshots before this one commits
                lease.token = 10 * (number + 1)
                await postgres.enter(first, lease)
                calls = [once(*connected, key) for connected, key in zip(others, "abcc", strict=True)]
                await eventually(lambda: count_waiting(admin) == 4)
            assert await asyncio.gather(*calls) == [*"abcc"]

            async with first.transaction():
                lease.token += 1
                await postgres.enter(first, lease)
                lease.token -= 1
                late = once(*stale, "d")
                await eventually(lambda: count_waiting(admin) == 1)
            with pytest.raises(tenure.StaleToken):
                await late
        assert sorted(written) == [*"abc"]
        assert admin.execute("table effect").fetchall() == [(level * 3,)]


async def test_unrelated_holders_do_not_conflict(database, admin, lease, level):
    both = asyncio.Barrier(2)

    async def commit(name):
        async with psycopg_(database) as (connection, execute), connection.transaction():
            await postgres.enter(connection, lease, name=name, key=name)
            await both.wait()
            await execute("select tenure.send('mail', '1', %s), tenure.keep(%s)", [name, name])
            await execute("set constraints all immediate")
            await both.wait()

    admin.execute("analyze")  # the planner prefers to scan a table that it knows to be small
    async with asyncio.TaskGroup() as group:
        for name in "ab":
            group.create_task(commit(name))
    assert admin.execute("select key, result from tenure.done order by 1").fetchall() == [("a", "a"), ("b", "b")]


async def test_delivery_continues_when_an_operator_moves_the_same_message(database, admin, lease, level):
    admin.execute("select tenure.send('mail', to_json(n), 'a') from generate_series(1, 2) n")
    async with psycopg_(database) as (connection, _), psycopg_(database) as (_, operator):
        await operator("begin; select tenure.set_aside(key) from tenure.outbox where body::text = '1'")
        delivery = asyncio.create_task(postgres.deliver(connection, lease, lambda _: None))
        await eventually(lambda: count_waiting(admin))
        await operator("commit")
        assert await delivery == 2
