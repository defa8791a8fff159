"""Releases leases that a session holds, but that no caller has received.

This is requirement 9 in docs/reference/protocol.md. It happens in two ways:

* A lease is transferred to the session while an acquire of that name is pending, and that acquire then fails.
* A kill switch invalidates a grant before the client has seen it. The cluster keeps the slot reserved until the holder
  releases it.

The release waits in the client's local queue. So it never ends a lease under which a block still runs, and
no acquire of this client can receive the lease while it is being released.
"""

from __future__ import annotations

import asyncio

from tenure._session.connection.connection import Connection
from tenure._session.connection.session import Session
from tenure._session.leases.local_queue import LocalQueue
from tenure._session.leases.state import LeaseState

SESSION_CHECK_S = 60.0


class UnclaimedLeases:
    """The unclaimed leases of one client. Used on the I/O thread only."""

    def __init__(self, connection: Connection, queue: LocalQueue) -> None:
        self._connection = connection
        self._queue = queue
        self._waiting: dict[tuple[str, int], asyncio.Task[None]] = {}

    def add(self, session: Session, name: str, token: int) -> None:
        """Release a lease as soon as no caller uses its name, unless `claim` is called first."""
        if (name, token) not in self._waiting:
            self._waiting[name, token] = self._connection.spawn(self._release(session, name, token))

    def claim(self, name: str, token: int) -> None:
        """Record that the lease now has a handle, which is responsible for its release."""
        if (waiting := self._waiting.pop((name, token), None)) is not None:
            waiting.cancel()

    async def _release(self, session: Session, name: str, token: int) -> None:
        # Wait in short periods, to notice the end of the session, which releases the lease anyway.
        entered = False
        while not entered and session.ended is None:
            entered = await self._queue.enter(name, SESSION_CHECK_S)
        del self._waiting[name, token]
        if entered:
            lease = LeaseState(
                self._connection, session, name, token, already_held=True, freed=lambda _: self._queue.leave(name)
            )
            lease.start_release()
