"""Counts what one SQLAlchemy session or connection has written since its last commit, from its events.

The listeners stay on that object, because removing one fails a query in any thread that is just calling it. None is for
``do_orm_execute``, whose mere presence changes how some versions load relationships.
"""

from __future__ import annotations

import re
import threading
from contextlib import suppress
from typing import Any
from weakref import WeakKeyDictionary, WeakSet

from tenure._base.runtime.host_process.techniques import enabled
from tenure._inspection.codec.loaded_classes import derives, require_loaded

_WRITE = re.compile(
    r"(?:\s|--[^\n]*|/\*.*?\*/)*+(?:(?:insert|update|delete|merge|replace)\b"
    r"|with\b.*?[()]\s*(?:insert\s+into|update\s+\S+\s+set|delete\s+from)\b)",
    re.IGNORECASE | re.DOTALL,
)
_SESSION_EVENTS = (
    "after_begin",
    "before_flush",
    "after_flush",
    "after_transaction_create",
    "after_soft_rollback",
    "after_transaction_end",
)

_lock = threading.RLock()
_by_owner: WeakKeyDictionary[Any, _Writes] = WeakKeyDictionary()
_by_connection: WeakKeyDictionary[Any, WeakSet[_Writes]] = WeakKeyDictionary()


def count_uncommitted(owner: Any) -> int:
    """Return the number of pending rows and statements. Those sent before the first call for ``owner`` are unknown.

    A flush leaves the number as it is, so a query that only flushes earlier changes does not look like a write.
    """
    if not enabled("inspection"):
        return 0
    is_session = derives(type(owner), "sqlalchemy.orm.session", "Session")
    with _lock:
        if (writes := _by_owner.get(owner)) is None:
            writes = _by_owner[owner] = _Writes()
            with suppress(Exception):  # Another version may lack an event.
                (writes.follow_session if is_session else writes.follow_connection)(owner)
    return writes.count + (_count_unflushed(owner) if is_session else 0)


def list_connections(session: Any) -> set[Any]:
    """Return the connections of a session's transaction. The public ``session.connection()`` would open one."""
    transaction = session.get_transaction()
    return set() if transaction is None else {each for each, *_ in list(transaction._connections.values())}


class _Writes:
    """Keeps no session, connection or row alive. The methods with the names of events are their listeners."""

    def __init__(self) -> None:
        self.count = 0
        self._before_flush = 0
        self._flushed_rows = 0
        self._at_savepoints: WeakKeyDictionary[Any, int] = WeakKeyDictionary()

    def follow_session(self, session: Any) -> None:
        for name in _SESSION_EVENTS:
            _listen(session, name, getattr(self, name))
        for connection in list_connections(session):
            self.after_begin(session, None, connection)

    def follow_connection(self, connection: Any) -> None:
        _listen(connection, "commit", self._reset)
        _listen(connection, "rollback", self._reset)
        self.after_begin(None, None, connection)

    def after_begin(self, _session: object, _transaction: object, connection: Any) -> None:
        with _lock, suppress(Exception):
            if connection not in _by_connection:
                _by_connection[connection] = WeakSet()
                _listen(connection, "after_cursor_execute", _note_statement)
            _by_connection[connection].add(self)

    def before_flush(self, session: Any, *_: object) -> None:
        self._before_flush = self.count
        with suppress(Exception):
            self._flushed_rows = _count_unflushed(session)

    def after_flush(self, *_: object) -> None:
        if self.count > self._before_flush:
            self.count = self._before_flush + self._flushed_rows

    def after_transaction_create(self, _: object, transaction: Any) -> None:
        if transaction.nested:
            self._at_savepoints[transaction] = self.count

    def after_soft_rollback(self, _: object, transaction: Any) -> None:
        self.count = min(self.count, self._at_savepoints.get(transaction, self.count))

    def after_transaction_end(self, session: object, transaction: Any) -> None:
        if transaction.parent is None:
            self._reset(session)

    def _reset(self, _: object) -> None:
        self.count = 0


def _listen(target: object, name: str, listener: object) -> None:
    require_loaded("sqlalchemy.event", "listen")(target, name, listener)


def _count_unflushed(session: Any) -> int:
    return len(session.new) + len(session.deleted) + int(sum(map(session.is_modified, session.dirty)))


def _note_statement(connection: Any, cursor: Any, statement: str, *_: object) -> None:
    with suppress(Exception):  # Counting must never fail a query.
        # With RETURNING, SQLite counts rows only as they are fetched.
        if not _WRITE.match(statement) or (cursor.rowcount == 0 and not cursor.description):
            return
        if connection._is_autocommit_isolation() or getattr(connection.connection, "autocommit", None) is True:
            return
        with _lock:
            for each in _by_connection[connection]:
                each.count += 1
