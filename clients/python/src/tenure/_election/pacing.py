"""Paces the starts and stops of terms, because one failover or shutdown can concern thousands of them.

Rules:

* A term starts or stops when its *turn* comes. A turn ends once the function's event loop has run, so keepalives and
  the running functions continue between two groups of turns. No turn waits for a function's own work.
* A shutdown first leaves all queues, so that this replica is given no vacancy. It then stops the terms no faster than
  the cluster confirms their releases. The others keep working meanwhile, so each is without a leader only briefly.
"""

from __future__ import annotations

import asyncio
from collections import deque

from tenure._base.runtime.mailbox import Mailbox
from tenure._session.connection.connection import Connection
from tenure._session.leases.state import ENDING, LeaseState

TURNS_MAX = 32
RELEASES_MAX = 128
POLL_S = 0.01


class Pace:
    """The turns of one client, on the I/O thread. A ``mailbox`` is that of a function's event loop, if it has one."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self.is_blocked = False  # whether the event loop had been blocked for a TTL at the latest check
        self._turns = asyncio.Semaphore(TURNS_MAX)
        self._stopped: deque[LeaseState] = deque()

    async def wait_for_turn(self, mailbox: Mailbox | None) -> None:
        if mailbox is None:
            await self._connection.pace()
            return
        await self._turns.acquire()
        if not mailbox.post(self._connection.io_thread.post, self._turns.release):
            self._turns.release()

    async def wait_for_withdrawals(self) -> None:
        waits = self._connection.session.queued.by_id.values()
        while any(wait.abandoned for wait in waits) and not self._connection.is_unreachable:  # noqa: ASYNC110
            await asyncio.sleep(POLL_S)

    async def wait_to_stop(self, lease: LeaseState, mailbox: Mailbox | None) -> None:
        await self.wait_for_turn(mailbox)
        self._stopped.append(lease)
        if len(self._stopped) > RELEASES_MAX:
            earlier = self._stopped.popleft()
            while earlier.phase == ENDING and not self._connection.is_unreachable:  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)
