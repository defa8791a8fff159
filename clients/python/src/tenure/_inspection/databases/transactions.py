"""Finds an open database transaction among the objects that a function can reach. It sends no query.

Most libraries begin a transaction with any query, so only one that is explicit or has a known write counts. SQLite
begins one only for a write. SQLAlchemy's writes are known from the first check on, so check before a function too.
"""

from __future__ import annotations

import functools
import itertools
import sys
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from types import FunctionType, MethodType, ModuleType
from typing import Any

from tenure._base.runtime.host_process.inspection import list_referents
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.databases.uncommitted_writes import count_uncommitted

# Every effect pays for this check, so it covers only the outer parts of large arguments.
OBJECTS_MAX = 100

_TESTS: dict[tuple[str, str], Callable[[Any], object]] = {
    # With ``autocommit=False``, a transaction is always open.
    ("sqlite3", "Connection"): lambda each: each.in_transaction and getattr(each, "autocommit", None) is not False,
    ("sqlalchemy.orm.session", "Session"): lambda each: (
        count_uncommitted(each) or each.get_transaction().origin.name == "BEGIN"
    ),
    ("sqlalchemy.engine.base", "Connection"): lambda each: (
        count_uncommitted(each) or each._trans_context_manager.is_active
    ),
    ("psycopg", "BaseConnection"): lambda each: each._num_transactions,
    ("asyncpg.connection", "Connection"): lambda each: each.is_in_transaction(),
    # Django's TestCase encloses each test in a block of its own.
    ("django.db.backends.base.base", "BaseDatabaseWrapper"): lambda each: any(
        not block._from_testcase for block in each.atomic_blocks
    ),
}
# The classes that stand for a session or a connection, each with the attribute that has it.
_WRAPPERS = {
    ("sqlalchemy.ext.asyncio.session", "AsyncSession"): "sync_session",
    ("sqlalchemy.ext.asyncio.engine", "AsyncConnection"): "sync_connection",
    ("sqlalchemy.orm.scoping", "scoped_session"): "registry",
    ("sqlalchemy.ext.asyncio.scoping", "async_scoped_session"): "registry",
}


def has_open_transaction(given: Iterable[object]) -> bool:
    return sum(map(is_open, find_connections(given).values())) > 0  # `any` would leave later sessions uncounted.


def find_connections(given: Iterable[object], *, of_this_thread: bool = True) -> dict[int, object]:
    """Return by ID the connections and sessions among the ``given`` objects, partial functions and their direct parts.

    ``of_this_thread`` includes those that depend on who asks: Django's connections, and scoped sessions.
    """
    if not any(module in sys.modules for module, _ in _TESTS):
        return {}
    found = _list_django_connections() if of_this_thread else []
    for value in (value for each in given for value in _list_inputs(each)):
        found.append(_unwrap(value, of_this_thread))
        with suppress(RuntimeError):  # Another thread has changed a container.
            found += (_unwrap(each, of_this_thread) for each in itertools.islice(_list_parts(value), OBJECTS_MAX))
    return {id(each): each for each in found if each is not None}


def _list_django_connections() -> list[object]:
    django = sys.modules.get("django.db")
    with suppress(Exception):  # The check must never fail an effect.
        if django is not None and sys.modules["django.conf"].settings.configured:
            return list(django.connections.all(initialized_only=True))
    return []


def _list_inputs(value: Any) -> list[object]:
    """Return a call's arguments, ``self``, closure and the globals that it names. Any other value stands for itself."""
    if type(value) is functools.partial:
        return [*value.args, *value.keywords.values(), *_list_inputs(value.func)]
    if type(value) is MethodType:
        return [value.__self__, *_list_inputs(value.__func__)]
    if type(value) is FunctionType:
        captured = (each for cell in value.__closure__ or () for each in list_referents(cell))
        return [*captured, *map(value.__globals__.get, value.__code__.co_names)]
    return [value]


def _list_parts(value: Any) -> Iterator[object]:
    """Yield a dict's values or an object's stored attributes, without running any of its code."""
    if issubclass(type(value), dict):
        yield from dict.values(value)
    elif not issubclass(type(value), (list, tuple, set, frozenset, type, ModuleType, FunctionType)):
        for each in list_referents(value):
            yield from each.values() if type(each) is dict else (each,)


def _unwrap(value: Any, of_this_thread: bool) -> object:
    """Return the connection or session that a value is or stands for, or None."""
    cls: type = type(value)
    try:
        kind = _find_kind(cls)
        if kind not in _WRAPPERS:
            return None if kind is None else value
        inner = getattr(value, _WRAPPERS[kind])
        if _WRAPPERS[kind] != "registry":
            return inner
        # Calling the registry would create a session if the present scope has none.
        return _unwrap(inner(), of_this_thread) if of_this_thread and inner.has() else None
    except Exception:  # noqa: BLE001  there is no present scope
        return None


def is_open(connection: object) -> bool:
    cls: type = type(connection)
    try:
        kind = _find_kind(cls)
        return kind is not None and bool(_TESTS[kind](connection))
    except Exception:  # noqa: BLE001  it is closed, or has no transaction
        return False


@functools.lru_cache(maxsize=1_024)
def _find_kind(cls: type) -> tuple[str, str] | None:
    return next((each for each in (*_TESTS, *_WRAPPERS) if derives(cls, *each)), None)
