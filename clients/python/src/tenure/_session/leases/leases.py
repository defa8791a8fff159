"""Acquires the leases of one client, and accepts those that are transferred to it."""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import time
from collections.abc import Callable
from typing import Any

from tenure._base import errors
from tenure._base.durations import LONGEST
from tenure._session.connection.connection import WAIT_MAX, Connection
from tenure._session.connection.session import ACQUIRE, Session
from tenure._session.leases.candidacy import Candidacy
from tenure._session.leases.local_queue import LocalQueue
from tenure._session.leases.state import LeaseState
from tenure._session.leases.unclaimed import UnclaimedLeases
from tenure._session.leases.waits import Waits
from tenure.v1 import lease_pb2

log = logging.getLogger("tenure")

EARLY_STEP_DOWNS_MAX = 256


class Leases:
    def __init__(self, connection: Connection) -> None:
        self._connection = connection
        self._queue = LocalQueue()
        # The tasks that are inside a ``with`` block of a lease, and the leases of such blocks.
        self.block_tasks: set[asyncio.Task[Any]] = set()
        self._block_leases: set[LeaseState] = set()
        self.waits = Waits()
        self._candidacies: dict[LeaseState, Candidacy] = {}
        self._early_step_downs: dict[str, tuple[str, int]] = {}  # the session's id and the fencing token, by name
        self.on_granted: Callable[[LeaseState], object] | None = None
        self._unclaimed = UnclaimedLeases(connection, self._queue)
        connection.on_granted = self._accept_transfer
        connection.on_unknown_killed = self._unclaimed.add

    def interrupt(self) -> None:
        """End all waits, and ask the ``with`` blocks of all leases to stop."""
        self.waits.end()
        for lease in list(self._block_leases):
            lease.interrupt()

    def shut_down_blocks(self, finish_timeout: float) -> None:
        """Interrupt the ``with`` blocks, and dismiss those that still run after ``finish_timeout`` seconds."""
        self.interrupt()
        for lease in list(self._block_leases):
            self._connection.spawn(self._dismiss_later(lease, finish_timeout))

    async def _dismiss_later(self, lease: LeaseState, seconds: float) -> None:
        await asyncio.sleep(seconds)
        if lease in self._block_leases:
            lease.dismiss()

    async def stop_blocks(self) -> None:
        """Stop the ``with`` blocks of all leases, and wait until they have ended."""
        self.interrupt()
        for lease in list(self._block_leases):
            if lease.block_done is not None:
                await lease.block_done.wait()

    async def acquire(
        self,
        wanted: lease_pb2.AcquireLeaseRequest,
        wait: float,
        timeout: float,
        stop_block: Callable[[], None] | None,
        candidacy: Candidacy | None = None,
    ) -> LeaseState:
        """Wait up to ``wait`` seconds for a lease. For a ``with`` block, ``stop_block`` stops the block."""
        if not wait:
            return await self._acquire(wanted, wait, timeout, stop_block, candidacy)
        async with self.waits.until_shutdown():
            return await self._acquire(wanted, math.inf if wait >= LONGEST else wait, timeout, stop_block, candidacy)

    async def _acquire(
        self,
        wanted: lease_pb2.AcquireLeaseRequest,
        wait: float,
        timeout: float,
        stop_block: Callable[[], None] | None,
        candidacy: Candidacy | None,
    ) -> LeaseState:
        """Wait for the name among this client's own tasks, and then in the cluster."""
        name = wanted.name
        wait_until = time.monotonic() + wait

        def wait_left() -> float:
            return max(wait_until - time.monotonic(), 0.0)

        def request() -> lease_pb2.AcquireLeaseRequest:
            each = lease_pb2.AcquireLeaseRequest(wait_ms=round(min(wait_left(), WAIT_MAX) * 1000))
            each.MergeFrom(wanted)
            if candidacy is not None:
                candidacy.declare_in(each)
            return each

        def accept(session: Session, response: lease_pb2.AcquireLeaseResponse) -> LeaseState:
            lease = self._new_lease(session, name, response.token, response.already_held, stop_block)
            if response.HasField("checkpoint"):
                lease.checkpoint = response.checkpoint
            if candidacy is not None:
                self._add_candidacy(lease, candidacy)
            return lease

        def undo(leave: Callable[[], None], lease: LeaseState | None) -> None:
            """Clean up after a call that has raised or was cancelled."""
            if lease is None:
                leave()
            else:  # The lease was granted anyway. Its release also leaves the local queue.
                lease.give_up()

        while True:
            if not await self._queue.enter(name, wait_left()):
                raise self._locally_held_error(name)
            # One request can wait at most WAIT_MAX in the cluster. If the caller wants to wait longer, the request is
            # repeated.
            waits_longer = wait_left() > WAIT_MAX
            time_left = min(wait_left(), WAIT_MAX) + timeout
            leave = self._queue.leave_once(name)
            try:
                lease: LeaseState = await self._connection.call(
                    ACQUIRE,
                    request,
                    timeout=time_left,
                    accept=accept,
                    undo=functools.partial(undo, leave),
                    # A caller that does not wait for the lease still gets the whole timeout to reach a sidecar.
                    wait=wait_left() if wait else math.inf,
                )
                return lease
            except errors.Definite as error:
                # `undo` also leaves the local queue, but later. The caller's next acquire could find the name taken.
                leave()
                is_temporary = isinstance(error, errors.LeaseHeld | errors.Unavailable | errors.Overloaded)
                ended_early = "wait_forgotten" in error.facts and wait_left() > 0
                should_repeat = ended_early or (waits_longer and is_temporary)
                if not should_repeat:
                    raise
            except errors.Indefinite:
                if not waits_longer:
                    raise

    async def wait_until_unused(self, name: str, timeout: float) -> bool:
        """Wait until this client's hold or wait for a lease is confirmed to have ended. Return whether it has."""
        if is_unused := await self._queue.enter(name, timeout):
            self._queue.leave(name)
        return is_unused

    def _new_lease(
        self, session: Session, name: str, token: int, already_held: bool, stop_block: Callable[[], None] | None = None
    ) -> LeaseState:
        self._unclaimed.claim(name, token)
        lease = LeaseState(self._connection, session, name, token, already_held, self._forget_lease, stop_block)
        # A shutdown waits for every ``with`` block, even for one whose lease was already lost when it arrived.
        if stop_block is not None:
            self._block_leases.add(lease)
        return lease

    def _forget_lease(self, lease: LeaseState) -> None:
        self._block_leases.discard(lease)
        self._candidacies.pop(lease, None)
        self._queue.leave(lease.name)

    def _locally_held_error(self, name: str) -> errors.LeaseHeld:
        session = self._connection.session
        token = next((held for held_name, held in list(session.leases) if held_name == name), 0)
        return errors.LeaseHeld(
            f"{name!r} is held, or being acquired, by another task of this client",
            reason="LEASE_HELD",
            facts={"holder": session.id, "token": str(token), "local": "true"},
        )

    def _accept_transfer(self, session: Session, name: str, token: int) -> None:
        """Pass a lease that was granted without a request to ``on_granted``, or else release it."""
        is_already_held = (name, token) in session.leases
        if is_already_held:
            return
        if not self._queue.try_enter(name):
            # Another task of this client is acquiring the name, and usually receives this grant. If not, release it.
            self._unclaimed.add(session, name, token)
            return
        lease = self._new_lease(session, name, token, already_held=True)
        # Without a callback, no code would ever release the lease, so release it now (requirement 9 of
        # docs/reference/protocol.md).
        if self.on_granted is None:
            log.warning(
                "lease %r (token %d) was transferred here and is released: no on_granted callback is set", name, token
            )
            lease.start_release()
        else:
            self.on_granted(lease)

    # ---- candidacies -------------------------------------------------------------------------------------------

    def _add_candidacy(self, lease: LeaseState, candidacy: Candidacy) -> None:
        self._candidacies[lease] = candidacy
        if self._early_step_downs.pop(lease.name, None) == (lease.session.id, lease.token):
            self.step_down(lease.session, lease.name, lease.token)

    def step_down(self, session: Session, name: str, token: int, deadline_ms: int = 0) -> None:
        """Handle a StepDown push, which can be a repeat, or arrive before the response that grants the lease."""
        lease = session.leases.get((name, token))
        if not isinstance(lease, LeaseState):
            self._early_step_downs[name] = (session.id, token)
            if len(self._early_step_downs) > EARLY_STEP_DOWNS_MAX:  # No grant follows a push that came too late.
                del self._early_step_downs[next(iter(self._early_step_downs))]
        elif (candidacy := self._candidacies.get(lease)) is not None:
            lease.transfer_deadline_ms = deadline_ms
            candidacy.on_step_down()
