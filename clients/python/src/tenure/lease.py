"""Lease handles, and the context manager that cancels its block before the lease can be lost.

* A handle is valid until its session's ``safe_until``, unless the lease is revoked or released first. An invalid handle
  never becomes valid again. Acquiring the lease again returns a new handle with a larger fencing token.
* If any caller finds a held lease expired, its session ends. Otherwise a late confirmation could revive the session,
  and the cluster would keep a lease that its holder has given up.
* ``on_lost`` callbacks run once, and never for a lease that its holder released or transferred.
* A release is retried until the sidecar confirms it or the session ends. Cancelling the calling task therefore never
  leaves an orphaned lease.
* Within one client, only one handle holds a name at a time. Other tasks queue locally before they queue in the cluster.
* State changes only on the I/O thread (_runtime/loop.py), but any thread may read it. Blocks and callbacks run in the
  user's threads and event loops.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Any

from tenure import errors
from tenure._compat.forwarding import forward_old_names
from tenure._compat.sidecars import metadata_not_changed
from tenure._connection.session import ACQUIRE, CHECK, GET_LEASE, RELEASE, TRANSFER, Operation, Session
from tenure._runtime.async_with import NeedsAsyncWith
from tenure._runtime.loop import on_io_thread
from tenure._runtime.mailbox import Dispatcher, for_callback
from tenure._runtime.scopes import BlockScope
from tenure._runtime.spawned import SpawnTracker
from tenure.durations import Seconds, resolve_timeout
from tenure.v1 import lease_pb2
from tenure.values import TokenCheck, token_check

if TYPE_CHECKING:
    from tenure._connection.connection import Connection

__all__ = ["Lease", "LeaseContext", "LocalQueue"]

log = logging.getLogger("tenure")

Callback = Callable[["Lease"], object]

HELD, ENDING, ENDED, LOST = "held", "ending", "ended", "lost"
RELEASE_RETRY_DELAY = 0.2
# After a lease is lost for one of these causes, the cluster may keep the holder's slot reserved until the client
# releases the lease. "killed" means that a kill switch ended the lease. "lost" means that the lease ended while the
# client was disconnected, possibly because of a kill switch.
SLOT_MAY_BE_RESERVED = ("killed", "lost")


class LocalQueue:
    """A first-in, first-out queue of this client's tasks for each lease name. Any thread can use it."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._waiting: dict[str, deque[asyncio.Future[None]]] = {}

    async def enter(self, name: str, wait: float) -> bool:
        """Wait for the caller's turn at ``name``. Return False if the turn does not come within ``wait`` seconds."""
        with self._lock:
            queue = self._waiting.get(name)
            if queue is None:
                self._waiting[name] = deque()
                return True
            if wait <= 0:
                return False
            turn: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            queue.append(turn)
        try:
            async with asyncio.timeout(None if wait == math.inf else wait):
                await turn
        except (TimeoutError, asyncio.CancelledError) as error:
            with self._lock:
                waited = turn in queue
                if waited:
                    queue.remove(turn)
            if not waited:
                # The turn arrived just as the caller gave up, so pass it on.
                self.leave(name)
            if isinstance(error, TimeoutError):
                return False
            raise
        return True

    def try_enter(self, name: str) -> bool:
        with self._lock:
            return name not in self._waiting and self._waiting.setdefault(name, deque()) is not None

    def leave_once(self, name: str) -> Callable[[], None]:
        """Return a function that ends the caller's turn at ``name``. Only its first call has an effect."""
        lock, left = threading.Lock(), False

        def leave() -> None:
            # Hold the lock while leaving, so that a second caller returns only after the turn has ended.
            nonlocal left
            with lock:
                if not left:
                    left = True
                    self.leave(name)

        return leave

    def leave(self, name: str) -> None:
        while True:
            with self._lock:
                queue = self._waiting[name]
                if not queue:
                    del self._waiting[name]
                    return
                turn = queue.popleft()
            with suppress(RuntimeError):  # the waiter's event loop is closed
                turn.get_loop().call_soon_threadsafe(_grant_turn, turn)
                return


def _grant_turn(turn: asyncio.Future[None]) -> None:
    if not turn.done():
        turn.set_result(None)


class Lease:
    """A lease that this process holds or has held. `Client.lease` and `Client.acquire` create it.

    ``token`` is the fencing token. Pass it along with every write made under the lease, so that the receiver can reject
    writes from an earlier holder.
    """

    def __init__(
        self,
        connection: Connection,
        session: Session,
        name: str,
        token: int,
        *,
        already_held: bool,
        freed: Callable[[Lease], None],
        stop_block: Callable[[], None] | None = None,
    ) -> None:
        """Create a handle. For the lease of a ``with`` block, ``stop_block`` is the function that stops the block."""
        self.name = name
        """The name of the lease."""
        # The fencing token, which increases with every grant of this name.
        self.token = token
        """The fencing token."""
        self.session_id = session.id
        """The ID of the session that holds the lease."""
        self.already_held = already_held
        """True if the session already held the lease, for example because an earlier response was lost."""
        self._connection = connection
        self._session = session
        self._state = HELD
        self._lost: errors.LeaseLost | None = None
        self._expired = False  # true once any thread has seen that `safe_until` has passed
        self._callbacks: tuple[tuple[str, Callback], ...] = ()  # pairs of event name and callback
        self._freed: Callable[[Lease], None] | None = freed
        # This event is set when the lease's ``with`` block has ended. It is None if there is no block.
        self._block_done = None if stop_block is None else asyncio.Event()
        self._stop_block = stop_block
        self._releasing = False
        self._was_held: bool | None = None  # once the release has finished: whether the lease was still held
        self._waiting: tuple[Callable[[bool | None], object], ...] = ()
        session.hold(self)

    # ---- state -------------------------------------------------------------------------------------------------

    @property
    def valid(self) -> bool:
        """True if the holder may act now. This reads the clock, so it is correct even if the event loop was blocked."""
        return self._state == HELD and self._connection.owner.is_current and not self._has_expired()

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
        if self._lost is None and self._state == HELD and self._connection.owner.is_current and self._has_expired():
            # `safe_until` has passed, but the I/O thread has not handled the expiry yet.
            return errors.LeaseLost(self.name, self.token, self._session.ended or "expired")
        return self._lost

    def _has_expired(self) -> bool:
        """Return whether ``safe_until`` has passed. If it has, make that final by ending the session."""
        if not self._expired and not self._session.valid:
            self._expired = True
            with suppress(errors.ClientClosed):  # the process is exiting
                self._connection.io_thread.post(self._session.end, "expired")
        return self._expired

    def raise_if_lost(self) -> None:
        """Raise LeaseLost if the lease is lost. Use this in code that cannot be cancelled."""
        self._connection.owner.check()
        if (lost := self.lost) is not None:
            raise lost

    def __repr__(self) -> str:
        return f"<Lease {self.name!r} token={self.token} {self._state} remaining={self.remaining():.3f}s>"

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

    def _call_back(self, event: str, callback: Callback, dispatcher: Dispatcher | None = None) -> None:
        """Register a callback. It runs in ``dispatcher``, or by default in the caller's event loop."""
        where = dispatcher or self._connection.io_thread.mailbox()
        self._connection.io_thread.post(self._register, event, for_callback(callback, where))

    def _register(self, event: str, callback: Callback) -> None:
        if event == "lost" and self._state == LOST:
            callback(self)
        else:
            self._callbacks += ((event, callback),)

    def _notify(self, event: str) -> None:
        for wanted, callback in self._callbacks:
            if wanted == event:
                callback(self)

    # ---- notifications from the session --------------------------------------------------------------------------

    def _jeopardy(self) -> None:
        self._notify("jeopardy")

    def _safe(self) -> None:
        self._notify("safe")

    def _interrupt(self) -> None:
        """Stop the ``with`` block now, so that it ends before ``safe_until``."""
        stop, self._stop_block = self._stop_block, None
        if stop is not None:
            stop()

    def _lose(self, cause: str, current_token: int) -> None:
        if self._state == LOST or self._state == ENDED:
            return
        if self._state == ENDING:
            # The holder is already releasing or transferring the lease, so do not report a loss or call `on_lost`.
            if not self._releasing or cause not in SLOT_MAY_BE_RESERVED:
                self._end(ENDED)
                self._free_slot(cause)
            return
        self._lost = errors.LeaseLost(self.name, self.token, cause, current_token)
        self._end(LOST)
        if self._block_done is None:
            self._free_slot(cause)
        self._notify("lost")
        self._interrupt()

    def _check_expiry(self) -> None:
        """Mark the lease as lost if ``safe_until`` has passed and the expiry timer has not fired yet."""
        if self._state == HELD and (lost := self.lost) is not None:
            self._session.end(lost.cause)
            self._lose(lost.cause, 0)

    def _end(self, state: str) -> None:
        self._state = state
        self._session.drop(self)
        if self._block_done is None:
            self._free()

    def _free(self) -> None:
        freed, self._freed = self._freed, None
        if freed is not None:
            freed(self)

    async def _leave_block(self, tracker: SpawnTracker | None = None) -> errors.LeaseLost | None:
        """Release the lease after its block has ended, even if the caller is cancelled.

        Return a LeaseLost error if the lease was lost, and otherwise None. If threads that the block started are still
        running, return at once and release the lease when they have finished.
        """
        lost: errors.LeaseLost | None = await self._call_on_io_thread(self._release_after_block, tracker)
        return lost

    def _release_after_block(
        self, reply: Callable[[errors.LeaseLost | None], object], tracker: SpawnTracker | None
    ) -> None:
        self._stop_block = None
        self._check_expiry()
        lost = self.lost
        if tracker is not None and (left := tracker.calls()):
            log.info("lease %r is released only after these calls have finished: %s", self.name, ", ".join(left))
            self._connection.spawn(self._leave_later(tracker))
            reply(lost)
            return

        def over(held: bool | None) -> None:
            # The release was not confirmed in time. Only log that, because the block's work is done and the release is
            # retried in the background.
            if held is None:
                log.warning("lease %r (token %d): the release is not confirmed yet; retrying", self.name, self.token)
            self._mark_block_done()
            reply(lost)

        if self._state in (HELD, ENDING):
            self._release(over, self._connection.options.timeout)
        else:
            over(False)

    async def _leave_later(self, tracker: SpawnTracker) -> None:
        await tracker.wait_for_calls(self._connection.too_late)
        self._release_after_block(_nothing, None)

    def _mark_block_done(self) -> None:
        over, self._block_done = self._block_done, None
        self._stop_block = None
        if over is not None:
            over.set()
        if self._lost is not None:
            self._free_slot(self._lost.cause)
        if self._state in (ENDED, LOST):
            self._free()

    def _give_up(self) -> None:
        """Release a lease that was granted but never reached its caller."""
        self._start_release()
        self._mark_block_done()

    def _free_slot(self, cause: str) -> None:
        """Release a lease that a kill switch has invalidated.

        The cluster reserves the holder's slot until this release confirms that the holder has stopped.
        """
        if cause in SLOT_MAY_BE_RESERVED and self._session.ended is None:
            self._connection.spawn(self._retry_release(lambda: True))

    # ---- operations ----------------------------------------------------------------------------------------------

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
        connection = self._connection
        seconds = resolve_timeout(timeout, connection.options.timeout)
        held: bool | None = await self._call_on_io_thread(self._release, seconds)
        if held is None:
            message = f"the release of {self.name!r} was not confirmed within {seconds:g} s; it is being retried"
            raise errors.OperationTimeout(message, reason="CLIENT_TIMEOUT")
        return held

    async def _call_on_io_thread(self, act: Callable[..., None], argument: object) -> Any:
        """Call ``act(reply, argument)`` on the I/O thread, and return the value that it passes to ``reply``.

        Cancelling the caller does not stop ``act``.
        """
        io_thread = self._connection.io_thread
        self._connection.owner.check()
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if io_thread.is_current:
            act(functools.partial(_set_result, answer), argument)
        else:
            io_thread.post(act, functools.partial(io_thread.mailbox().post, _set_result, answer), argument)
        return await answer

    def _release(self, reply: Callable[[bool | None], object], seconds: float) -> None:
        """Start the release, and call ``reply`` with whether the lease was still held.

        If the release is not confirmed within ``seconds``, call ``reply`` with None.
        """
        self._start_release()
        if self._was_held is not None:
            reply(self._was_held)
            return
        self._waiting += (reply,)
        self._connection.io_thread.deadlines.add(reply, time.monotonic() + seconds, functools.partial(reply, None))

    def _start_release(self) -> None:
        self._check_expiry()
        if self._releasing:
            return
        self._releasing = True
        if self._state in (ENDED, LOST):
            self._release_over(False)
            return
        self._state = ENDING
        try:
            self._session.submit(_Release(self), self._release_request())
        except errors.TenureError:
            self._retry_in_background()

    def _retry_in_background(self) -> None:
        self._connection.spawn(self._release_until_done())

    async def _release_until_done(self) -> None:
        held = False
        try:
            held = await self._retry_release(lambda: self._state == ENDING)
        finally:
            self._release_over(held)

    def _release_over(self, held: bool) -> None:
        if self._state == ENDING:
            self._end(ENDED)
        if self._was_held is None:
            self._was_held = held
            waiting, self._waiting = self._waiting, ()
            for reply in waiting:
                self._connection.io_thread.deadlines.discard(reply)
                reply(held)

    def _release_request(self) -> lease_pb2.ReleaseLeaseRequest:
        return lease_pb2.ReleaseLeaseRequest(name=self.name, token=self.token)

    async def _retry_release(self, wanted: Callable[[], bool]) -> bool:
        """Retry the release while ``wanted()`` is true. Return whether the lease was still held."""
        request = self._release_request()
        connection = self._connection
        while wanted():
            try:
                await connection.call(
                    RELEASE, lambda: request, timeout=connection.options.timeout, session=self._session
                )
            except (errors.StaleToken, errors.SessionLost, errors.NotFound, errors.ClientClosed):
                return False  # The lease is no longer held, so there is nothing left to release.
            except (errors.Unavailable, errors.Overloaded, errors.Indefinite) as error:
                log.warning("release of %r (token %d) is not confirmed yet: %s", self.name, self.token, error)
                await asyncio.sleep(RELEASE_RETRY_DELAY)
            else:
                return True
        return False

    @on_io_thread
    async def set_metadata(self, metadata: str, *, timeout: Seconds | None = None) -> None:
        """Change the text that operators see with the lease. It must have 1 to 1,024 bytes.

        Raises StaleToken if the lease is no longer held.
        """
        if not metadata:
            raise errors.InvalidArgument("metadata must not be empty", facts={"field": "metadata"})
        self.raise_if_lost()
        seconds = resolve_timeout(timeout, self._connection.options.timeout)
        capacity, _ = await self._fetch_holder(seconds)
        # Change the metadata by acquiring the lease again. A current holder keeps its fencing token when it does so.
        again = lease_pb2.AcquireLeaseRequest(name=self.name, capacity=capacity, metadata=metadata)
        granted = await self._connection.call(ACQUIRE, lambda: again, timeout=seconds, session=self._session)
        if granted.token != self.token:
            other = lease_pb2.ReleaseLeaseRequest(name=self.name, token=granted.token)
            await self._connection.call(RELEASE, lambda: other, timeout=seconds, session=self._session)
            raise self._not_held()
        if (await self._fetch_holder(seconds))[1] != metadata:
            raise metadata_not_changed()

    async def _fetch_holder(self, seconds: float) -> tuple[int, str]:
        """Fetch the lease's capacity and this holder's metadata from the cluster."""
        request = lease_pb2.GetLeaseRequest(name=self.name)
        response = await self._connection.call(GET_LEASE, lambda: request, timeout=seconds, session=self._session)
        for holder in response.lease.holders:
            if holder.token == self.token:
                return response.lease.capacity, holder.metadata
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
        if self._state != HELD:
            raise errors.StaleToken(f"{self.name!r} (token {self.token}) has been released", reason="TOKEN_STALE")
        self._state = ENDING
        # A separate task finishes the transfer even if the caller is cancelled, so the handle's state stays known.
        return await asyncio.shield(self._connection.spawn(self._transfer(to_session, timeout)))

    async def _transfer(self, to_session: str, timeout: Seconds | None) -> int:
        request = lease_pb2.TransferLeaseRequest(name=self.name, token=self.token, to_session_id=to_session)
        connection = self._connection
        seconds = resolve_timeout(timeout, connection.options.timeout)
        try:
            response = await connection.call(TRANSFER, lambda: request, timeout=seconds, session=self._session)
        except errors.Definite:
            if self._state == ENDING:
                self._state = HELD
                if self._session.ended is not None:
                    self._lose(self._session.ended, 0)
            raise
        except errors.Indefinite:
            self._start_release()
            raise
        if self._state == ENDING:
            self._end(ENDED)
        token: int = response.token
        return token


def _nothing(*_: object) -> None: ...


def _set_result(answer: asyncio.Future[Any], value: object) -> None:
    if not answer.done():
        answer.set_result(value)


class _Release(Operation[lease_pb2.ReleaseLeaseResponse]):
    """The first try of a release. It usually succeeds, so a task for retries is created only if it fails."""

    def __init__(self, lease: Lease) -> None:
        super().__init__(RELEASE, time.monotonic() + lease._connection.options.timeout)
        self._lease = lease

    def deliver(self, value: Any, error: Exception | None) -> None:
        if error is None:
            self._lease._release_over(True)
        else:
            self._lease._retry_in_background()


class LeaseContext(NeedsAsyncWith):
    """The context manager that `Client.lease` returns. It cancels its block before the lease can be lost.

    The block is cancelled ``cancel_margin_ms`` before ``safe_until``, so that it can clean up while it still holds the
    lease. After the block has ended, the lease is released and LeaseLost is raised. A cancellation from elsewhere stays
    a CancelledError.
    """

    _written = "async with client.lease(name) as lease"

    def __init__(
        self, acquire: Callable[[Callable[[], None]], Awaitable[Lease]], block_tasks: set[asyncio.Task[Any]]
    ) -> None:
        self._acquire = acquire
        self._block_tasks = block_tasks
        self._lease: Lease | None = None
        self._scope: BlockScope | None = None
        self._tracker = SpawnTracker()
        self._leave_started: Callable[[], None] = _nothing

    async def __aenter__(self) -> Lease:
        if self._scope is not None:
            raise RuntimeError("a lease can only be entered once: call client.lease(...) in each with statement")
        scope = self._scope = BlockScope("client.lease")
        lease = self._lease = await self._acquire(lambda: scope.stop("the lease is about to be lost"))
        if (lost := lease.lost) is not None:
            await lease._leave_block()
            raise lost
        self._block_tasks.add(scope.task)
        self._leave_started = self._tracker.enter()
        scope.enter()
        return lease

    async def __aexit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        lease, scope = self._lease, self._scope
        assert lease is not None
        assert scope is not None
        if not lease._connection.owner.is_current:
            return  # a forked child is leaving its parent's block, and must not release the parent's lease
        cut = scope.exit(error)
        self._leave_started()
        try:
            lost = await lease._leave_block(self._tracker)
        finally:
            self._block_tasks.discard(scope.task)
        if lost is None and not scope.stopped:
            return
        lost = lost or errors.LeaseLost(lease.name, lease.token, "interrupted")
        if error is None or cut:
            raise lost from error
        error.add_note(str(lost))


forward_old_names(__name__)
