"""The client of 0.2.0 and the current one share a database, whichever of them has installed the schema last."""

import asyncio
import json
import os
import secrets
import subprocess
import sys
from pathlib import Path

import psycopg
import pytest
import tenure
from tenure import postgres
from tenure.postgres import fence

from scripts import releases
from sidecar.cli import app
from tests.databases.postgres_drivers import psycopg_
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


def run_released(*arguments):
    environment = os.environ | releases.get("0.2.0").environment
    command = [sys.executable, *map(str, arguments)]
    return subprocess.run(command, env=environment, stdout=subprocess.PIPE, check=True, timeout=60).stdout


def released_client(*arguments):
    return json.loads(run_released(Path(__file__).with_name("released_postgres.py"), *arguments))


def released_sql():
    return (releases.get("0.2.0").folder / "clients/python/src/tenure/postgres/tenure.sql").read_text()


def reject(_):
    raise postgres.Undeliverable("no mailbox")


async def test_rolling_upgrade_works_with_old_release_grants(database, lease, caplog):
    run_released("-m", "sidecar", "postgres", "install", database)
    with psycopg.connect(database) as owner:
        role = f"agent_{secrets.token_hex(4)}"
        owner.execute(f"create role {role} login; grant usage on schema tenure to {role}")
        owner.execute(f"grant select, insert, update, delete on all tables in schema tenure to {role}")
    url = database.replace("tenure@", f"{role}@")

    async with psycopg_(url) as (connection, execute):

        async def write():
            await execute("select tenure.send('mail', '1', 'a')")
            return "current"

        async def once(token, key):
            """Return the result, and whether the client has warned of an old schema."""
            fence.warn_of_old_schema.cache_clear()
            caplog.clear()
            lease.token = token
            return await postgres.once(connection, lease, write, key=key), "tenure postgres install" in caplog.text

        assert released_client(url, 10, "a") == "released"
        assert await once(11, "b") == ("current", True)
        with pytest.raises(tenure.Retry, match="no mailbox"):
            await postgres.deliver(connection, lease, reject)

        assert app.run(["postgres", "install", database]) == 0
        with pytest.raises(tenure.StaleToken):
            await once(10, "late")
        assert await once(11, "a") == ("released", False)
        assert released_client(url, 12, "c") == "released"
        await execute("select tenure.set_aside('a.1')")

        run_released("-m", "sidecar", "postgres", "install", database)
        assert await once(13, "d") == ("current", True)
        assert released_client(url, 12, "late") == "stale"
        await execute("select tenure.resend('a.1')")

        assert app.run(["postgres", "install", database]) == 0
        assert await once(13, "e") == ("current", False)
    assert released_client(url, 14) == ["b.1", "c.1", "d.1", "a.1", "e.1"]


@pytest.mark.parametrize("released_first", [True, False])
async def test_outbox_keeps_message_order_during_schema_upgrade(database, admin, released_first):
    before, after = (released_sql(), postgres.sql()) if released_first else (postgres.sql(), released_sql())
    admin.execute("set lock_timeout = '10s';" + before)
    async with psycopg_(database) as (_, one), psycopg_(database) as (_, two):
        await one("begin; select tenure.send('mail', '1', 'a')")
        admin.execute(after)
        waiting = asyncio.create_task(two("select tenure.send('mail', '2', 'a')"))
        await eventually(lambda: admin.execute("select from pg_locks where not granted").rowcount)
        await one("commit")
        await waiting
    assert admin.execute("select body from tenure.outbox order by id").fetchall() == [(1,), (2,)]


async def test_takeover_disconnects_old_client_if_role_is_marked_direct(database, admin, lease):
    admin.execute(f"alter role tenure in database {admin.info.dbname} set tenure.direct = on")
    async with psycopg_(database) as (_, old), psycopg_(database) as (new, _):
        await old("begin; select tenure.enter('default/lease/report', 0, 60000, null, '')")
        assert await asyncio.wait_for(postgres.once(new, lease, lambda: "done", key="a"), 30) == "done"
        with pytest.raises(psycopg.OperationalError):
            await old("commit")
