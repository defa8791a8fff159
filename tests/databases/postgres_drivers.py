"""One context manager per supported driver. Each yields a connection and a function that executes a statement."""

from contextlib import asynccontextmanager

import asyncpg
import psycopg
import sqlalchemy
from psycopg.rows import dict_row
from sqlalchemy.ext.asyncio import AsyncSession, create_async_engine


@asynccontextmanager
async def psycopg_(url):
    async with await psycopg.AsyncConnection.connect(url, autocommit=True, row_factory=dict_row) as connection:
        yield connection, connection.execute


@asynccontextmanager
async def psycopg_that_begins_by_itself(url):
    async with await psycopg.AsyncConnection.connect(url) as connection:
        yield connection, connection.execute


@asynccontextmanager
async def asyncpg_(url):
    connection = await asyncpg.connect(url)
    try:
        yield connection, connection.execute
    finally:
        await connection.close()


def sqlalchemy_(driver, session):
    @asynccontextmanager
    async def connected(url):
        engine = create_async_engine(url.replace("postgresql:", f"postgresql+{driver}:"))
        async with AsyncSession(engine) if session else engine.connect() as connection:
            yield connection, lambda statement: connection.execute(sqlalchemy.text(statement))
        await engine.dispose()

    return connected


DRIVERS = {
    "psycopg": psycopg_,
    "psycopg, begins by itself": psycopg_that_begins_by_itself,
    "asyncpg": asyncpg_,
    "sqlalchemy, asyncpg": sqlalchemy_("asyncpg", session=False),
    "sqlalchemy session, psycopg": sqlalchemy_("psycopg", session=True),
}
