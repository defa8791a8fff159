"""The asyncio interface of the proposer. It adds coroutines, and a timer that calls ``poll``."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Protocol, TypeVar

from sidecar.core.kernel.commands import Command, RequestKey
from sidecar.proposer.outcomes import Failed, Failure, Outcome
from sidecar.proposer.proposer import M_co, Proposer, ProposerNode

T = TypeVar("T")


class LeaderContact(Protocol):
    @property
    def leader_contact_ms(self) -> int: ...


class FacadeNode(ProposerNode, Protocol):
    def read_barrier(self, done: Callable[[bool], None]) -> None: ...
    def read_delay_s(self) -> float: ...
    def status(self) -> LeaderContact: ...


class AsyncProposer(Proposer[M_co]):
    """A proposer bound to one event loop, which must be the loop that runs the consensus node."""

    BARRIER_WAIT_MS = 1_800  # a read barrier fails with NO_LEADER after this long, or later on slow disks
    BARRIER_RETRY_S = 0.05

    _timer: asyncio.Handle | None = None

    def start(self, node: FacadeNode, wake: Callable[[], None]) -> None:
        """Attach the proposer to its node. Call this once, from the event loop, before the node's first cycle."""
        self._running_loop = asyncio.get_running_loop()
        self._barrier_node = node
        self.attach(node, wake, self._set_timer)

    async def propose(self, command: Command, *, timeout_ms: int, key: RequestKey | None = None) -> Outcome:
        """Submit a command and wait for its outcome.

        Cancelling the call withdraws the command, unless it has already been handed to a leader.
        """
        future: asyncio.Future[Outcome] = self._running_loop.create_future()
        handle = self.submit(command, _make_resolver(future), timeout_ms=timeout_ms, key=key)
        try:
            return await future
        except asyncio.CancelledError:
            self.withdraw(handle)
            raise

    async def read_barrier(self, timeout_ms: int) -> Failed | None:
        """Wait until a read on this node is linearizable, then return None.

        Return Failed if no leader confirms the read within ``timeout_ms`` or BARRIER_WAIT_MS, whichever is shorter.
        """
        wait_ms = self.BARRIER_WAIT_MS + self._barrier_node.read_delay_s() * 1000
        try:
            async with asyncio.timeout(min(timeout_ms, wait_ms) / 1000):
                while True:
                    if await self._one_barrier():
                        break
                    await asyncio.sleep(self.BARRIER_RETRY_S)
        except TimeoutError:
            message = "no leader with a quorum has confirmed the read in time"
            # The failure names the limit that ended the wait: the caller's deadline, or the wait for a leader.
            failure = Failure.DEADLINE if timeout_ms < wait_ms else Failure.NO_LEADER
            return Failed(failure=failure, definite=True, message=message, retry_delay_ms=200)
        return None

    async def _one_barrier(self) -> bool:
        future: asyncio.Future[bool] = self._running_loop.create_future()
        self._barrier_node.read_barrier(_make_resolver(future))
        return await future

    def staleness_ms(self) -> int:
        """Return how stale a read without a barrier may be, or -1 if this node has never had contact with a leader."""
        return self._barrier_node.status().leader_contact_ms

    def stop(self) -> None:
        """Fail all waiting callers and cancel the timer."""
        super().stop()
        if self._timer is not None:
            self._timer.cancel()

    def _set_timer(self, when_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        delay_s = when_s - self._clock.monotonic_s()
        # Defer the poll to the next event loop iteration even if it is already due. All items that are submitted in
        # this iteration then go to the leader in one frame.
        loop = self._running_loop
        self._timer = loop.call_later(delay_s, self._on_timer) if delay_s > 0 else loop.call_soon(self._on_timer)

    def _on_timer(self) -> None:
        self._timer = None
        self.poll()


def _make_resolver(future: asyncio.Future[T]) -> Callable[[T], None]:
    """Return a callback that sets the future's result, unless the future is already done or cancelled."""

    def resolve(value: T) -> None:
        if not future.done():
            future.set_result(value)

    return resolve
