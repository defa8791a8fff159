"""An effect commits its own writes. tests/applications has the libraries beyond SQLite."""

import asyncio
import sqlite3
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from types import SimpleNamespace

import pytest
import tenure
from tenure import testing

INSERT = "insert into bookings values (?)"
every_policy = pytest.mark.parametrize("in_doubt", ["raise", "repeat", lambda *_: None])


def connect():
    connection = sqlite3.connect(":memory:", check_same_thread=False)
    connection.execute("create table bookings (invoice)")
    return connection


@pytest.fixture
def db():
    with closing(connect()) as connection:
        yield connection


def list_committed(db):
    db.rollback()
    return sorted(each for (each,) in db.execute("select * from bookings"))


@pytest.mark.gate
@pytest.mark.parametrize(
    "options", [{}, {"in_doubt": "repeat"}, {"in_doubt": lambda _: None}, {"approval": True}, {"scope": "job"}]
)
def test_caught_rejection_still_fails_the_run(db, options):
    @tenure.effect(key="invoice", **options)
    def book(invoice):
        with db:
            db.execute(INSERT, [invoice])

    def handler(run):
        with suppress(tenure.InvalidArgument), db:
            db.execute("begin")
            book(1)

    result = testing.run(handler)
    assert result.state == "failed"
    assert "Commit before the call" in result.error
    assert (result.approval_requests, list_committed(db)) == ((), [])
    assert testing.run(lambda run: book(1)).state == "succeeded"
    assert list_committed(db) == [1]


@every_policy
def test_effect_without_a_commit_is_held_although_caught(db, in_doubt):
    @tenure.effect(in_doubt=in_doubt)
    def book():
        db.execute(INSERT, [1])

    def handler(run):
        with db, suppress(Exception):
            book()

    result = testing.run(handler, attempts=3)
    assert (result.state, len(result.in_doubt), list_committed(db)) == ("held", 1, [1])


@pytest.mark.parametrize(("rolls_back", "state"), [(False, "held"), (True, "retrying")])
def test_failure_is_not_done_only_after_a_rollback(db, rolls_back, state):
    @tenure.effect
    def book():
        db.execute(INSERT, [1])
        if rolls_back:
            db.rollback()
        raise tenure.NotDone("sold out")

    assert testing.run(lambda run: book(), attempts=2).state == state


@pytest.mark.parametrize(("writer", "state"), [("handler", "failed"), ("lookup", "held"), (None, "succeeded")])
def test_lookup_cannot_confirm_an_uncommitted_row(db, writer, state):
    def find():
        if writer == "lookup":
            db.execute(INSERT, [1])
        return "booked"

    @tenure.effect(in_doubt=find)
    def book():
        raise TimeoutError

    def handler(run):
        if run.attempt == 2 and writer == "handler":
            db.execute(INSERT, [1])
        book()

    assert testing.run(handler, attempts=3).state == state


def test_replay_inside_a_transaction_is_harmless(db):
    @tenure.effect(key="invoice")
    def book(invoice):
        with db:
            db.execute(INSERT, [invoice])

    assert testing.run(lambda run: [book(1), db.execute("begin").close(), book(1)]).state == "succeeded"


@pytest.mark.parametrize(("commits", "state"), [(True, "succeeded"), (False, "held")])
@pytest.mark.parametrize("connects_late", [False, True])
async def test_concurrent_effect_answers_for_its_transaction(db, commits, state, connects_late):
    has_begun, has_mailed = asyncio.Event(), asyncio.Event()
    shop = SimpleNamespace(db=None if connects_late else db)
    pool = [db]

    @tenure.effect
    async def book():
        shop.db = pool[0]
        shop.db.execute(INSERT, [1])
        has_begun.set()
        await has_mailed.wait()
        if commits:
            shop.db.commit()

    @tenure.effect
    async def mail():
        db.execute("select 1")

    async def handler(run):
        booking = asyncio.create_task(book())
        await has_begun.wait()
        try:
            await mail()
        finally:
            has_mailed.set()
        await booking

    result = await testing.run(handler)
    assert result.state == state
    assert len(result.in_doubt) == (not commits)
    assert commits or "book has left" in result.error


@pytest.mark.gate
def test_threads_share_a_connection_under_a_lock(db):
    lock = threading.Lock()

    @tenure.effect
    def book(invoice):
        with lock, db:
            db.execute(INSERT, [invoice])

    with ThreadPoolExecutor(8) as pool:
        assert testing.run(lambda run: list(pool.map(book, range(60)))).state == "succeeded"
    assert list_committed(db) == list(range(60))


@pytest.mark.parametrize(
    ("in_doubt", "fails", "state", "rows"),
    [("raise", False, "succeeded", [1]), ("raise", True, "held", []), ("repeat", False, "failed", [])],
)
def test_enclosing_effect_answers_for_inner_writes(db, in_doubt, fails, state, rows):
    @tenure.effect
    def book():
        db.execute(INSERT, [1])

    @tenure.effect(in_doubt=in_doubt)
    def order():
        with db:
            db.execute("begin")
            book()
            if fails:
                raise tenure.NotDone("sold out")

    assert (testing.run(lambda run: order(), attempts=2).state, list_committed(db)) == (state, rows)


def test_enclosing_effect_does_not_hide_the_handlers_transaction(db):
    @tenure.effect
    def book():
        db.execute(INSERT, [1])

    @tenure.effect
    def order():
        book()

    assert testing.run(lambda run: [db.execute("begin").close(), order()], attempts=2).state == "held"


@pytest.mark.gate
def test_explore_finds_a_missing_commit(db):
    outbox = []

    @tenure.effect
    def book():
        db.execute(INSERT, [1])
        outbox.append("booked")

    with pytest.raises(AssertionError, match="inside one effect"):
        testing.explore(lambda run: book(), effects={"email": outbox}, setup=db.rollback, faults=["crash"]).assert_ok()
