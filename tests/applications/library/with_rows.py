import copy
import os
import pickle
import sqlite3
from contextlib import closing
from dataclasses import dataclass

import asyncpg
import psycopg
import sqlalchemy as sa
import tenure
from psycopg import rows
from sqlalchemy import orm

from tests.applications.library.serving import post, serve

URL = os.environ["DATABASE_URL"]
TYPES = """select gen_random_uuid() as id, now() as at, 1.50 as price, '{"a": [1]}'::jsonb as facts, 'x'::bytea as data,
    array[1, 2] as list, interval '1 day' as span, int4range(1, 5) as pages, '127.0.0.1'::inet as host, null as note"""
REPEATED = 'select 1 as id, 2 as id, 3 as "a ""b"" [c]", 4 as count'
engine = sa.create_engine(URL.replace("postgresql:", "postgresql+psycopg:"))


class Reader(orm.declarative_base()):
    __tablename__ = "readers"
    id = sa.Column(sa.Integer, primary_key=True)
    email = sa.Column("address", sa.Text)


@dataclass
class Total:
    amount: int


SHOUTED = sa.func.upper(Reader.email).label("shouted")
UNNAMED = Reader.id + 1


@tenure.effect
def create():
    post("/effect")
    Reader.metadata.create_all(engine)
    with engine.begin() as connection:
        return connection.execute(sa.insert(Reader.__table__).values(address="ann").returning(Reader.__table__)).one()


@tenure.step
async def load():
    post("/step")
    found = {}
    with orm.Session(engine) as session:
        found["orm"] = session.execute(sa.select(Reader.id, Reader.email, SHOUTED, UNNAMED)).one()
        found["mapping"] = session.execute(sa.select(Reader.__table__)).mappings().one()
        found["bundle"] = session.execute(sa.select(orm.Bundle("reader", Reader.id))).one()
        found["text"] = [session.execute(sa.text(each.replace(": ", r"\: "))).one() for each in (TYPES, REPEATED)]
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.row_factory = sqlite3.Row
        found["sqlite"] = connection.execute(REPEATED).fetchone()
    with psycopg.connect(URL) as connection:
        queries = [(each, TYPES) for each in (rows.tuple_row, rows.dict_row, rows.scalar_row, rows.namedtuple_row)]
        queries += [(rows.namedtuple_row, "select 1 as id"), (rows.class_row(Total), "select 1 as amount")]
        found["psycopg"] = [connection.cursor(row_factory=each).execute(sql).fetchone() for each, sql in queries]
    connection = await asyncpg.connect(URL)
    found["asyncpg"] = [await connection.fetchrow(each) for each in (TYPES, REPEATED, "select")]
    await connection.close()
    return found


@tenure.effect
def notify(*rows):
    post("/notify")


@tenure.step
def store_again(name):
    return FOUND[name]


FOUND = {}


def describe(created, found):
    row, lite, record = found["orm"], found.pop("sqlite"), found["asyncpg"][1]
    columns = Reader.__table__.c
    assert isinstance(row, sa.Row) and isinstance(found["mapping"], sa.RowMapping)
    assert row == (1, "ann", "ANN", 2) and hash(row) == hash(tuple(row))
    assert pickle.loads(pickle.dumps(row)) == row  # noqa: S301  as a cache would
    assert created._mapping[columns.address] == found["mapping"][columns.address] == row._mapping[Reader.email] == "ann"
    return [
        found,
        (row.email, row[1:], row._fields, row._asdict(), row._mapping[SHOUTED], copy.deepcopy(row).id),
        (columns.id in found["mapping"], found["mapping"].get(SHOUTED), hasattr(row, "other")),
        (found["bundle"].reader.id, found["text"][1].count, found["text"][1]._fields),
        (type(lite), lite.keys(), tuple(lite), lite["ID"]),
        (type(record), list(record.items()), record["id"], record.get("other"), type(found["asyncpg"][0]["id"])),
    ]


async def handler(run):
    created = create()
    found = FOUND["all"] = await load()
    notify(created, found["orm"], found["mapping"], found["sqlite"], found["psycopg"][4])
    post("/seen", describe(created, dict(found)))

    store_again("all")
    try:
        found["orm"]._mapping.get(UNNAMED)
    except TypeError as error:
        print(error)
    with orm.Session(engine) as session:
        readers = sa.select(Reader)
        FOUND.update(model=session.get(Reader, 1), row=session.execute(readers).one(), query=session.query(Reader))
        FOUND.update(result=session.execute(readers), scalars=session.scalars(readers))
        session.expire_all()
        for name in ("model", "row", "query", "result", "scalars"):
            store_again(name)
        assert "email" not in vars(FOUND["model"])
        assert len(FOUND["result"].all()) == len(FOUND["scalars"].all()) == 1


serve(handler)
