"""Rows from the standard library. tests/applications/test_results.py has those of other drivers."""

import functools
import sqlite3
import sys
from collections import namedtuple
from contextlib import closing
from types import SimpleNamespace

import pytest
from tenure._base.notices import warn_once
from tenure._inspection.codec import codec


def fetch(sql):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        return connection.execute(sql).fetchall()


def test_rows_share_their_column_names():
    rows = fetch("""select 1 as amount, x'00' as "a"";b", count(*) union select 2, null, 1.5""")
    stored = codec.encode(rows)
    assert codec.decode(stored) == rows
    assert stored.count(b"amount") == 1


def test_row_with_missing_value_is_rejected():
    with pytest.raises(ValueError, match="1 values for 2 columns"):
        codec.decode(codec.encode(fetch("select 1 as a, 2 as b")).replace(b",1,2]", b",1]"))


def test_generated_tuples_keep_their_own_columns():
    rows = [
        namedtuple("Row", "id email")(1, "ann"),
        namedtuple("Row", "email id")("bob", 2),
        namedtuple("Row", "id")(3),
    ]
    assert repr(codec.decode(codec.encode(rows))) == repr(rows)


def test_generated_tuples_replay_without_warning(caplog):
    warn_once.cache_clear()
    rows = [namedtuple("Record", "id email")(1, "ann"), namedtuple("Record", "id")(3)]
    assert [type(row) for row in codec.decode(codec.encode(rows))] == [type(row) for row in rows]
    assert not caplog.text


def test_django_rows_replay_without_warning(caplog, monkeypatch):
    """Django's class has the name and the columns of its base class."""
    module = "django.db.models.utils"

    @functools.cache
    def create(*names):
        return type("Row", (namedtuple("Row", names, module=module),), {"__module__": module})

    monkeypatch.setitem(sys.modules, module, SimpleNamespace(create_namedtuple_class=create))
    warn_once.cache_clear()
    assert type(codec.decode(codec.encode(create("id")(1)))) is create("id")
    assert not caplog.text


def test_namesakes_with_equal_columns_still_warn(caplog):
    def define(rate):
        return type("Row", (namedtuple("Base", "net"),), {"rate": rate})

    warn_once.cache_clear()
    rows = [define(7)(1), define(19)(1)]
    codec.decode(codec.encode(rows))
    assert "different classes have the name" in caplog.text


@pytest.mark.parametrize("name", ["Row", "LegacyRow", "RowMapping"])
def test_row_of_old_sqlalchemy_names_the_needed_version(name):
    row = type(name, (), {"__module__": "sqlalchemy.engine.row", "_parent": None})()
    with pytest.raises(TypeError, match="needs SQLAlchemy 2"):
        codec.encode([row])
