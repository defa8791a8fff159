"""Lease handles, and the context manager that cancels its block before the lease can be lost.

_session/leases/state.py has the rules.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from types import TracebackType
from typing import Any

from tenure._base import errors
from tenure._base.durations import Seconds, resolve_timeout
from tenure._base.runtime.async_with import NeedsAsyncWith
from tenure._base.runtime.loop import on_io_thread
from tenure._base.runtime.scopes import BlockScope
from tenure._base.runtime.spawned import SpawnTracker
from tenure._base.values import TokenCheck, token_check
from tenure._session.connection import causes
from tenure._session.connection.session import ACQUIRE, CHECK, GET_LEASE, RELEASE, LeaseEvent
from tenure._session.leases import checkpoints
from tenure._session.leases.state import LeaseState
from tenure.v1 import lease_pb2

Callback = Callable[["Lease"], object]


class Lease:
    """A lease that this process holds or has held. `Agent.leader` and `Agent.lease` create it.

    ``token`` is the fencing token. Pass it along with every write made under the lease, so that the receiver can reject
    writes from an earlier holder.
    """

    def __init__(self, state: LeaseState) -> None:
        self.name = state.name
        """The name of the lease."""
        # The fencing token, which increases with every grant of this name.
        self.token = state.token
        """The fencing token."""
        self.session_id = state.session.id
        """The ID of the session that holds the lease."""
        self.already_held = state.already_held
        """True if the session already held the lease, for example because an earlier response was lost."""
        self._state = state
        self._connection = state.connection
        self._session = state.session

    # ---- state -------------------------------------------------------------------------------------------------

    @property
    def valid(self) -> bool:
        """True if the holder may act now. This reads the clock, so it is correct even if the event loop was blocked."""
        return self._state.valid

    @property
    def safe_until(self) -> float:
        """The time until which the holder may act, in seconds on ``tenure.now()``. Each renewal extends it."""
        return self._session.validity.safe_until

    def remaining(self) -> float:
        """Return the seconds for which the holder may still act without another renewal, or 0 if it may not act."""
        return max(self.safe_until - self._session.clock(), 0.0) if self.valid else 0.0

    @property
    def in_jeopardy(self) -> bool:
        """True while the cluster is not confirming the session's renewals."""
        return self._session.jeopardy is not None

    @property
    def lost(self) -> errors.LeaseLost | None:
        """The error that describes how the lease was lost. None while the lease is held, and after a release."""
        return self._state.lost

    def raise_if_lost(self) -> None:
        """Raise LeaseLost if the lease is lost. Use this in code that cannot be cancelled."""
        self._connection.owner.check()
        if (lost := self.lost) is not None:
            raise lost

    def heartbeat(self) -> None:
        """Restart a leader's ``heartbeat_timeout``. The call is local, cheap and safe from any thread."""
        self._state.heartbeat()

    @property
    def last_checkpoint(self) -> bytes | None:
        """The last state that this or an earlier leader stored with `checkpoint`, or None if it is absent or empty.

        Raises a `Definite` error if the state is unknown, as for a plain lease.
        """
        return checkpoints.read(self._state)

    def __repr__(self) -> str:
        return f"<Lease {self.name!r} token={self.token} {self._state.phase} remaining={self.remaining():.3f}s>"

    # ---- callbacks ---------------------------------------------------------------------------------------------

    def on_jeopardy(self, callback: Callback) -> None:
        """Call a function or coroutine function with the lease each time that renewals stop being confirmed."""
        self._call_back("jeopardy", callback)

    def on_safe(self, callback: Callback) -> None:
        """Call ``callback`` with the lease each time that renewals are confirmed again after `on_jeopardy`."""
        self._call_back("safe", callback)

    def on_lost(self, callback: Callback) -> None:
        """Call ``callback`` with the lease once, when the lease is lost, or immediately if it is already lost."""
        self._call_back("lost", callback)

    def _call_back(self, event: LeaseEvent, callback: Callback) -> None:
        self._state.call_back(event, callback, self, self._connection.io_thread.mailbox())

    # ---- operations ----------------------------------------------------------------------------------------------

    async def checkpoint(self, state: object, *, timeout: Seconds | None = None) -> None:
        """Store a state, such as an offset, that the election's next leader finds in `last_checkpoint`.

        ``state`` is bytes, text or a JSON-serializable value of at most 16,384 bytes. A leader that was asked to stop
        can still store one in its cleanup. Only `tenure lease retire` deletes it.

        Raises LeaseLost if the lease is no longer held. After that or an `Indefinite` error, a write that was already
        sent may have been stored, but it never replaces a later one.
        """
        self.raise_if_lost()
        seconds = resolve_timeout(timeout, self._connection.options.timeout)
        await checkpoints.write(self._state, state, seconds)

    async def check(self, *, timeout: Seconds | None = None) -> TokenCheck:
        """Ask the cluster whether the fencing token is current, with a linearizable read."""
        request = lease_pb2.CheckLeaseRequest(name=self.name, token=self.token)
        connection = self._connection
        seconds = resolve_timeout(timeout, connection.options.timeout)
        return token_check(await connection.call(CHECK, lambda: request, timeout=seconds))

    async def release(self, *, timeout: Seconds | None = None) -> bool:
        """Release the lease. Calling this again is harmless, even after a loss or a cancelled release.

        Returns True if the lease was still held. If False, another session may have held it in the meantime. Raises
        OperationTimeout if the release is not confirmed within ``timeout`` seconds. The client then keeps retrying the
        release in the background.
        """
        seconds = resolve_timeout(timeout, self._connection.options.timeout)
        held = await self._state.release(seconds)
        if held is None:
            message = f"the release of {self.name!r} was not confirmed within {seconds:g} s; it is being retried"
            raise errors.OperationTimeout(message, reason="CLIENT_TIMEOUT")
        return held

    @on_io_thread
    async def set_metadata(self, metadata: str, *, timeout: Seconds | None = None) -> None:
        """Change the text that operators see with the lease. It must have 1 to 1,024 bytes.

        Raises StaleToken if the lease is no longer held.
        """
        if not metadata:
            raise errors.InvalidArgument("metadata must not be empty", facts={"field": "metadata"})
        self.raise_if_lost()
        seconds = resolve_timeout(timeout, self._connection.options.timeout)
        capacity = await self._fetch_capacity(seconds)
        # Change the metadata by acquiring the lease again. A current holder keeps its fencing token when it does so.
        again = lease_pb2.AcquireLeaseRequest(name=self.name, capacity=capacity, metadata=metadata)
        granted = await self._connection.call(ACQUIRE, lambda: again, timeout=seconds, session=self._session)
        if granted.token != self.token:  # The lease was lost meanwhile, and this call has acquired it again.
            release = lease_pb2.ReleaseLeaseRequest(name=self.name, token=granted.token)
            await self._connection.call(RELEASE, lambda: release, timeout=seconds, session=self._session)
            raise self._not_held()

    async def _fetch_capacity(self, seconds: float) -> int:
        """Fetch the lease's capacity from the cluster. Raise if this holder no longer has the lease."""
        request = lease_pb2.GetLeaseRequest(name=self.name)
        response = await self._connection.call(GET_LEASE, lambda: request, timeout=seconds, session=self._session)
        for holder in response.lease.holders:
            if holder.token == self.token:
                return int(response.lease.capacity)
        raise self._not_held()

    def _not_held(self) -> errors.StaleToken:
        return errors.StaleToken(f"{self.name!r} (token {self.token}) is not held any more", reason="TOKEN_STALE")

    @on_io_thread
    async def transfer(self, to_session: str, *, timeout: Seconds | None = None) -> int:
        """Transfer the lease to the session with ID ``to_session`` atomically. Return the new holder's fencing token.

        The handle is invalid during the transfer. It becomes valid again if the transfer fails with a `Definite` error.
        After an `Indefinite` error it stays invalid, and the lease is released in case it was not transferred.
        """
        self.raise_if_lost()
        return await self._state.transfer(to_session, timeout)


def state_of(lease: Lease) -> LeaseState:
    return lease._state


class LeaseContext(NeedsAsyncWith):
    """The context manager that `Client.lease` returns. It cancels its block before the lease can be lost.

    The block is cancelled ``cancel_margin_ms`` before ``safe_until``, so that it can clean up while it still holds the
    lease. After the block has ended, the lease is released and LeaseLost is raised. A cancellation from elsewhere stays
    a CancelledError.
    """

    _written = "async with client.lease(name) as lease"

    def __init__(
        self, acquire: Callable[[Callable[[], None]], Awaitable[LeaseState]], block_tasks: set[asyncio.Task[Any]]
    ) -> None:
        self._acquire = acquire
        self._block_tasks = block_tasks
        self._lease: Lease | None = None
        self._scope: BlockScope | None = None
        self._tracker = SpawnTracker()
        self._stop_tracking: Callable[[], None] = lambda: None

    async def __aenter__(self) -> Lease:
        if self._scope is not None:
            raise RuntimeError("a lease can only be entered once: call client.lease(...) in each with statement")
        scope = BlockScope("client.lease")
        self._scope = scope

        def stop_block() -> None:
            scope.stop("the lease is about to be lost")

        lease = Lease(await self._acquire(stop_block))
        self._lease = lease
        # The lease may have been lost between its grant and now. The block must then not start.
        lost = lease.lost
        if lost is not None:
            await lease._state.leave_block()
            raise lost
        self._block_tasks.add(scope.task)
        self._stop_tracking = self._tracker.enter()
        scope.enter()
        return lease

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lease = self._lease
        scope = self._scope
        assert lease is not None
        assert scope is not None
        if not lease._connection.owner.is_current:
            return  # a forked child is leaving its parent's block, and must not release the parent's lease
        was_cancelled_by_lease = scope.exit(error)
        self._stop_tracking()
        try:
            lost = await lease._state.leave_block(self._tracker)
        finally:
            self._block_tasks.discard(scope.task)

        if lost is None:
            if not scope.stopped:
                return
            # The block was stopped in time, so the lease was still held when it was released.
            lost = errors.LeaseLost(lease.name, lease.token, causes.INTERRUPTED)
        # The block's own exception takes precedence, and only gets a note about the loss.
        if error is None or was_cancelled_by_lease:
            raise lost from error
        error.add_note(str(lost))
