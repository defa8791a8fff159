"""Transactions that a replaced agent cannot commit, and effects that commit once. tenure.sql implements them.

A `Right` is the run or the lease whose fencing token allows the writes.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass
from typing import Any, TypeVar, cast

from tenure._api.fencing import Right, effect_key, fence_names, raise_if_over, run_without_loop, stale_token_error
from tenure._api.run import Run
from tenure._base import errors
from tenure._base.clock import now
from tenure._base.runtime.drivers import await_if_needed
from tenure._base.serialization import serializer_for
from tenure._durable.default_keys import check_same_work
from tenure._session.records.older_formats import warn_of_old_schema
from tenure.postgres.drivers import Database, sqlstate_of

T = TypeVar("T")

STALE = "TN001"
NO_SCHEMA = "3F000"
NO_FUNCTION = "42883"
SERIALIZATION_FAILURE = "40001"

# The setting tenure.direct tells successors whether they may disconnect this transaction (see tenure.take_over). It is
# set within an argument, so that it precedes the call without another round trip. An older schema ignores it.
# Postgres prefers the overload for a varchar name, which an older release does not replace, and else takes the old one.
ENTER = """
    select done, result, current_setting('tenure.version', true), current_database(), pg_postmaster_start_time()
    from tenure.enter(
        cast(%s || left(set_config('tenure.direct', cast(pg_backend_pid() = cast(%s as bigint) as text), true), 0)
             as varchar),
        %s, %s, %s, %s)
"""


@dataclass(frozen=True, slots=True)
class Done:
    """The result of `enter` if a transaction with this key has already committed. ``result`` is its stored text."""

    result: str | None


async def enter(connection: Any, right: Right, *, key: str | None = None, name: str = "") -> Done | None:
    """Add a fencing check to a transaction that you have opened, so that a replaced agent cannot commit it.

    Call this as the transaction's first statement, with a run or a lease as ``right``. Raises StaleToken if a holder
    with a newer fencing token has written. With ``key``, returns `Done` if a transaction with that key has already
    committed; the caller must then change nothing. Otherwise returns None.

    ``name`` is the fence's name, by default that of the run's group, the job or the lease. All writers of the same data
    must use the same name.

    Transactions on one fence run one at a time, and each holder of a semaphore needs its own fence. Above READ
    COMMITTED, restart your transaction after a serialization failure (SQLSTATE 40001), as `once` does.
    """
    database = Database(connection)
    if not (database.in_transaction or database.begins_by_itself):
        raise errors.InvalidArgument("enter() protects a transaction: begin one first, or use once()")
    return await enter_fence(database, right, key, name)


async def once(
    connection: Any, right: Right, write: Callable[[], Awaitable[T] | T], *, key: str = "", name: str = ""
) -> T:
    """Call ``write`` in a new fenced transaction, which commits at most once per key. See `enter`.

    Returns the result of ``write``, or the stored result if an earlier attempt has committed. The default key is the
    occurrence's idempotency key, and ``key`` distinguishes several effects of one occurrence. Under a lease, ``key`` is
    required.

    ``write`` is not repeated here. If Postgres aborts it, as in a deadlock, nothing commits and you can call again.
    """
    database = Database(connection)
    value = await _commit_once(database, right, write, effect_key(right, key), name)
    code = getattr(getattr(write, "func", write), "__code__", None)
    check_same_work(right, key, tuple(database.identity), hash(code), write)
    return value


async def _commit_once(
    database: Database, right: Right, write: Callable[[], Awaitable[T] | T], key: str, name: str
) -> T:
    serializer = serializer_for(write)
    async with fenced_transaction(database, right, key, name) as before:
        if before is not None:  # An earlier attempt has committed.
            return cast(T, serializer.loads((before.result or "null").encode()))
        value = await await_if_needed(write())
        try:
            result = serializer.dumps(value).decode()
        except (TypeError, ValueError, RecursionError) as error:
            message = f"the result cannot be stored, so nothing was written: {error}"
            raise errors.UnsupportedType(message, facts={"field": "result"}) from error
        await database.rows("select tenure.keep(%s)", result)
        return value


def enter_sync(connection: Any, right: Right, *, key: str | None = None, name: str = "") -> Done | None:
    """The blocking form of `enter`."""
    return run_without_loop(enter(connection, right, key=key, name=name))


def once_sync(connection: Any, right: Right, write: Callable[[], T], *, key: str = "", name: str = "") -> T:
    """The blocking form of `once`."""
    return run_without_loop(once(connection, right, write, key=key, name=name))


@asynccontextmanager
async def fenced_transaction(
    database: Database, right: Right, key: str | None, name: str
) -> AsyncIterator[Done | None]:
    """Open a transaction and enter the fence.

    Above READ COMMITTED, a transaction takes its snapshot before it waits for the fence, and fails if another one on
    that fence commits meanwhile. It has done nothing yet, so it starts again for as long as ``right`` is valid.
    """
    entered = False
    while not entered:
        try:
            async with database.transaction():
                before = await enter_fence(database, right, key, name)
                entered = True
                yield before
        except Exception as error:
            if entered or sqlstate_of(error) != SERIALIZATION_FAILURE:
                raise


async def enter_fence(database: Database, right: Right, key: str | None, name: str) -> Done | None:
    """Call ``tenure.enter`` in the open transaction, and convert its SQL errors. `enter` describes the result."""
    raise_if_over(right)
    await database.refuse_autocommit()
    *outer, last = fence_names(right, name)
    for each in outer:
        await _enter_one(database, right, None, each)
    return await _enter_one(database, right, key, last)


async def _enter_one(database: Database, right: Right, key: str | None, name: str) -> Done | None:
    trace = right.traceparent if isinstance(right, Run) else ""
    # This becomes a timeout, and Postgres takes 0 to mean none.
    left_ms = max(int((right.safe_until - now()) * 1000), 1)
    pid = await database.announced_pid()
    try:
        rows = await database.rows(ENTER, name, pid, right.token, left_ms, key, trace)
    except Exception as error:
        state = sqlstate_of(error)
        if state == STALE:
            newest = re.search(r"is stale: (\d+) has been used", str(error))
            if newest:
                raise stale_token_error(name, right.token, int(newest[1])) from error
        if state in (NO_SCHEMA, NO_FUNCTION):
            raise errors.NotFound("the database has no schema for Tenure: tenure postgres install") from error
        raise
    done, result, version, *database.identity = rows[0]
    if not version:
        warn_of_old_schema()
    return Done(result) if done else None
