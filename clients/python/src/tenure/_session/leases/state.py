"""The state of one grant of a lease, from its arrival until its release or loss.

* A handle is valid until its session's ``safe_until``, unless the lease is revoked or released first. An invalid handle
  never becomes valid again. Acquiring the lease again returns a new handle with a larger fencing token.
* If any caller finds a held lease expired, its session ends. Otherwise a late confirmation could revive the session,
  and the cluster would keep a lease that its holder has given up.
* ``on_lost`` callbacks run once, and never for a lease that its holder released or transferred.
* A release is retried until the sidecar confirms it or the session ends. Cancelling the calling task therefore never
  leaves an orphaned lease.
* Within one client, only one handle holds a name at a time. Other tasks queue locally before they queue in the cluster.
* State changes only on the I/O thread (runtime/loop.py), but any thread may read it. Blocks and callbacks run in the
  user's threads and event loops.

The *phase* goes from HELD to LOST, or through ENDING (a release or transfer is under way) to ENDED. A holder has one of
the lease's slots in the cluster, and its name in the local queue. The *block* is the ``with`` block that holds the
lease.
"""

from __future__ import annotations

import asyncio
import functools
import logging
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from typing import Any, TypeVar

from tenure._base import errors
from tenure._base.durations import Seconds, resolve_timeout
from tenure._base.runtime.mailbox import Dispatcher, for_callback
from tenure._base.runtime.spawned import SpawnTracker
from tenure._base.text import shorten
from tenure._session.connection import causes
from tenure._session.connection.connection import Connection
from tenure._session.connection.session import RELEASE, TRANSFER, UNKNOWN_TOKEN, LeaseEvent, Operation, Session
from tenure.v1 import election_pb2, lease_pb2

log = logging.getLogger("tenure")

T = TypeVar("T")

HELD = "held"
ENDING = "ending"
ENDED = "ended"
LOST = "lost"
RELEASE_RETRY_DELAY = 0.2
TERM_ERROR_BYTES_MAX = 1_024
# After a lease is lost for one of these causes, the cluster may keep the holder's slot reserved until the client
# releases the lease. "killed" means that a kill switch ended the lease. "lost" means that the lease ended while the
# client was disconnected, possibly because of a kill switch.
SLOT_MAY_BE_RESERVED = (causes.KILLED, causes.LOST)
NEEDLESS_HEARTBEAT = (
    "lease.heartbeat() does nothing, because %r has no heartbeat_timeout, so a leader that hangs keeps its lease. "
    "Set one, as in @agent.leader(NAME, heartbeat_timeout=60). This is logged only for the first such lease"
)
# The thread that takes this lock logs that warning, and never releases it.
_heartbeat_warning = threading.Lock()


class LeaseState:
    """The state behind a `Lease`."""

    def __init__(
        self,
        connection: Connection,
        session: Session,
        name: str,
        token: int,
        already_held: bool,
        freed: Callable[[LeaseState], None],
        stop_block: Callable[[], None] | None = None,
    ) -> None:
        """Hold a lease. For the lease of a ``with`` block, ``stop_block`` is the function that stops the block."""
        self.connection = connection
        self.session = session
        self.name = name
        self.token = token
        self.already_held = already_held
        self.phase = HELD
        self._lost: errors.LeaseLost | None = None
        self._expired = False  # true once any thread has seen that `safe_until` has passed
        self._callbacks: tuple[tuple[LeaseEvent, Callable[[], object]], ...] = ()  # pairs of event name and callback
        self._on_freed: Callable[[LeaseState], None] | None = freed
        # This event is set when the lease's ``with`` block has ended. It is None if there is no block.
        self.block_done = None if stop_block is None else asyncio.Event()
        self._stop_block = stop_block
        self.on_end: Callable[[], None] | None = None  # called once the lease is released or lost
        self.cancel_event = threading.Event()  # set once the holder must stop, for a thread to wait on
        self.dismissal: errors.LeaseLost | None = None  # set by `dismiss`
        # The release of an election's lease reports these two.
        self.term_end = election_pb2.TERM_END_UNSPECIFIED
        self.term_error = ""
        self.was_expiring = False  # True if the holder was interrupted because its session was not renewed in time
        self.transfer_deadline_ms = 0  # of the latest request to step down, in cluster time
        self.heartbeat_at = time.monotonic()
        self.expects_heartbeats = False
        self.checkpoint: lease_pb2.LeaseCheckpoint | None = None  # None if it is unknown (checkpoints.py)
        self.checkpoint_sequence = 0
        self._releasing = False
        self._was_held: bool | None = None  # once the release has finished: whether the lease was still held
        self._waiting: tuple[Callable[[bool | None], object], ...] = ()  # the replies that wait for the release
        session.hold(self)

    # ---- state -------------------------------------------------------------------------------------------------

    @property
    def valid(self) -> bool:
        return self.phase == HELD and self.connection.owner.is_current and not self._has_expired()

    @property
    def lost(self) -> errors.LeaseLost | None:
        if self._lost is None and self.phase == HELD and self.connection.owner.is_current and self._has_expired():
            # `safe_until` has passed, but the I/O thread has not handled the expiry yet.
            return errors.LeaseLost(self.name, self.token, self.session.ended or causes.EXPIRED)
        return self._lost

    def _has_expired(self) -> bool:
        """Return whether ``safe_until`` has passed. If it has, make that final by ending the session."""
        if not self._expired and not self.session.valid:
            self._expired = True
            with suppress(errors.ClientClosed):  # the process is exiting
                self.connection.io_thread.post(self.session.end, causes.EXPIRED)
        return self._expired

    def heartbeat(self) -> None:
        """Record the holder's sign of progress. Any thread may call this."""
        if not self.expects_heartbeats and _heartbeat_warning.acquire(blocking=False):
            log.warning(NEEDLESS_HEARTBEAT, self.name)
        self.restart_heartbeat_timeout()

    def restart_heartbeat_timeout(self) -> None:
        self.heartbeat_at = time.monotonic()

    @property
    def since_heartbeat_s(self) -> float:
        return time.monotonic() - self.heartbeat_at

    @property
    def until_transfer_s(self) -> float:
        """The least time that is left to step down for a transfer, or 0 if that is unknown."""
        if not self.transfer_deadline_ms:
            return 0.0
        now = self.session.clock()
        return max(self.session.cluster_clock.earliest(self.transfer_deadline_ms, now) - now, 0.0)

    def dismiss(self) -> None:
        """Make a thread see the lease as lost. It stays held until that thread has stopped."""
        self.dismissal = errors.LeaseLost(self.name, self.token, causes.INTERRUPTED)
        self.cancel_event.set()

    # ---- callbacks ---------------------------------------------------------------------------------------------

    def call_back(self, event: LeaseEvent, callback: Callable[[T], object], handle: T, dispatcher: Dispatcher) -> None:
        """Register a callback, which runs in ``dispatcher`` and receives ``handle``. Any thread may call this."""
        call = functools.partial(for_callback(callback, dispatcher), handle)
        self.connection.io_thread.post(self._register, event, call)

    def _register(self, event: LeaseEvent, callback: Callable[[], object]) -> None:
        if event == "lost" and self._lost is not None:
            callback()
        else:
            self._callbacks += ((event, callback),)

    def notify(self, event: LeaseEvent) -> None:
        for wanted, callback in self._callbacks:
            if wanted == event:
                callback()

    # ---- notifications from the session --------------------------------------------------------------------------

    def interrupt(self) -> None:
        """Stop the ``with`` block now, so that it ends before ``safe_until``."""
        self.cancel_event.set()
        stop = self._stop_block
        self._stop_block = None
        if stop is not None:
            self.was_expiring = self.session.clock() >= self.session.validity.cancel_at
            stop()

    def lose(self, cause: str, current_token: int) -> None:
        """Handle the loss of the lease: call ``on_lost``, and stop its block."""
        if self.phase == LOST or self.phase == ENDED:
            return
        if self.phase == ENDING:
            # The holder is already releasing or transferring the lease, so do not report a loss or call `on_lost`.
            release_will_free_slot = self._releasing and cause in SLOT_MAY_BE_RESERVED
            if not release_will_free_slot:
                self._end(ENDED)
                self._free_slot(cause)
            return
        self._lost = errors.LeaseLost(self.name, self.token, cause, current_token)
        self._end(LOST)
        # A running block keeps the slot until it has ended, so that the next holder cannot overlap with it.
        if self.block_done is None:
            self._free_slot(cause)
        self.notify("lost")
        self.interrupt()

    def _check_expiry(self) -> None:
        """Mark the lease as lost if ``safe_until`` has passed and the expiry timer has not fired yet."""
        if self.phase != HELD:
            return
        lost = self.lost
        if lost is not None:
            self.session.end(lost.cause)
            self.lose(lost.cause, UNKNOWN_TOKEN)

    def _end(self, phase: str) -> None:
        """Enter ENDED or LOST."""
        self.phase = phase
        self.cancel_event.set()
        self.session.drop(self)
        if (on_end := self.on_end) is not None:
            self.on_end = None
            on_end()
        # While a ``with`` block runs, no other task of this client may get the name. See `_mark_block_done`.
        if self.block_done is None:
            self._free_name()

    def _free_name(self) -> None:
        """Let the next task of this client have the lease's name. Only the first call has an effect."""
        freed = self._on_freed
        self._on_freed = None
        if freed is not None:
            freed(self)

    async def leave_block(self, tracker: SpawnTracker | None = None) -> errors.LeaseLost | None:
        """Release the lease after its block has ended, even if the caller is cancelled.

        Return a LeaseLost error if the lease was lost, and otherwise None. If threads that the block started are still
        running, return at once and release the lease when they have finished.
        """
        lost: errors.LeaseLost | None = await self._call_on_io_thread(self._release_after_block, tracker)
        return lost

    def _release_after_block(
        self, reply: Callable[[errors.LeaseLost | None], object], tracker: SpawnTracker | None
    ) -> None:
        """Do the work of `leave_block` on the I/O thread, and pass its result to ``reply``."""
        self._stop_block = None
        self._check_expiry()
        lost = self.lost
        # Executor calls that the block has left running may still act under the lease.
        left = [] if tracker is None else tracker.calls()
        if tracker is not None and left:
            log.info("lease %r is released only after these calls have finished: %s", self.name, ", ".join(left))
            self.connection.spawn(self._leave_later(tracker))
            reply(lost)
            return

        def on_released(held: bool | None) -> None:
            # The release was not confirmed in time. Only log that, because the block's work is done and the release is
            # retried in the background.
            if held is None:
                log.warning("lease %r (token %d): the release is not confirmed yet; retrying", self.name, self.token)
            self._mark_block_done()
            reply(lost)

        if self.phase in (HELD, ENDING):
            self._release(on_released, self.connection.options.timeout)
        else:
            on_released(held=False)

    async def _leave_later(self, tracker: SpawnTracker) -> None:
        await tracker.wait_for_calls(self.connection.too_late)
        self._release_after_block(reply=lambda _: None, tracker=None)

    def _mark_block_done(self) -> None:
        """Record that the ``with`` block has ended. If the lease is over too, let the next holder have it."""
        block_done = self.block_done
        self.block_done = None
        self._stop_block = None
        if block_done is not None:
            block_done.set()
        # `lose` and `_end` have skipped these two steps while the block was running.
        if self._lost is not None:
            self._free_slot(self._lost.cause)
        if self.phase in (ENDED, LOST):
            self._free_name()

    def give_up(self) -> None:
        """Release a lease that no code uses, without waiting for the confirmation."""
        self.start_release()
        self._mark_block_done()  # Its ``with`` block will never start, so a shutdown must not wait for one.

    def take_from_holder(self) -> None:
        """Release the lease of a stalled leader whose code is still running. For that code, the lease is lost."""
        was_held = self.phase == HELD
        self.start_release()  # This comes first, because a lease that is both held and lost ends its session.
        if was_held and self._lost is None:
            self._lost = errors.LeaseLost(self.name, self.token, causes.STALLED)
            self.notify("lost")
        self.give_up()

    def leave_to_expire(self) -> None:
        """Let the lease expire instead of releasing it when the client closes.

        Use this if the holder's code does not stop. After a release, a successor would at once run beside that code.
        """
        self.connection.releases_at_close = False
        if self.block_done is not None:
            self.block_done.set()  # The shutdown must not wait for the block.

    def _free_slot(self, cause: str) -> None:
        """Release a lease that a kill switch has invalidated.

        The cluster reserves the holder's slot until this release confirms that the holder has stopped.
        """
        if cause in SLOT_MAY_BE_RESERVED and self.session.ended is None:
            self.connection.spawn(self._retry_release(is_needed=lambda: True))

    # ---- releases and transfers ----------------------------------------------------------------------------------

    async def release(self, seconds: float) -> bool | None:
        """Return whether the lease was still held, or None if the release is not confirmed within ``seconds``."""
        held: bool | None = await self._call_on_io_thread(self._release, seconds)
        return held

    async def _call_on_io_thread(self, act: Callable[..., None], argument: object) -> Any:
        """Call ``act(reply, argument)`` on the I/O thread, and return the value that it passes to ``reply``.

        Cancelling the caller does not stop ``act``.
        """
        io_thread = self.connection.io_thread
        self.connection.owner.check()
        answer: asyncio.Future[Any] = asyncio.get_running_loop().create_future()
        if io_thread.is_current:
            act(functools.partial(_set_result, answer), argument)
        else:
            reply_in_callers_loop = functools.partial(io_thread.mailbox().post, _set_result, answer)
            io_thread.post(act, reply_in_callers_loop, argument)
        return await answer

    def _release(self, reply: Callable[[bool | None], object], seconds: float) -> None:
        """Start the release, and call ``reply`` with whether the lease was still held.

        If the release is not confirmed within ``seconds``, call ``reply`` with None.
        """
        self.start_release()
        if self._was_held is not None:  # The release has already finished.
            reply(self._was_held)
            return
        self._waiting += (reply,)
        self.connection.io_thread.deadlines.add(reply, time.monotonic() + seconds, functools.partial(reply, None))

    def start_release(self) -> None:
        """Send the release once, without waiting for its answer."""
        self._check_expiry()
        if self._releasing:
            return
        self._releasing = True
        if self.phase in (ENDED, LOST):
            self._finish_release(was_held=False)
            return
        self.phase = ENDING
        try:
            self.session.submit(_Release(self), self._release_request())
        except errors.TenureError:
            self._retry_in_background()

    def _retry_in_background(self) -> None:
        self.connection.spawn(self._release_until_done())

    async def _release_until_done(self) -> None:
        held = False
        try:
            held = await self._retry_release(is_needed=lambda: self.phase == ENDING)
        finally:
            self._finish_release(was_held=held)

    def _finish_release(self, *, was_held: bool) -> None:
        """Record the first outcome of the release, and pass it to all callers that wait for it."""
        if self.phase == ENDING:
            self._end(ENDED)
        has_outcome = self._was_held is not None
        if has_outcome:
            return
        self._was_held = was_held
        waiting = self._waiting
        self._waiting = ()
        for reply in waiting:
            # Cancel the timeout that would otherwise reply a second time.
            self.connection.io_thread.deadlines.discard(reply)
            reply(was_held)

    def _release_request(self) -> lease_pb2.ReleaseLeaseRequest:
        request = lease_pb2.ReleaseLeaseRequest(name=self.name, token=self.token)
        if self.term_end:
            request.end = self.term_end
            request.error = shorten(self.term_error, TERM_ERROR_BYTES_MAX)
        return request

    async def _retry_release(self, is_needed: Callable[[], bool]) -> bool:
        """Retry the release while ``is_needed()`` is true. Return whether the lease was still held."""
        request = self._release_request()
        connection = self.connection
        while is_needed():
            try:
                await connection.call(
                    RELEASE, lambda: request, timeout=connection.options.timeout, session=self.session
                )
            except (errors.StaleToken, errors.SessionLost, errors.NotFound, errors.ClientClosed):
                return False  # The lease is no longer held, so there is nothing left to release.
            except (errors.Unavailable, errors.Overloaded, errors.Indefinite) as error:
                log.warning("release of %r (token %d) is not confirmed yet: %s", self.name, self.token, error)
                await asyncio.sleep(RELEASE_RETRY_DELAY)
            else:
                return True
        return False

    async def transfer(self, to_session: str, timeout: Seconds | None) -> int:
        if self.phase != HELD:
            raise errors.StaleToken(f"{self.name!r} (token {self.token}) has been released", reason="TOKEN_STALE")
        self.phase = ENDING
        # A separate task finishes the transfer even if the caller is cancelled, so the handle's state stays known.
        return await asyncio.shield(self.connection.spawn(self._transfer(to_session, timeout)))

    async def _transfer(self, to_session: str, timeout: Seconds | None) -> int:
        """Send the transfer, and return the receiver's fencing token."""
        request = lease_pb2.TransferLeaseRequest(name=self.name, token=self.token, to_session_id=to_session)
        connection = self.connection
        seconds = resolve_timeout(timeout, connection.options.timeout)
        try:
            response = await connection.call(TRANSFER, lambda: request, timeout=seconds, session=self.session)
        except errors.Definite:
            # The transfer has not happened, so the lease is held again, unless it has ended in the meantime.
            if self.phase == ENDING:
                self.phase = HELD
                if self.session.ended is not None:
                    self.lose(self.session.ended, UNKNOWN_TOKEN)
            raise
        except errors.Indefinite:
            # The transfer may have happened, so this handle cannot be used. Release the lease in case it is still here.
            self.start_release()
            raise
        if self.phase == ENDING:
            self._end(ENDED)
        token: int = response.token
        return token


def _set_result(answer: asyncio.Future[Any], value: object) -> None:
    if not answer.done():
        answer.set_result(value)


class _Release(Operation[lease_pb2.ReleaseLeaseResponse]):
    """The first try of a release. It usually succeeds, so a task for retries is created only if it fails."""

    def __init__(self, lease: LeaseState) -> None:
        super().__init__(RELEASE, time.monotonic() + lease.connection.options.timeout)
        self._lease = lease

    def deliver(self, value: Any, error: Exception | None) -> None:
        if error is None:
            self._lease._finish_release(was_held=True)
        else:
            self._lease._retry_in_background()
