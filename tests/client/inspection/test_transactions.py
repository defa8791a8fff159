"""Finding an open transaction. tests/applications has the libraries beyond SQLite."""

import functools
import sqlite3
from contextlib import closing
from dataclasses import dataclass
from types import SimpleNamespace

import pytest
import tenure
import tenure.testing
from tenure._base.notices import warn_once
from tenure._inspection.databases.transactions import has_open_transaction


@pytest.fixture
def db():
    with closing(sqlite3.connect(":memory:", check_same_thread=False)) as connection:
        connection.execute("create table bookings (invoice)")
        yield connection


@dataclass(slots=True)
class Ledger:
    db: sqlite3.Connection

    def book(self): ...


@pytest.mark.parametrize(
    "reach",
    [
        lambda db: functools.partial(print, db),
        lambda db: functools.partial(print, deps=SimpleNamespace(db=db)),
        lambda db: functools.partial(Ledger(db).book),
        lambda db: functools.partial(lambda: db),
        lambda db: {"db": db},
    ],
)
def test_only_an_uncommitted_write_counts(db, reach):
    db.execute("select * from bookings")
    assert not has_open_transaction([reach(db)])
    db.execute("insert into bookings values (1)")
    assert has_open_transaction([reach(db)])
    db.close()
    assert not has_open_transaction([reach(db)])


def test_check_runs_no_code_of_an_argument():
    reads = []

    class Lazy:
        def __getattribute__(self, name):
            reads.append(name)

    assert not has_open_transaction([functools.partial(print, Lazy(), {"inner": Lazy()})])
    assert not reads


@pytest.mark.parametrize("commits", [False, True])
def test_inner_effect_without_a_commit_warns_once(db, caplog, commits):
    @tenure.effect
    def book(invoice):
        db.execute("insert into bookings values (?)", [invoice])
        if commits:
            db.commit()

    @tenure.effect
    def order():
        with db:
            book(1)
            book(2)

    warn_once.cache_clear()
    assert tenure.testing.run(lambda run: order()).state == "succeeded"
    assert caplog.text.count("open database transaction") == (not commits)
