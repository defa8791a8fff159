"""Effects commit their own writes, with the real libraries."""

import uuid
from contextlib import nullcontext

import psycopg
import pytest
import sqlalchemy
import tenure
import tenure.postgres
from pydantic_ai import Agent, RunContext
from pydantic_ai.models.test import TestModel
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine
from sqlalchemy.orm import Session, scoped_session, sessionmaker
from tenure import testing
from tenure.frameworks.pydantic_ai import TenureDurability

READ = "select count(*) from bookings"
WRITE = "insert into bookings values (1)"
every_case = pytest.mark.parametrize(
    ("case", "state", "rows"),
    [("reads", "succeeded", 0), ("commits", "succeeded", 2), ("writes", "held", 0), ("enclosed", "failed", 0)],
)
DJANGO = """
import unittest
import django.conf, django.test, tenure.testing
from asgiref.sync import sync_to_async
from django.db import connection, transaction

django.conf.settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.db"}})
django.setup()
connection.cursor().execute("create table bookings (invoice)")

def insert(invoice):
    connection.cursor().execute("insert into bookings values (%s)", [invoice])

book = tenure.effect(transaction.atomic(insert))

def run(handler):
    return tenure.testing.run(handler, attempts=2)

class Cases:
    def test_inside(self):
        assert run(lambda _: [book(1), book(2)]).state == "succeeded"

    def test_around(self):
        assert "(django) is open" in run(lambda _: transaction.atomic(book)(1)).error

    async def test_async(self):
        async def handler(_):
            await sync_to_async(transaction.atomic(book))(2)

        async def healthy(_):
            await sync_to_async(book)(1)

        assert (await run(healthy)).state == "succeeded"
        assert "(django) is open" in (await run(handler)).error

class InTestCase(Cases, django.test.TestCase): ...

class Plain(Cases, django.test.TransactionTestCase):
    def test_manual(self):
        assert run(lambda _: [transaction.set_autocommit(False), tenure.effect(insert)(1)]).state == "held"

unittest.main()
"""
BILLING = """
import logging, os, sys, urllib.request
import sqlalchemy, tenure
from sqlalchemy.orm import Session

logging.basicConfig(level=logging.INFO)
job, url, version = sys.argv[1:]

@tenure.effect(key="invoice")
def book(session, invoice):
    session.execute(sqlalchemy.text(f"insert into bookings values ({invoice})"))
    urllib.request.urlopen(f"{os.environ['RECEIVER']}/{invoice}").close()
    if version == "fixed":
        session.commit()

agent = tenure.Agent("billing")

@agent.job(job)
def bill(run):
    with Session(sqlalchemy.create_engine(url)) as session:
        if version != "fixed":
            session.begin()
        for invoice in range(24):
            book(session, invoice)
        session.commit()

agent.run(finish_timeout=15)
"""


@pytest.fixture
def count_rows(database):
    with psycopg.connect(database, autocommit=True) as connection:
        connection.execute("create table bookings (invoice int)")
        yield lambda: connection.execute(READ).fetchone()[0]


@pytest.fixture
def url(database):
    return database.replace("postgresql:", "postgresql+psycopg:")


@every_case
@pytest.mark.parametrize("library", ["session", "core", "psycopg"])
def test_only_uncommitted_writes_stop_a_plain_effect(database, url, count_rows, library, case, state, rows):
    engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
    connect = {"session": sessionmaker(engine), "core": engine.connect, "psycopg": lambda: psycopg.connect(database)}
    sql, begin = (str, "transaction") if library == "psycopg" else (sqlalchemy.text, "begin")

    @tenure.effect(key="invoice")
    def book(db, invoice):
        db.execute(sql(READ if case == "reads" else WRITE))
        if case == "commits":
            db.commit()
            db.execute(sql(READ))

    def handler(run):
        with connect[library]() as db, getattr(db, begin)() if case == "enclosed" else nullcontext():
            db.execute(sql(READ))
            book(db, 1)
            book(db, 2)

    assert (testing.run(handler, attempts=2).state, count_rows()) == (state, rows)


@every_case
@pytest.mark.parametrize("library", ["session", "psycopg"])
async def test_only_uncommitted_writes_stop_an_async_effect(database, url, count_rows, library, case, state, rows):
    engine = create_async_engine(url, poolclass=sqlalchemy.NullPool)
    sql, begin = (str, "transaction") if library == "psycopg" else (sqlalchemy.text, "begin")

    @tenure.effect(key="invoice")
    async def book(db, invoice):
        await db.execute(sql(READ if case == "reads" else WRITE))
        if case == "commits":
            await db.commit()
            await db.execute(sql(READ))

    async def handler(run):
        db = await psycopg.AsyncConnection.connect(database) if library == "psycopg" else AsyncSession(engine)
        async with db, getattr(db, begin)() if case == "enclosed" else nullcontext():
            await db.execute(sql(READ))
            await book(db, 1)
            await book(db, 2)

    assert ((await testing.run(handler, attempts=2)).state, count_rows()) == (state, rows)


@pytest.mark.parametrize(("statement", "state"), [(READ, "succeeded"), (WRITE, "held")])
def test_session_created_inside_the_effect_counts(url, count_rows, statement, state):
    session = scoped_session(sessionmaker(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)), lambda: 1)

    @tenure.effect
    def book():
        session.execute(sqlalchemy.text(statement))

    assert testing.run(lambda run: book(), attempts=2).state == state
    session.remove()


@pytest.mark.parametrize(("commits", "state", "rows"), [(True, "succeeded", 1), (False, "held", 0)])
@pytest.mark.parametrize("is_in_deps", [True, False])
async def test_undecorated_tool_commits_its_session(url, count_rows, is_in_deps, commits, state, rows):
    session = Session(sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool))
    captured = None if is_in_deps else session

    def book(context: RunContext[Session]) -> str:
        db = captured or context.deps
        db.execute(sqlalchemy.text(WRITE))
        if commits:
            db.commit()
        return "booked"

    clerk = Agent(TestModel(), name="clerk", tools=[book], capabilities=[TenureDurability()])

    async def handler(run):
        with session:
            await clerk.run("book", deps=session if is_in_deps else None)

    assert ((await testing.run(handler, attempts=2)).state, count_rows()) == (state, rows)


@pytest.mark.parametrize(("is_around", "state", "rows"), [(False, "succeeded", 2), (True, "failed", 0)])
def test_postgres_once_works_except_around_an_effect(database, count_rows, is_around, state, rows):
    runs = []

    def write():
        db.execute(WRITE)

    @tenure.effect
    def book():
        tenure.postgres.once_sync(db, runs[0], write, key="inner")

    def handler(run):
        runs.append(run)
        tenure.postgres.once_sync(db, run, book if is_around else write)
        book()

    with psycopg.connect(database, autocommit=True) as db:
        db.execute(tenure.postgres.sql())
        result = testing.run(handler, attempts=2)
    assert (result.state, count_rows()) == (state, rows)
    assert ("(psycopg) is open" in result.error) == is_around


def test_atomic_block_stops_an_effect_except_a_tests_own(replicas):
    assert replicas.python("-c", DJANGO).wait() == 0


def test_long_transaction_loses_no_row_in_a_deploy(address, url, count_rows, replicas, receiver):
    job = uuid.uuid4().hex
    replicas.write("billing.py", BILLING)
    with tenure.connect_sync(address) as client:
        client.apply_job(job, schedule="manual", owner="billing", runbook_url="https://wiki.example")
        client.trigger_job(job)
        faulty = replicas.python("billing.py", job, url, "faulty")
        faulty.wait_for("inside one effect")
        faulty.terminate()
        faulty.wait()
        assert receiver.requests == []

        occurrence = client.trigger_job(job)
        receiver.block("/15")
        old = replicas.python("billing.py", job, url, "fixed")
        receiver.wait_for("/15")
        old.terminate()
        old.wait_for("stopping")
        receiver.release("/15")
        old.wait_for("is handed over before")
        replicas.python("billing.py", job, url, "fixed")
        client.wait_for_result(occurrence, timeout=60)
    assert count_rows() == len(receiver.requests) == 24
