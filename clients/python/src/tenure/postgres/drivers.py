"""One interface to psycopg 3, asyncpg and SQLAlchemy 2, with ``%s`` placeholders, tuple rows and transactions."""

from __future__ import annotations

import re
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from itertools import count
from typing import Any, cast

from tenure._base import errors
from tenure._base.raised import first_error
from tenure._base.runtime.drivers import await_if_needed

# For each driver, an attribute that only its connections have. It tells a connection from an engine or a pool.
DRIVERS = {"psycopg": "info", "asyncpg": "is_in_transaction", "sqlalchemy": "in_transaction"}


class Database:
    """A wrapper around the user's connection, which may be blocking or asynchronous."""

    def __init__(self, connection: Any) -> None:
        self._connection = connection
        self.identity: list[object] = []  # equal for all connections to one database, once they have entered a fence
        modules = {each.__module__.partition(".")[0] for each in type(connection).__mro__}
        self._driver = next((each for each in DRIVERS if each in modules), "")
        if not self._driver or not hasattr(connection, DRIVERS[self._driver]):
            what = f"{type(connection).__module__}.{type(connection).__qualname__}"
            raise TypeError(f"a connection of psycopg 3, asyncpg or SQLAlchemy 2 is needed, not {what}")

    @property
    def in_transaction(self) -> bool:
        """True if a transaction is open. Without autocommit, psycopg opens one implicitly at the first statement."""
        if self._driver == "psycopg":
            return bool(self._connection.info.transaction_status)
        if self._driver == "asyncpg":
            return bool(self._connection.is_in_transaction())
        return bool(self._connection.in_transaction())

    @property
    def begins_by_itself(self) -> bool:
        """True if the next statement implicitly begins a transaction, which the caller then commits."""
        if self._driver == "psycopg":
            return not self._connection.autocommit
        return self._driver == "sqlalchemy"

    async def refuse_autocommit(self) -> None:
        """Reject SQLAlchemy's AUTOCOMMIT mode, which could mark an effect as done without committing the effect."""
        if self._driver == "sqlalchemy" and (await self._pooled_connection()).dbapi_connection.autocommit:
            raise errors.InvalidArgument("a fence needs a transaction: use an isolation_level other than AUTOCOMMIT")

    async def announced_pid(self) -> int | None:
        """Return the process ID that the server announced at login, or None if the driver does not expose it.

        A pooler announces a made-up ID, because its client has no server process of its own.
        """
        connection = self._connection
        if self._driver == "sqlalchemy":
            connection = (await self._pooled_connection()).driver_connection
        if hasattr(connection, "get_server_pid"):  # asyncpg
            return int(connection.get_server_pid())
        return getattr(getattr(connection, "info", None), "backend_pid", None)  # psycopg

    async def _pooled_connection(self) -> Any:
        """Return SQLAlchemy's wrapper around the driver's connection."""
        connection = self._connection
        if hasattr(connection, "get_bind"):  # a SQLAlchemy session
            connection = await await_if_needed(connection.connection())
        blocking_connection = getattr(connection, "sync_connection", connection)  # An asynchronous one wraps it.
        return blocking_connection.connection

    @asynccontextmanager
    async def transaction(self) -> AsyncIterator[None]:
        """Open a transaction that commits at the end of the block."""
        if self.in_transaction:
            raise errors.InvalidArgument("this connection is in a transaction: end that first, or use enter() in it")
        block = self._connection.begin() if self._driver == "sqlalchemy" else self._connection.transaction()
        if hasattr(block, "__aenter__"):
            async with block:
                yield
        else:
            with block:
                yield

    async def rows(self, statement: str, *values: object) -> list[Any]:
        """Execute a statement that returns rows, and return them."""
        if self._driver == "psycopg":
            from psycopg.rows import tuple_row

            cursor = self._connection.cursor(row_factory=tuple_row)
            await await_if_needed(cursor.execute(statement, values))
            return cast("list[Any]", await await_if_needed(cursor.fetchall()))
        if self._driver == "asyncpg":
            numbers = count(1)
            numbered = re.sub("%s", lambda _: f"${next(numbers)}", statement)
            return cast("list[Any]", await self._connection.fetch(numbered, *values))
        from sqlalchemy import text

        names = (f":v{number}" for number in count())
        named = re.sub("%s", lambda _: next(names), statement)
        result = await await_if_needed(
            self._connection.execute(text(named), {f"v{i}": value for i, value in enumerate(values)})
        )
        return list(result.all())


def sqlstate_of(error: BaseException | None) -> str:
    """Return an error's SQLSTATE, or "". SQLAlchemy may have wrapped the driver's error more than once."""
    while error is not None:
        state = getattr(error, "sqlstate", None) or getattr(error, "pgcode", None)
        if state:
            return str(state)
        error = first_error(getattr(error, "orig", None), error.__cause__)
    return ""
