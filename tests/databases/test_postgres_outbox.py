"""Lanes at size, deadlocks between lanes, and messages that cannot be sent, in a real Postgres."""

import asyncio

import psycopg
import pytest
import tenure
from tenure import postgres, testing

from tests.databases.postgres_drivers import DRIVERS, psycopg_
from tests.docs.page import block
from tests.support.waiting import eventually

LEVELS = ["read committed", "repeatable read", "serializable"]


def send(lane, body=1):
    return f"select tenure.send('mail', '{body}', '{lane}')"


def is_blocked(admin):
    return admin.execute("select from pg_locks where not granted").rowcount


def test_a_transaction_with_100_000_lanes_blocks_only_those_lanes(database, admin):
    with psycopg.connect(database) as large:
        large.execute("select count(tenure.send('mail', '1', 'customer-' || n)) from generate_series(1, 100000) n")
        admin.execute("set lock_timeout = '30s'")
        admin.execute("select tenure.send('mail', '2', 'other-' || n) from generate_series(1, 1000) n")
        admin.execute("set lock_timeout = '50ms'")
        with pytest.raises(psycopg.errors.LockNotAvailable):
            admin.execute(send("customer-77777"))
    assert admin.execute("select count(distinct lane) from tenure.outbox").fetchone() == (101_000,)
    assert admin.execute("table tenure.lane_lock").fetchall() == []


@pytest.mark.parametrize("level", LEVELS)
@pytest.mark.parametrize("constraints", ["deferred", "immediate"])
async def test_message_of_waiting_transaction_is_ordered_after_earlier_ones(database, admin, level, constraints):
    lane = "".join(f"{n**7:x}" for n in range(2_000))  # too long for an index
    async with psycopg_(database) as (_, one), psycopg_(database) as (_, two):
        for execute in (one, two):
            await execute(f"begin isolation level {level}; set constraints all {constraints}")
        await one(send(lane, 1))
        waiting = asyncio.create_task(two(send(lane, 3)))
        await eventually(lambda: is_blocked(admin))
        await one(send(lane, 2))
        await one("commit")
        await waiting
        await two("commit")
    assert admin.execute("select body from tenure.outbox order by id").fetchall() == [(1,), (2,), (3,)]


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg", "sqlalchemy, asyncpg"])
async def test_a_deadlock_loses_nothing_and_the_next_attempt_commits(database, admin, driver):
    attempts = []
    blocked = []
    async with DRIVERS[driver](database) as (connection, execute), psycopg_(database) as (_, other):
        await other(f"begin; set deadlock_timeout = '1h'; {send('b', 0)}")

        async def write():
            await execute(f"set local deadlock_timeout = {10 if len(attempts) == 1 else 60_000}")
            await execute(send("a"))
            if not blocked:
                blocked.append(asyncio.create_task(other(f"{send('a', 0)}; commit")))
                await eventually(lambda: is_blocked(admin))
            await execute(send("b"))
            return "written"

        async def handler(run):
            attempts.append(run.attempt)
            if len(attempts) > 1:
                await blocked[0]

            @tenure.effect(one_write=True, varies=("attempts", "blocked"))
            async def commit():
                return await postgres.once(connection, run, write)

            return await commit()

        ended = await testing.run(handler, attempts=2)
    assert (attempts, ended.result) == ([1, 2], b"written")
    messages = admin.execute("select lane, body from tenure.outbox order by id").fetchall()
    assert messages == [("b", 0), ("a", 0), ("a", 1), ("b", 1)]


@pytest.mark.parametrize("driver", DRIVERS)
async def test_an_undeliverable_message_is_kept_and_frees_its_lane(database, admin, lease, driver, caplog):
    keys = [admin.execute(send("a", body)).fetchone()[0] for body in (1, 2, 3)]
    sent = []

    def reject_the_first(message):
        if message.body == 1:
            raise postgres.Undeliverable("no mailbox \ud800")
        sent.append(message.key)

    async with DRIVERS[driver](database) as (connection, _):
        assert await postgres.deliver(connection, lease, reject_the_first) == 2
        [(key, tried, error)] = admin.execute("select key, tried, error from tenure.undeliverable")
        assert (key, tried) == (keys[0], 1) and "no mailbox" in error
        assert f"{key!r} was moved to the table tenure.undeliverable" in caplog.text

        admin.execute("select tenure.resend(%s)", [key])
        assert await postgres.deliver(connection, lease, lambda message: sent.append(message.key)) == 1
    assert sent == [keys[1], keys[2], keys[0]]
    assert admin.execute("table tenure.undeliverable").fetchall() == []


async def test_documented_outbox_repair_commands_work(database, admin, lease):
    commands = block("guide/integrations.md", "set_aside")
    stuck = admin.execute(send("a", 0)).fetchone()[0]
    failing, set_aside, listing, resend, discard = commands.replace("KEY", stuck).splitlines()
    admin.execute(send("a", 1))
    async with psycopg_(database) as (connection, _):
        with pytest.raises(tenure.Retry):
            await postgres.deliver(connection, lease, lambda message: 1 / message.body)
        assert [row[0] for row in admin.execute(failing)] == [stuck]
        admin.execute(set_aside)
        assert await postgres.deliver(connection, lease, lambda message: 1 / message.body) == 1
    assert [row[0] for row in admin.execute(listing)] == [stuck]
    for statement in (resend, set_aside, discard):
        admin.execute(statement)
    for statement in (resend, set_aside):
        with pytest.raises(psycopg.errors.NoDataFound, match="has no message with the key"):
            admin.execute(statement)
