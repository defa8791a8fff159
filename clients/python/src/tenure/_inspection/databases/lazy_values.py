"""Recognizes the objects that can start a query when they are read, without reading them.

A *row* is an instance of a class that SQLAlchemy maps. A *proxy*, such as Django's ``SimpleLazyObject``, pretends to
have the class of its target, so even `isinstance` loads that target.
"""

from __future__ import annotations

import asyncio
import contextvars
from collections.abc import Callable, Iterable
from concurrent.futures import ThreadPoolExecutor
from typing import Any

from tenure._inspection.codec.loaded_classes import derives, find_loaded
from tenure._jobs.proxies import is_proxy


class NotLoadable(Exception):
    """A row's field cannot be read. This is no TypeError, for which an identity would just leave the row out."""


def own_dict(value: object) -> dict[str, Any]:
    try:
        found: dict[str, Any] = {} if is_proxy(value) else object.__getattribute__(value, "__dict__")
    except AttributeError:
        return {}
    return found


def row_state(value: object) -> Any:
    """Return the ``InstanceState`` of a row, or None for any other value."""
    return own_dict(value).get("_sa_instance_state")


def may_load(value: object) -> bool:
    return type(value) is not str and (is_proxy(value) or row_state(value) is not None)


def name_row(value: object) -> dict[str, object] | None:
    """Return the class and the primary key of a row that is in the database. Even an expired row knows those."""
    key = getattr(row_state(value), "identity", None)
    return None if key is None else {"$row": repr([type(value).__name__, *map(str, key)])}


def list_columns(value: object, *, only_assigned: bool) -> dict[str, object]:
    """Return the loaded columns of a row, or only those that were assigned and are not flushed yet."""
    if (state := row_state(value)) is None:
        return {}
    columns = state.mapper.column_attrs.keys()
    names = [name for name in columns if not only_assigned or name in state.committed_state]
    loaded = state.dict.copy()
    return {name: loaded[name] for name in names if name in loaded}


def check_loadable(value: object, names: Iterable[str]) -> None:
    """Raise NotLoadable if reading these fields of a row would fail. Merely trying can roll back an async session."""
    state = row_state(value)
    if state is None or state.key is None:
        return
    for name in names:
        if name in state.manager and name not in state.dict and not _can_load(state, name):
            raise NotLoadable(f"{type(value).__name__}.{name} is not loaded, and cannot be loaded here")


def _can_load(state: Any, name: str) -> bool:
    without_query = find_loaded("sqlalchemy.orm.base", "PASSIVE_NO_FETCH")
    try:
        found = state.manager[name].impl.get(state, state.dict, without_query)
    except AttributeError:  # A synonym or a composite has no loader of its own.
        return True
    except Exception:  # noqa: BLE001  the row is detached, or the field has lazy="raise"
        return False
    if found is not find_loaded("sqlalchemy.orm.base", "PASSIVE_NO_RESULT"):
        return True
    if state.session is None:
        return False
    if state.async_session is None:
        return True
    # An async session loads only inside ``run_sync``, which has a greenlet of its own.
    return find_loaded("greenlet", "getcurrent")().parent is not None


def find_target(proxy: Any) -> object:
    """Return the object that a proxy stands for, and load it if necessary."""
    if derives(type(proxy), "werkzeug.local", "LocalProxy"):
        return proxy._get_current_object()
    if not derives(type(proxy), "django.utils.functional", "LazyObject"):
        return proxy.__wrapped__
    if proxy._wrapped is find_loaded("django.utils.functional", "empty"):
        _outside_loop(proxy._setup)
    return proxy._wrapped


def describe_query(queryset: Any) -> object:
    """Return the SQL of a Django queryset. This does not run it, so its rows do not count."""
    try:
        return _outside_loop(queryset.query.clone().sql_with_params)
    except find_loaded("django.core.exceptions", "EmptyResultSet"):
        return None


def _outside_loop(function: Callable[[], object]) -> object:
    """Call a function that may use Django's connections, which reject a thread that runs an event loop."""
    if asyncio._get_running_loop() is None:
        return function()
    with ThreadPoolExecutor(1) as pool:
        result = pool.submit(contextvars.copy_context().run, function)
        if connections := find_loaded("django.db", "connections"):
            pool.submit(connections.close_all)
    return result.result()
