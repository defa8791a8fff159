"""Finds the uncommitted writes that a library does not track, by asking its driver.

psycopg begins a transaction with any query, and only the server knows whether it has written. So this sends one query,
but only on a connection that is idle inside such a transaction.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.databases.transactions import is_open
from tenure._inspection.databases.uncommitted_writes import list_connections

# Postgres gives a transaction its ID at its first write or row lock.
HAS_WRITTEN = b"select pg_catalog.txid_current_if_assigned() is not null"
IDLE_IN_TRANSACTION = 2


def has_implicit_write(connection: Any, *, is_new: bool) -> bool:
    """``is_new`` means that the effect has created the connection or session, so nothing has counted its writes."""
    cls = type(connection)
    with suppress(Exception):  # It is closed, or has no transaction.
        if derives(cls, "django.db.backends.base.base", "BaseDatabaseWrapper"):
            is_manual = not connection.autocommit and not connection.in_atomic_block
            return is_manual and _has_driver_written(connection.connection)
        if is_new and derives(cls, "sqlalchemy.orm.session", "Session"):
            return any(_has_driver_written(each.connection.dbapi_connection) for each in list_connections(connection))
        return _has_psycopg_written(connection)
    return False


def _has_driver_written(connection: Any) -> bool:
    return is_open(connection) or _has_psycopg_written(connection)


def _has_psycopg_written(connection: Any) -> bool:
    if derives(type(connection), "psycopg", "AsyncConnection"):
        # Only its event loop may use it. No other task can do so during a blocking query.
        return asyncio._get_running_loop() is not None and not connection.lock.locked() and _ask(connection.pgconn)
    if not derives(type(connection), "psycopg", "Connection") or not connection.lock.acquire(blocking=False):
        return False
    try:
        return _ask(connection.pgconn)
    finally:
        connection.lock.release()


def _ask(libpq: Any) -> bool:
    """Query below psycopg, which would otherwise begin a transaction, and apply the application's adapters."""
    if libpq.transaction_status != IDLE_IN_TRANSACTION or libpq.pipeline_status:
        return False
    # Redshift and CockroachDB lack the function, and an error would abort the transaction.
    if libpq.server_version < 100_000 or libpq.parameter_status(b"crdb_version"):
        return False
    result = libpq.exec_(HAS_WRITTEN)
    return bool(result.ntuples == 0 or result.get_value(0, 0) == b"t")  # After a failure, any write is lost.
