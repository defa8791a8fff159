"""The asyncio driver of a node: waits for a wake-up or the node's next timer, and runs turns, one after the other.

    loop = NodeLoop(clock)
    node = Node(..., wake=loop.wake, background=loop.background)
    await loop.run(node)        # returns after loop.stop(); raises what ended the node

The disk is waited for on a thread of its own, so sockets are served meanwhile; what they bring waits in the node's
inbox. Nothing spins: between turns the event loop sleeps, and after each turn it runs everything else that is ready
once, so a node that always has work does not starve its transport. Callbacks drive the turns: a task and an executor
would add futures, locks and two passes of the event loop to each commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from sidecar.consensus.node import Node, Turn
from sidecar.consensus.ports import Clock

SLEEP_MAX_S = 1.0  # looked at the clock at least this often: a suspended machine's timers do not count its sleep


class NodeLoop:
    """One per node; made and used on the event loop's thread, except for ``wake_threadsafe``."""

    def __init__(self, clock: Clock, observe_turn: Callable[[float, float], None] | None = None) -> None:
        """``observe_turn(turn_s, sync_s)`` is told how long each turn took, and its share of waiting for the disk."""
        self._clock = clock
        self._observe_turn = observe_turn
        self._loop = asyncio.get_running_loop()
        self._to_sync: queue.SimpleQueue[Turn | None] = queue.SimpleQueue()
        self._background_thread = ThreadPoolExecutor(1, thread_name_prefix="snapshots")
        self._over: asyncio.Future[None] = self._loop.create_future()
        self._sleep: asyncio.TimerHandle | None = None  # set while the node waits for its next turn
        self._began_s = self._sync_began_s = 0.0
        self._woken = True
        self._stopping = False
        self.last_turn_s: float | None = None  # monotonic, for the health check: None before the first turn

    def wake(self) -> None:
        """A turn soon. Many calls before it are one turn."""
        self._woken = True
        if self._sleep is not None:
            self._sleep.cancel()
            self._sleep = None
            self._loop.call_soon(self._step, self._begin)

    def wake_threadsafe(self) -> None:
        self._loop.call_soon_threadsafe(self.wake)

    def background(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        """``work`` on the background thread, one at a time; ``done`` on the event loop with its result or exception."""

        def finished(future: Future[object]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            with contextlib.suppress(RuntimeError):  # the event loop is closed: nobody waits any more
                self._loop.call_soon_threadsafe(done, error if error is not None else future.result())

        self._background_thread.submit(work).add_done_callback(finished)

    def stop(self) -> None:
        """``run`` returns after the turn that is going on, its changes durable."""
        self._stopping = True
        self.wake()

    async def run(self, node: Node) -> None:
        """Drives the node until ``stop``. Raises what ended it: a StoreError, an exception of the application, or a
        broken invariant. The node must not be used after that, and nothing in doubt was acknowledged."""
        self._node = node
        syncing = threading.Thread(target=self._sync, name="log-sync", daemon=True)
        syncing.start()
        try:
            self._step(self._begin)
            await self._over
        finally:
            # Also when cancelled in the middle of a sync: the store must not be closed under it.
            self._to_sync.put(None)
            syncing.join()
            self._background_thread.shutdown(wait=False, cancel_futures=True)
            if self._sleep is not None:
                self._sleep.cancel()
                self._sleep = None

    def _step(self, step: Callable[..., None], *arguments: object) -> None:
        """No step follows the end of ``run``."""
        if not self._over.done():
            try:
                step(*arguments)
            except BaseException as error:  # noqa: BLE001 - ``run`` raises it
                self._over.set_exception(error)

    def _begin(self) -> None:
        self._sleep, self._woken = None, False
        if self._stopping:
            self._over.set_result(None)
            return
        self._began_s = time.perf_counter()
        turn = self._node.begin_turn()
        if turn.durable is None:
            self._end(turn)
        else:
            self._sync_began_s = time.perf_counter()
            self._to_sync.put(turn)

    def _sync(self) -> None:
        while (turn := self._to_sync.get()) is not None:
            assert turn.durable is not None
            try:
                turn.durable()
            except BaseException as error:  # noqa: BLE001 - ``run`` raises it
                self._loop.call_soon_threadsafe(self._step, self._over.set_exception, error)
            else:
                self._loop.call_soon_threadsafe(self._step, self._end, turn)

    def _end(self, turn: Turn) -> None:
        sync_s = 0.0 if turn.durable is None else time.perf_counter() - self._sync_began_s
        due_s = self._node.end_turn(turn)
        self.last_turn_s = self._clock.monotonic_s()
        if self._observe_turn is not None:
            self._observe_turn(time.perf_counter() - self._began_s, sync_s)
        delay_s = 0.0 if self._woken else due_s - self.last_turn_s
        if delay_s <= 0:
            self._loop.call_soon(self._step, self._begin)
        else:
            self._sleep = self._loop.call_later(min(delay_s, SLEEP_MAX_S), self._step, self._begin)
