"""A successor disconnects an older holder and no other client, directly and behind a real PgBouncer."""

import asyncio
import socket
from contextlib import suppress

import psycopg
import pytest
from tenure import postgres

from scripts import releases
from tests.databases import servers
from tests.databases.postgres_drivers import DRIVERS, psycopg_
from tests.support.waiting import eventually

# Keys in the range where 0.2.0 looked for tokens. The lock of the lane customer-211 was in that range, too.
HIGH = 0x7440000000000000 + 2**50
LOW = 0x7440000000000000

# Holds a successor between its choice of a process and the signal, for as long as a test holds advisory lock 1.
DELAYED_SIGNAL = """
    create function public.pg_terminate_backend(int, bigint) returns boolean language sql as $$
      select pg_advisory_xact_lock_shared(1);
      select pg_catalog.pg_terminate_backend($1, $2)
    $$;
    alter database reused set search_path = public, pg_catalog;
    select pg_advisory_lock(1)
"""


def is_blocked(admin):
    return admin.execute("select from pg_locks where not granted").rowcount


def is_sleeping(admin):
    return admin.execute("select from pg_stat_activity where wait_event = 'PgSleep' and query ~ 'sleep'").rowcount


def take_over(connection, lease):
    return asyncio.create_task(asyncio.wait_for(postgres.once(connection, lease, lambda: "done", key="a"), 30))


async def test_older_holder_is_disconnected_despite_other_locks(database, admin, lease):
    async with psycopg_(database) as (old, execute), psycopg_(database) as (new, _):
        await execute("begin")
        await postgres.enter(old, lease)
        await execute("select tenure.enter('another fence', 1000, 60000), tenure.send('mail', '1', 'customer-211')")
        await execute(f"select pg_advisory_xact_lock({HIGH}), pg_advisory_xact_lock_shared({HIGH + 1})")
        hanging = asyncio.create_task(execute("select pg_sleep(60)"))
        lease.token += 1
        assert await take_over(new, lease) == "done"
        with pytest.raises(psycopg.errors.AdminShutdown):
            await hanging


async def test_unrelated_lock_holder_is_not_disconnected(database, admin, lease):
    lease.token = 100
    admin.execute(f"select pg_advisory_lock_shared(key) from unnest(array[{LOW}, 0, 1, -1]) key")
    async with psycopg_(database) as (first, execute), psycopg_(database) as (second, _):
        async with first.transaction():
            await postgres.enter(first, lease)
            await execute("select tenure.enter('another fence', 1, 60000)")
            await execute(f"select pg_advisory_xact_lock_shared({LOW} + n) from generate_series(0, 200) n")
            # The first of the two locks with which token 99 would announce itself.
            base = "tenure.lock_key(pg_backend_pid() || ' ' || tenure.lock_key('tenure.fence default/lease/report'))"
            await execute(f"select pg_advisory_xact_lock_shared({base} # 99)")
            waiting = take_over(second, lease)
            await eventually(lambda: is_blocked(admin))  # it blocks only if it has found no older holder
        assert await waiting == "done"


async def test_every_driver_detects_direct_and_pooled_connections(database, admin, lease):
    admin.execute(f"alter database {admin.info.dbname} set tenure.direct = on")
    for number, connect in enumerate(DRIVERS.values()):
        with servers.pgbouncer(database) as pooled:  # a new one, because it keeps a driver's prepared statements
            for url, direct in ((database, "true"), (pooled, "false")):
                async with connect(url) as (connection, execute):

                    async def write(execute=execute):
                        await execute("insert into effect values (current_setting('tenure.direct'))")

                    await postgres.once(connection, lease, write, key=f"{number} {direct}")
                assert admin.execute("delete from effect returning what").fetchall() == [(direct,)]


@pytest.mark.parametrize("schema", ["0.2.0", "current", "0.2.0 over current"])
async def test_takeover_does_not_disconnect_next_user_of_pooled_connection(database, admin, lease, schema):
    """The schema of 0.2.0 shows that this test produces the race."""
    if schema == "0.2.0":
        admin.execute("drop schema tenure cascade")
    if schema != "current":
        admin.execute((releases.get("0.2.0").folder / "clients/python/src/tenure/postgres/tenure.sql").read_text())
    admin.execute(DELAYED_SIGNAL)
    with servers.pgbouncer(database) as url:
        async with psycopg_(url) as (old, execute), psycopg_(database) as (new, _), psycopg_(url) as (_, bystander):
            await execute("begin")
            await postgres.enter(old, lease)
            process = await (await execute("select pg_backend_pid()")).fetchone()
            lease.token += 1
            successor = take_over(new, lease)
            await eventually(lambda: is_blocked(admin))
            await execute("rollback")
            await bystander("begin")
            assert await (await bystander("select pg_backend_pid()")).fetchone() == process
            admin.execute("select pg_advisory_unlock(1)")
            assert await successor == "done"
            with suppress(psycopg.OperationalError):
                await bystander("insert into effect values ('bystander'); commit")
    assert admin.execute("table effect").fetchall() == ([] if schema == "0.2.0" else [("bystander",)])


async def test_takeover_succeeds_after_pooled_holder_dies_during_statement(database, admin, lease):
    with servers.pgbouncer(database) as url:
        async with psycopg_(url) as (old, execute), psycopg_(url) as (new, _):
            await execute("begin")
            await postgres.enter(old, lease)
            hanging = asyncio.create_task(execute("select pg_sleep(60)"))
            await eventually(lambda: is_sleeping(admin))
            with socket.fromfd(old.fileno(), socket.AF_UNIX, socket.SOCK_STREAM) as stream:
                stream.shutdown(socket.SHUT_RDWR)
            with pytest.raises(psycopg.OperationalError):
                await hanging
            lease.token += 1
            assert await take_over(new, lease) == "done"


async def test_pgbouncer_query_timeout_ends_frozen_holder(database, admin, lease):
    with servers.pgbouncer(database, "query_timeout = 1") as url:
        async with psycopg_(url) as (old, execute), psycopg_(database) as (new, _):
            await execute("begin")
            await postgres.enter(old, lease)
            with pytest.raises(psycopg.Error):
                async with old.cursor().copy("copy effect from stdin") as copy:
                    lease.token += 1
                    result = await take_over(new, lease)
                    await copy.write_row(["late"])
    assert result == "done" and admin.execute("table effect").fetchall() == []
