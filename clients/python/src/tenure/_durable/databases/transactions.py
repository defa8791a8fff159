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
from tenure._durable.codec.loaded_classes import derives
from tenure._durable.databases.uncommitted_writes import count_uncommitted

__all__ = ["has_open_transaction"]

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
    ("sqlalchemy.ext.asyncio.session", "AsyncSession"): lambda each: _is_open(each.sync_session),
    ("sqlalchemy.ext.asyncio.engine", "AsyncConnection"): lambda each: _is_open(each.sync_connection),
    # Calling the registry would create a session if the present scope has none.
    ("sqlalchemy.orm.scoping", "scoped_session"): lambda each: each.registry.has() and _is_open(each.registry()),
    ("sqlalchemy.ext.asyncio.scoping", "async_scoped_session"): lambda each: (
        each.registry.has() and _is_open(each.registry())
    ),
    ("psycopg", "BaseConnection"): lambda each: each._num_transactions,
    ("asyncpg.connection", "Connection"): lambda each: each.is_in_transaction(),
}


def has_open_transaction(given: Iterable[object]) -> bool:
    """Check Django's connections, the ``given`` objects and partial functions, and their direct parts."""
    if _is_in_atomic_block():
        return True
    if not any(module in sys.modules for module, _ in _TESTS):
        return False
    with suppress(RuntimeError):  # Another thread has changed a container.
        outer = [value for each in given for value in _list_inputs(each)]
        parts = (part for each in outer for part in itertools.islice(_list_parts(each), OBJECTS_MAX))
        return sum(map(_is_open, itertools.chain(outer, parts))) > 0  # `any` would leave later sessions uncounted.
    return False


def _is_in_atomic_block() -> bool:
    django = sys.modules.get("django.db")
    with suppress(Exception):  # The check must never fail an effect.
        if django is not None and sys.modules["django.conf"].settings.configured:
            connections = django.connections.all(initialized_only=True)
            # Django's TestCase encloses each test in a block of its own.
            return any(not block._from_testcase for each in connections for block in each.atomic_blocks)
    return False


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


def _is_open(value: object) -> bool:
    cls: type = type(value)
    try:
        test = _find_test(cls)
        return test is not None and bool(test(value))
    except Exception:  # noqa: BLE001  it is closed, or has no transaction
        return False


@functools.lru_cache(maxsize=1_024)
def _find_test(cls: type) -> Callable[[Any], object] | None:
    return next((test for (module, name), test in _TESTS.items() if derives(cls, module, name)), None)
