"""Finds out whether a call has left a change to SQLAlchemy's rows uncommitted. Nothing here starts a query.

A row is *pending* if it was added, changed or deleted since the last commit, whether or not that was flushed. A replay
reads a committed change from the database, and loading or expiry is no change at all.
"""

from __future__ import annotations

import itertools
import sys
from collections.abc import Iterator
from typing import Any, NamedTuple

from tenure._inspection.changes.checksums import sum_value
from tenure._inspection.codec.loaded_classes import derives
from tenure._inspection.databases.lazy_values import own_dict, row_state
from tenure._inspection.databases.uncommitted_writes import count_uncommitted

# Beyond the watched rows, this many pending or related rows are compared by their values.
OTHERS_MAX = 100


def find_session(value: Any) -> Any:
    """Return the synchronous session that a value is or wraps, or None."""
    cls = type(value)
    if derives(cls, "sqlalchemy.ext.asyncio.session", "AsyncSession"):
        return value.sync_session
    return value if derives(cls, "sqlalchemy.orm.session", "Session") else None


def list_states(value: object) -> list[Any]:
    """Return the state of a row, or those of the rows that own a relationship's collection or a mutable column."""
    if "sqlalchemy.orm" not in sys.modules:
        return []
    if (state := row_state(value)) is not None:
        return [state]
    attributes = own_dict(value)
    if (adapter := attributes.get("_sa_adapter")) is not None:
        return [adapter.owner_state]
    is_mutable = "_parents" in attributes and derives(type(value), "sqlalchemy.ext.mutable", "MutableBase")
    return list(attributes["_parents"]) if is_mutable else []


class _Values(NamedTuple):
    loaded: dict[str, Any]  # keeps the objects alive that are summed by their identity
    sums: dict[str, int]
    unflushed: set[str]


class Rows:
    """Some rows and their session, if they have one, as they were before a call."""

    def __init__(self, session: Any, states: list[Any]) -> None:
        self._session = session
        self._states = states if session is not None else _with_related(states)
        self._transaction = self._get_transaction()
        self._writes = 0 if session is None else count_uncommitted(session)
        self._pending = self._list_pending()
        compared = [each for each in self._states if each in self._pending]
        compared += itertools.islice(self._pending, OTHERS_MAX)
        self._values = {each: _read(each) for each in dict.fromkeys(compared)}
        documents = (each for state in states for each in list(state.dict.values()) if type(each) in (dict, list))
        self._documents = [(each, sum_value(each)) for each in documents]

    def find_uncommitted(self) -> str:
        """Describe what has got an uncommitted change since, or ""."""
        has_committed = self._transaction is not None and self._transaction is not self._get_transaction()
        for state, is_deleted in self._list_pending().items():
            is_new = has_committed or self._pending.get(state) is not is_deleted
            if is_new or (state in self._values and _has_changed(state, self._values[state])):
                return f"a row of {state.class_.__name__}"
        # A statement has no row, and a session forgets a flushed row that nothing else refers to.
        writes = 0 if self._session is None else count_uncommitted(self._session)
        return "the database" if writes > (0 if has_committed else self._writes) else ""

    def has_untracked_change(self) -> bool:
        """Return whether a JSON value was changed in place, which SQLAlchemy does not notice."""
        has_ended = self._transaction is not self._get_transaction()
        return not has_ended and any(sum_value(each) != before for each, before in self._documents)

    def _get_transaction(self) -> Any:
        return None if self._session is None else self._session.get_transaction()

    def _list_pending(self) -> dict[Any, bool]:
        """Return the states of the pending rows, each with True if it is deleted."""
        pending = dict.fromkeys(filter(_is_modified, self._states), False)
        for session in {self._session, *(each.session for each in self._states)} - {None}:
            pending |= dict.fromkeys(filter(_is_modified, map(row_state, session.dirty)), False)
            pending |= dict.fromkeys(map(row_state, session.new), False)
            pending |= dict.fromkeys(_list_flushed(session, "_new", "_dirty"), False)
            pending |= dict.fromkeys([*map(row_state, session.deleted), *_list_flushed(session, "_deleted")], True)
        return pending


def _list_flushed(session: Any, *kinds: str) -> Iterator[Any]:
    """Yield the states that the open transaction and its savepoints have flushed. No public interface lists them."""
    transaction = session.get_nested_transaction() or session.get_transaction()
    while transaction is not None:
        for kind in kinds:
            yield from list(getattr(transaction, kind))
        transaction = transaction.parent


def _with_related(states: list[Any]) -> list[Any]:
    """Add the loaded rows that these refer to. Without a session, nothing else lists their changes."""
    found = list(states)
    seen = set(found)
    for state in found:
        for value in list(state.dict.values()):
            related = map(row_state, value if issubclass(type(value), list | set) else [value])
            new = [each for each in related if each is not None and each not in seen]
            found += new[: len(states) + OTHERS_MAX - len(found)]
            seen.update(new)
    return found


def _is_modified(state: Any) -> bool:
    """Return whether a row has an unflushed change. Assigning the present value is none."""
    return bool(state.modified) and any(state.attrs[name].history.has_changes() for name in list(state.committed_state))


def _read(state: Any) -> _Values:
    loaded = {name: each for name, each in list(state.dict.items()) if name in state.manager}
    return _Values(loaded, {name: sum_value(each) for name, each in loaded.items()}, set(state.committed_state))


def _has_changed(state: Any, before: _Values) -> bool:
    """Return whether a row that was already pending has changed again, other than by being flushed."""
    now = _read(state)
    if now.unflushed - before.unflushed:
        return True
    different = (name for name in now.sums.keys() & before.sums.keys() if now.sums[name] != before.sums[name])
    return any(name in now.unflushed or not _is_set_by_flush(state, name, before) for name in different)


def _is_set_by_flush(state: Any, name: str, before: _Values) -> bool:
    column = state.mapper.columns.get(name)
    if column is None or not before.unflushed:
        return False
    if column is state.mapper.version_id_col or column.onupdate is not None or column.server_onupdate is not None:
        return True
    has_default = column.default is not None or column.server_default is not None
    return before.loaded[name] is None and bool(has_default or column.primary_key or column.foreign_keys)
