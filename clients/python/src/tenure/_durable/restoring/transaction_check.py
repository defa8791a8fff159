"""Checks that an effect commits its own writes. A replay skips it even if its transaction was rolled back.

Rules
  * Neither an effect nor its lookup starts in an open transaction, and the run then cannot succeed.
  * An effect that leaves one open is in doubt. Repeating it would leave another one open, so a person has to settle it.
  * A connection that a concurrent effect can reach does not count. The last of those effects is checked.
  * An enclosing effect answers for the transactions inside it, and is in doubt unless it succeeds. One that may be
    repeated cannot do that, because its next try would skip the inner effects without a hold.
"""

from __future__ import annotations

from tenure._base import errors
from tenure._base.notices import warn_once
from tenure._durable.calls import Call
from tenure._durable.state import RunState
from tenure._inspection.databases.implicit_transactions import has_implicit_write
from tenure._inspection.databases.transactions import find_connections, has_open_transaction, is_open
from tenure._session.records.attempts import Failure
from tenure.v1 import job_pb2

COMMIT_INSIDE = "Begin and commit each transaction inside one effect"
ROLL_BACK_INSIDE = "Roll back inside the effect when it fails"

# The checks of this process whose functions are running, and for each search in progress, those that it has met.
# Each access is one atomic operation.
_running: dict[Call, TransactionCheck] = {}
_searches: dict[object, list[TransactionCheck]] = {}


class TransactionCheck:
    def __init__(self, run: RunState, call: Call, functions: list[object], *, is_repeatable: bool) -> None:
        self._run = run
        self._call = call
        self._given = [*functions, *(each.value for each in call.loop.roots)]
        self._is_repeatable = is_repeatable
        self._connections: dict[int, object] = {}
        self._is_shared = False
        self._inner_name = ""  # an inner effect that has returned inside a transaction

    def reject_if_open(self) -> None:
        self._connections = find_connections(self._given)
        for each in self._connections.values():
            is_open(each)  # This starts to count the writes of a session.
        found = self._find_open()
        if found and not self._list_responsible():
            message = (
                f"effect {self._call} was not called, because {_describe(found)} is open. That can roll back, and no "
                f"replay would repeat the effect's writes. Commit before the call. {COMMIT_INSIDE}"
            )
            raise self._run.reject(errors.InvalidArgument(message))

    def start(self) -> None:
        """Note that the function or the lookup starts. Raises InvalidArgument if it must not."""
        self.reject_if_open()
        _running[self._call] = self
        for met in _searches.copy().values():
            met.append(self)

    def stop(self) -> None:
        _running.pop(self._call, None)

    def find_doubt(self, failure: Failure | None) -> str:
        """Return why the function that has just ended is in doubt, or "". ``failure`` is None if it has succeeded."""
        self.stop()
        if failure is not None and self._inner_name:
            return f"The writes of {self._inner_name} inside {self._call.name} may be rolled back. {COMMIT_INSIDE}"
        if failure is not None and failure.retryable and self._is_repeatable and not self._is_shared:
            return ""  # No replay will skip it.
        found = self._find_open()
        if not found:
            if failure is None and self._is_shared and has_open_transaction(self._given):
                self._show_notice()  # Nothing proves that its writes are outside the other effect's transaction.
            return ""
        if failure is None and (responsible := self._list_responsible()):
            for each in responsible:
                each._connections = each._connections | found
                each._inner_name = self._call.name
            self._warn()
            return ""
        others = ", as are the other effects that have written in it" if self._is_shared or self._inner_name else ""
        remedy = COMMIT_INSIDE if failure is None else ROLL_BACK_INSIDE
        return f"{self._call.name} has left {_describe(found)} open, so it is in doubt{others}. {remedy}"

    def _list_responsible(self) -> list[TransactionCheck]:
        """Return the checks of the enclosing effects, unless one of those may be repeated."""
        enclosing = list(filter(None, map(_running.get, self._call.with_parents())))
        return [] if any(each._is_repeatable for each in enclosing) else enclosing

    def _find_open(self) -> dict[int, object]:
        """Return the connections with an open transaction, except for those that a concurrent effect can reach."""
        connections = self._connections | find_connections(self._given)
        if not connections:
            return {}
        # Another thread's effect can start, commit and end during this search.
        met = _searches[self] = []
        try:
            met += _running.copy().values()
            found = {
                key: each
                for key, each in connections.items()
                if is_open(each) or has_implicit_write(each, is_new=key not in self._connections)
            }
        finally:
            del _searches[self]
        enclosing = set(self._call.with_parents())
        for other in met:
            if found and other._call not in enclosing:
                for key in other._select_reachable(set(found)):
                    del found[key]
                    self._is_shared = other._is_shared = True
        return found

    def _select_reachable(self, keys: set[int]) -> set[int]:
        # The function may have connected since its start.
        return keys & (self._connections | find_connections(self._given, of_this_thread=False)).keys()

    def _show_notice(self) -> None:
        stopping = self._run.stopping
        call = self._call
        if not stopping.has_used_transaction:  # Later effects may only have run inside the same transaction.
            notice = job_pb2.CALL_NOTICE_IN_TRANSACTION
            self._run.calls.show_notice(notice, call.name, call.detail, call.key, is_spared=True)
        stopping.has_used_transaction = True

    def _warn(self) -> None:
        self._show_notice()
        warn_once(
            "the effect %s has ended inside an open database transaction. A deploy, an approval or a crash can "
            "roll that back, and no replay repeats what the effect has written. Begin and commit the transaction "
            "inside one effect",
            self._call.name,
        )


def _describe(connections: dict[int, object]) -> str:
    libraries = {type(each).__module__.partition(".")[0] for each in connections.values()}
    return f"a database transaction ({', '.join(sorted(libraries))})"
