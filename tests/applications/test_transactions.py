"""The detection of an open transaction, with the real libraries."""

import asyncio
import gc

import asyncpg
import flask
import psycopg
import pytest
import sqlalchemy
import tenure.testing
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session
from tenure._inspection.databases.transactions import has_open_transaction

QUERY = sqlalchemy.text("select 1")
WRITE = sqlalchemy.text("insert into bookings values (1)")
DJANGO = """
import unittest
import django.conf, django.db.transaction, django.test
from tenure._inspection.databases.transactions import has_open_transaction

assert not has_open_transaction([])
django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": ":memory:"}})
django.setup()

class Test(django.test.TestCase):
    def test(self):
        assert not has_open_transaction([])
        with django.db.transaction.atomic():
            assert has_open_transaction([])

unittest.main()
"""


def test_transaction_that_reads_counts_only_if_explicit(database):
    engine = sqlalchemy.create_engine(
        database.replace("postgresql:", "postgresql+psycopg:"), poolclass=sqlalchemy.NullPool
    )
    with Session(engine) as session, engine.connect() as core, psycopg.connect(database) as raw:
        cases = [(session, session.begin, QUERY), (core, core.begin, QUERY), (raw, raw.transaction, QUERY.text)]
        for each, begin, query in cases:
            with begin():
                assert has_open_transaction([each])
            each.execute(query)
            assert not has_open_transaction([each])


def test_async_transaction_that_reads_counts_only_if_explicit(database):
    async def check():
        engine = create_async_engine(database.replace("postgresql:", "postgresql+psycopg:"))
        raw = await asyncpg.connect(database)
        async with AsyncSession(engine) as session, engine.connect() as core:
            cases = [(session, session.begin, QUERY), (core, core.begin, QUERY), (raw, raw.transaction, QUERY.text)]
            for each, begin, query in cases:
                async with begin():
                    assert has_open_transaction([{"db": each}])
                await each.execute(query)
                assert not has_open_transaction([{"db": each}])
        await raw.close()
        await engine.dispose()

    asyncio.run(check())


def test_scoped_session_counts_only_in_its_scope():
    app = flask.Flask(__name__)
    app.config["SQLALCHEMY_DATABASE_URI"] = "sqlite://"
    db = SQLAlchemy(app)
    effect = [lambda: db.session]
    assert not has_open_transaction(effect)
    with app.app_context(), db.session.begin():
        assert has_open_transaction(effect)
        with app.app_context():
            assert not has_open_transaction(effect)
            assert not db.session.registry.has()


def test_async_scoped_session_is_seen_but_not_created():
    async def check():
        session = async_scoped_session(async_sessionmaker(), asyncio.current_task)
        assert not has_open_transaction([session])
        assert not session.registry.has()
        async with session.begin():
            assert has_open_transaction([session])

    asyncio.run(check())


def test_atomic_block_counts_unless_a_test_opened_it(replicas):
    assert replicas.python("-c", DJANGO).wait() == 0


@pytest.fixture
def engine(database):
    engine = sqlalchemy.create_engine(database.replace("postgresql:", "postgresql+psycopg:"))
    with engine.begin() as connection:
        connection.exec_driver_sql("create table bookings (invoice int)")
    yield engine
    engine.dispose()


@pytest.mark.parametrize("connect", [Session, sqlalchemy.Engine.connect])
@pytest.mark.parametrize("case", ["write", "read", "commit", "autocommit"])
def test_uncommitted_write_without_begin_is_held(engine, connect, case):
    @tenure.effect(key="invoice")
    def book(db, invoice):
        db.execute(sqlalchemy.text("select * from bookings for update") if case == "read" else WRITE)
        if case == "commit":
            db.commit()
            db.execute(QUERY)

    def handler(_):
        with connect(engine.execution_options(isolation_level="AUTOCOMMIT") if case == "autocommit" else engine) as db:
            book(db, 1)

    ended = tenure.testing.run(handler)
    assert ended.state == ("held" if case == "write" else "succeeded")
    assert ("has left a database transaction" in ended.error) == (case == "write")


@pytest.mark.parametrize("driver", ["psycopg", "asyncpg"])
async def test_async_write_counts_until_its_commit(engine, driver):
    url = engine.url.set(drivername=f"postgresql+{driver}")
    async with AsyncSession(create_async_engine(url, poolclass=sqlalchemy.NullPool)) as session:
        await session.execute(QUERY)
        assert not has_open_transaction([session])
        await session.execute(WRITE)
        assert has_open_transaction([session])
        await session.commit()
        assert not has_open_transaction([session])


def test_abandoned_session_still_returns_its_connection(engine):
    session = Session(engine)
    assert not has_open_transaction([session])
    session.execute(WRITE)
    del session
    gc.collect()
    assert engine.pool.checkedout() == 0
