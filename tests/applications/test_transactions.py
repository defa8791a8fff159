"""The check behind the warning for an effect inside a transaction, with the real libraries."""

import asyncio

import asyncpg
import flask
import psycopg
import sqlalchemy
from flask_sqlalchemy import SQLAlchemy
from sqlalchemy.ext.asyncio import AsyncSession, async_scoped_session, async_sessionmaker, create_async_engine
from sqlalchemy.orm import Session
from tenure._base.transactions import has_open_transaction

QUERY = sqlalchemy.text("select 1")
DJANGO = """
import unittest
import django.conf, django.db.transaction, django.test
from tenure._base.transactions import has_open_transaction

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


def test_only_an_explicit_transaction_counts(database):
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


def test_only_an_explicit_async_transaction_counts(database):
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
