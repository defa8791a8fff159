"""The agenda: one ordered queue for the deadlines of all parts of the state machine.

Session expiries and run timeouts are examples of such deadlines.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum, unique
from typing import Any, Generic, NamedTuple, TypeVar

from sidecar.core.kernel.deadlines import Deadlines

Key = TypeVar("Key")


@unique
class Rank(IntEnum):
    """The kinds of deadlines. Of several deadlines at the same time, the lowest rank fires first.

    Recorded logs replay to the same state only with this order, so never change it.
    """

    SESSION = 1
    LEASE_WAIT = 2
    LOCK_DELAY = 3
    SWITCH = 4
    RUN = 5
    OCCURRENCE_START = 6
    OCCURRENCE_READY = 7
    LIMIT_OPENS = 8
    LIMIT_HOLD_ENDS = 9
    LIMIT_QUEUE = 10
    LIMIT_REQUEST_TIMEOUT = 11
    LONG_WAIT = 12
    SWEEP = 13
    LEASE_TRANSFER = 20
    ELECTION = 21
    ERASURE = 22
    BALANCE = 23
    FAMILY_ALERT = 24
    LEDGER_LINE = 25
    SEALING = 26
    SEALED_KEYS = 27


class _Kind(NamedTuple):
    due_ms: Callable[[Any], int | None]
    end: Callable[[Any], None]


class Alarms(Generic[Key]):
    """The handle with which a part of the state machine sets deadlines of one kind. See ``Deadlines.arm``."""

    def __init__(self, deadlines: Deadlines[tuple[Rank, Any]], rank: Rank) -> None:
        self._deadlines = deadlines
        self._rank = rank

    def arm(self, key: Key, at_ms: int) -> None:
        self._deadlines.arm((self._rank, key), at_ms)

    def disarm(self, key: Key) -> None:
        self._deadlines.disarm((self._rank, key))


class Agenda:
    def __init__(self) -> None:
        self._kinds: dict[Rank, _Kind] = {}
        self._deadlines: Deadlines[tuple[Rank, Any]] = Deadlines(self._due_ms)

    def _due_ms(self, entry: tuple[Rank, Any]) -> int | None:
        rank, key = entry
        return self._kinds[rank].due_ms(key)

    def kind(self, rank: Rank, due_ms: Callable[[Key], int | None], end: Callable[[Key], None]) -> Alarms[Key]:
        """Register a kind of deadline, and return the handle that arms it.

        ``due_ms(key)`` returns the key's current deadline, or None if it has none. ``end(key)`` is called when the
        deadline passes. Deadlines at the same time fire in order of rank, then of key.
        """
        assert rank not in self._kinds, f"two kinds of rank {rank.name}"
        self._kinds[rank] = _Kind(due_ms, end)
        return Alarms(self._deadlines, rank)

    def next_ms(self) -> int | None:
        return self._deadlines.next_ms()

    def fire_due(self, now_ms: int) -> None:
        while self._deadlines.could_be_due(now_ms):
            entry = self._deadlines.pop(now_ms)
            if entry is None:
                return
            rank, key = entry
            self._kinds[rank].end(key)
