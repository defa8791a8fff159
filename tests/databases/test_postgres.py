"""Writes, effects and messages in a real Postgres, with every driver (``make test-databases``)."""

from __future__ import annotations

import asyncio
import re
from functools import partial

import psycopg
import pytest
import sqlalchemy
import tenure
from sqlalchemy.orm import Session
from tenure import postgres, testing
from tenure.postgres import fence

from sidecar.cli import app
from tests.databases.agents import JOB
from tests.databases.postgres_drivers import DRIVERS, asyncpg_, psycopg_, psycopg_that_begins_by_itself
from tests.docs.page import block
from tests.support.waiting import eventually

TABLES = "create table if not exists effect (what text); create table if not exists received (key text, body json)"


@pytest.fixture(scope="module")
def url(postgres):
    assert app.run(["postgres", "install", postgres]) == 0
    with psycopg.connect(postgres) as connection:
        connection.execute(TABLES)
    return postgres


@pytest.fixture
def judge(url):
    """Plain SQL."""
    with psycopg.connect(url, autocommit=True) as connection:
        connection.execute("truncate effect, received, tenure.fence, tenure.done, tenure.outbox")

        def ask(sql):
            cursor = connection.execute(sql)
            return cursor.fetchall() if cursor.description else []

        yield ask


@pytest.fixture(params=DRIVERS)
async def connected(request, url):
    async with DRIVERS[request.param](url) as connected:
        yield connected


async def test_an_effect_commits_once_with_its_message(connected, lease, judge):
    connection, execute = connected

    async def write():
        await execute("insert into effect values ('report')")
        await execute("""select tenure.send('mail', '{"to": "team \\u0000"}')""")
        return {"pages": 3}

    results = [await postgres.once(connection, lease, write, key="monday") for _ in range(2)]
    assert results == [{"pages": 3}] * 2
    assert judge("select count(*) from effect") == [(1,)]
    assert judge("select key, topic from tenure.outbox") == [("monday.1", "mail")]

    got = []
    assert await postgres.deliver(connection, lease, got.append) == 1
    assert [(each.key, each.body) for each in got] == [("monday.1", {"to": "team \0"})]
    assert await postgres.deliver(connection, lease, got.append) == 0


async def test_an_older_token_changes_nothing(connected, lease, judge):
    connection, execute = connected
    lease.token += 2**40
    await postgres.once(connection, lease, lambda: "new", key="a")
    lease.token -= 1
    both = f"of default/lease/report has written with token {lease.token + 1}; this one has token {lease.token},"
    with pytest.raises(tenure.StaleToken, match=both) as raised:
        await postgres.once(connection, lease, lambda: execute("insert into effect values ('old')"), key="b")
    assert raised.value.current_token == lease.token + 1
    assert judge("select * from effect") == [] and judge("select key from tenure.done") == [("a",)]


async def test_failed_effect_writes_nothing(connected, lease, judge):
    connection, execute = connected

    async def write():
        await execute("insert into effect values ('half')")
        await execute("select tenure.send('mail', '{}')")
        return object()

    with pytest.raises(tenure.UnsupportedType, match="nothing was written"):
        await postgres.once(connection, lease, write, key="a")
    assert (
        judge("select what from effect union all select key from tenure.outbox union all select key from tenure.done")
        == []
    )


async def test_postgres_enter_requires_an_open_transaction(url, lease, judge):
    async with psycopg_(url) as (connection, execute):
        with pytest.raises(tenure.InvalidArgument, match="begin one first"):
            await postgres.enter(connection, lease)
        for _ in range(2):
            async with connection.transaction():
                if await postgres.enter(connection, lease, key="a") is None:
                    await execute("insert into effect values ('a')")
                with pytest.raises(tenure.InvalidArgument, match="in a transaction"):
                    await postgres.once(connection, lease, lambda: None, key="b")
        with pytest.raises(tenure.InvalidArgument, match="needs a key"):
            await postgres.once(connection, lease, lambda: None)
    assert judge("select * from effect") == [("a",)]


def test_sync_connection_deduplicates_effects_of_a_run(url, judge):
    def handler(run):
        with psycopg.connect(url) as connection:

            def write():
                connection.execute("insert into effect values (%s)", [run.idempotency_key])
                return "written"

            return postgres.once_sync(connection, run, write), postgres.once_sync(connection, run, write, key="other")

    ended = testing.run(handler, attempts=1)
    assert ended.json() == ["written", "written"]
    keys = [key for (key,) in judge("select key from tenure.done")]
    assert len(keys) == 2 and judge("select count(*) from effect") == [(2,)]
    assert judge("select count(*) from tenure.fence") == [(1,)]


async def test_failed_message_blocks_later_ones_in_its_lane(url, lease, judge):
    judge("select tenure.send('mail', to_json(n), case when n < 4 then 'a' end) from generate_series(1, 5) n")
    sent = []

    def send(message):
        if message.body == 2 and len(sent) < 4:
            raise OSError("no route")
        sent.append(message.body)

    async with asyncpg_(url) as (connection, _):
        with pytest.raises(tenure.Retry, match=r"3 messages were sent, 1 were not; the first: mail .*no route"):
            await postgres.deliver(connection, lease, send)
        assert judge("select tried, error from tenure.outbox where tried > 0") == [(1, "OSError: no route")]
        sent.append("again")
        assert await postgres.deliver(connection, lease, send) == 2
    assert sent == [1, 4, 5, "again", 2, 3]


async def test_messages_of_a_lane_are_numbered_in_the_order_of_commits(url, judge):
    async with psycopg_(url) as (one, _), psycopg_(url) as (two, _):
        async with one.transaction():
            await one.execute("select tenure.send('mail', '1', 'a')")
            second = asyncio.create_task(two.execute("select tenure.send('mail', '2', 'a')"))
            await eventually(lambda: judge("select 1 from pg_locks where not granted"))
        await second
    assert judge("select body::text from tenure.outbox order by id") == [("1",), ("2",)]


async def test_frozen_agent_blocks_successor_only_for_its_lease(url, lease, judge, monkeypatch):
    async with psycopg_(url) as (frozen, _), psycopg_(url) as (next_, _):
        with pytest.raises(psycopg.errors.IdleInTransactionSessionTimeout):
            async with frozen.transaction():
                with monkeypatch.context() as near_the_end:
                    near_the_end.setattr(fence, "now", lambda: lease.safe_until - 0.5)
                    await postgres.enter(frozen, lease)
                # With the same token, only the time limit of Postgres can end the first transaction.
                assert await postgres.once(next_, lease, lambda: "done", key="a") == "done"
                await frozen.execute("insert into effect values ('late')")
    assert judge("select * from effect") == []


async def test_successor_disconnects_agent_frozen_in_statement(url, lease, judge):
    async with psycopg_that_begins_by_itself(url) as (frozen, _), psycopg_(url) as (next_, _):
        await postgres.enter(frozen, lease)
        with pytest.raises(psycopg.OperationalError):
            async with frozen.cursor().copy("copy effect from stdin") as copy:
                lease.token += 1
                assert await asyncio.wait_for(postgres.once(next_, lease, lambda: "done", key="a"), 60) == "done"
                await copy.write_row(["late"])
    assert judge("select * from effect") == []


@pytest.mark.parametrize("older_by", [0, 1])
async def test_equal_or_older_token_waits_without_disconnecting(url, lease, judge, older_by):
    async with psycopg_(url) as (first, _), psycopg_(url) as (second, _):
        async with first.transaction():
            await postgres.enter(first, lease)
            lease.token -= older_by
            waiting = asyncio.create_task(postgres.once(second, lease, lambda: "done", key="a"))
            await eventually(lambda: judge("select 1 from pg_locks where locktype = 'advisory' and not granted"))
        (result,) = await asyncio.gather(waiting, return_exceptions=True)
    assert isinstance(result, tenure.StaleToken) if older_by else result == "done"


async def test_a_lane_keeps_its_order_when_another_lane_commits_first(url, lease, judge):
    async with psycopg_that_begins_by_itself(url) as (slow, _), psycopg_(url) as (connection, _):
        await slow.execute("select tenure.send('mail', '1', 'a')")
        judge("select tenure.send('mail', '0', 'b')")
        sent = []

        async def send(message):
            sent.append(message.body)
            if message.lane == "b":
                await slow.commit()
                judge("select tenure.send('mail', '2', 'a')")

        await postgres.deliver(connection, lease, send)
    assert sent == [0, 1, 2]


async def test_each_failing_message_is_tried_once_in_a_run(connected, lease, judge):
    judge("select tenure.send('mail', '1', lane) from unnest(array[null, 'a', 'a', null]) lane")
    with pytest.raises(tenure.Retry, match="0 messages were sent, 3 were not"):
        await postgres.deliver(connected[0], lease, lambda _: 1 / 0)
    assert judge("select tried from tenure.outbox order by id") == [(1,), (1,), (0,), (1,)]


async def test_overlapping_runs_do_not_fence_each_other(url, address, judge):
    runs = []
    written = asyncio.Event()
    async with tenure.connect(address) as client, psycopg_(url) as (connection, _):

        @client.job("overlapping")
        async def wait(run):
            runs.append(run)
            await written.wait()

        await client.apply_job("overlapping", overlap_policy="allow", concurrent_max=2, **JOB)
        working = asyncio.create_task(client.work(slots=2, stop=written))
        for _ in range(2):
            await client.trigger_job("overlapping")
        await eventually(lambda: len(runs) == 2, 60)
        for run in sorted(runs, key=lambda run: -run.token):
            await postgres.once(connection, run, lambda: None)
        written.set()
        await working
    assert judge("select count(*) from tenure.done") == [(2,)]


async def test_a_released_lease_writes_nothing(url, lease):
    await lease.release()
    async with psycopg_(url) as (connection, _):
        with pytest.raises(tenure.LeaseLost, match="released"):
            await postgres.once(connection, lease, lambda: 1, key="a")


@pytest.mark.parametrize("connect", [Session, sqlalchemy.Engine.connect])
async def test_sync_sqlalchemy_connection_is_rejected_in_autocommit_mode(url, lease, judge, connect):
    engine = sqlalchemy.create_engine(url.replace("postgresql:", "postgresql+psycopg:"), poolclass=sqlalchemy.NullPool)
    loose = engine.execution_options(isolation_level="AUTOCOMMIT")
    with connect(loose) as connection, pytest.raises(tenure.InvalidArgument, match="other than AUTOCOMMIT"):
        postgres.once_sync(connection, lease, lambda: 1, key="a")
    with connect(engine) as connection:
        assert [postgres.once_sync(connection, lease, lambda n=n: n, key="a") for n in (2, 3)] == [2, 2]


def test_documented_change_data_capture_works(url, judge):
    publish, slot, tidy = block("guide/integrations.md", "create publication").splitlines()
    judge(publish)
    judge(slot)
    for topic, end in (("topic-1", "commit"), ("topic-2", "rollback"), ("topic-3", "commit")):
        judge(f"begin; select tenure.send('{topic}', '1', 'a'); {end}")
    judge(tidy)
    options = "'proto_version', '1', 'publication_names', 'tenure_outbox'"
    changes = judge(f"select data from pg_logical_slot_get_binary_changes('tenure_outbox', null, null, {options})")
    assert re.findall(rb"topic-(\d)", b"".join(data for (data,) in changes)) == [b"1", b"3"]
    assert judge("table tenure.outbox") == []


async def test_missing_schema_error_advises_install(url, lease, judge):
    judge("alter schema tenure rename to elsewhere")
    try:
        async with asyncpg_(url) as (connection, _):
            with pytest.raises(tenure.NotFound, match="tenure postgres install"):
                await postgres.once(connection, lease, lambda: 1, key="a")
    finally:
        judge("alter schema elsewhere rename to tenure")


@pytest.mark.parametrize("thing", [object(), sqlalchemy.create_engine("postgresql+psycopg://")])
def test_unsupported_connection_type_is_rejected(thing):
    with pytest.raises(TypeError, match="psycopg 3, asyncpg or SQLAlchemy 2"):
        postgres.once_sync(thing, None, lambda: 1)


def test_the_sql_can_be_printed(capsys):
    assert app.run(["postgres", "sql"]) == 0
    assert capsys.readouterr().out == postgres.sql()


def insert_report(connection, what):
    connection.execute("insert into effect values (%s)", [what])


def insert_summary(connection, what):
    connection.execute("insert into effect values ('summary')")


def enclose(write, *arguments):
    return lambda: write(*arguments)


@pytest.mark.parametrize(
    ("wrap", "second", "what", "state"),
    [
        (partial, insert_report, "ann", "succeeded"),
        (enclose, insert_report, "ann", "succeeded"),
        (partial, insert_report, "bob", "failed"),
        (enclose, insert_report, "bob", "failed"),
        (partial, insert_summary, "ann", "failed"),
    ],
)
def test_default_key_is_for_one_piece_of_work(url, judge, wrap, second, what, state):
    def handler(run):
        for write, argument in ((insert_report, "ann"), (second, what)):
            with psycopg.connect(url, autocommit=True) as connection:
                postgres.once_sync(connection, run, wrap(write, connection, argument))

    assert (testing.run(handler, attempts=2).state, judge("select * from effect")) == (state, [("ann",)])


class Report:
    def __init__(self, what):
        self.what = what

    def insert(self, connection):
        insert_report(connection, self.what)


def test_default_key_is_not_shared_by_unmarked_objects(url, judge):
    def handler(run):
        with psycopg.connect(url, autocommit=True) as connection:
            for what in ("ann", "bob"):
                postgres.once_sync(connection, run, partial(Report(what).insert, connection))

    assert "Give the second a key=" in testing.run(handler).error
    assert judge("select * from effect") == [("ann",)]


def test_default_key_serves_a_fallback_and_another_database(url, judge, admin):
    def handler(run):
        with psycopg.connect(url, autocommit=True) as connection:
            try:
                postgres.once_sync(connection, run, lambda: connection.execute("select 1 / 0"))
            except psycopg.DataError:
                postgres.once_sync(connection, run, partial(insert_report, connection, "ann"))
        postgres.once_sync(admin, run, partial(insert_report, admin, "bob"))
        if run.attempt == 1:
            raise tenure.Retry

    assert testing.run(handler, attempts=2).state == "succeeded"
    assert (judge("select * from effect"), admin.execute("select * from effect").fetchall()) == ([("ann",)], [("bob",)])
