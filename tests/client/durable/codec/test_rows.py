"""Rows from the standard library. tests/applications/test_results.py has those of other drivers."""

import sqlite3
from collections import namedtuple
from contextlib import closing

import pytest
from tenure._durable.codec import codec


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
