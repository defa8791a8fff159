"""Holds the operations that wait in the cluster, and paces the messages about them.

A session can have thousands of waits. They take no slot, and acknowledgements pass them (requirement 15 in
docs/reference/protocol.md). Campaigns and resends come in crowds, which must not delay other work.
Campaigns are sent in a random order, so that replicas which start together win equal shares.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Iterator
from typing import Generic, TypeVar

from tenure._session.connection.jitter import random_index

T = TypeVar("T")

UNCONFIRMED_MAX = 128


class Queued(Generic[T]):
    def __init__(self) -> None:
        self.by_id: dict[int, T] = {}  # Each stays from its ``queued_id`` until its result.
        self.due: OrderedDict[T, bool] = OrderedDict()  # True to resend the wait, and False only to cancel it.
        self.campaigns: dict[T, None] = {}  # These have no id yet.
        self._shuffled: list[T] = []  # the campaigns, and some that were discarded
        self.unconfirmed: set[T] = set()  # Each was taken, and has had neither a ``queued_id`` nor a result since.

    def add_campaign(self, operation: T) -> None:
        self.campaigns[operation] = None
        self._shuffled.insert(random_index(len(self._shuffled) + 1), operation)

    def discard(self, operation_id: int, operation: T) -> None:
        self.by_id.pop(operation_id, None)
        self.due.pop(operation, None)
        self.campaigns.pop(operation, None)
        if not self.campaigns:
            self._shuffled.clear()
        self.unconfirmed.discard(operation)

    def take_due(self) -> Iterator[tuple[T, bool]]:
        while self.due and len(self.unconfirmed) < UNCONFIRMED_MAX:
            operation, resend = self.due.popitem(last=False)
            self.unconfirmed.add(operation)
            yield operation, resend

    def take_campaigns(self) -> Iterator[T]:
        while self.campaigns and len(self.unconfirmed) < UNCONFIRMED_MAX:
            if (operation := self._shuffled.pop()) in self.campaigns:
                del self.campaigns[operation]
                self.unconfirmed.add(operation)
                yield operation
