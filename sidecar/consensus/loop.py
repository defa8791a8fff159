"""The asyncio driver of a node. It runs one cycle at a time, whenever the node is woken or its next timer expires.

    loop = NodeLoop(clock)
    node = Node(..., wake=loop.wake, background=loop.background)
    await loop.run(node)        # returns after loop.stop(); raises if the node fails

Disk syncs run on a dedicated thread, so the event loop keeps serving sockets and adds their frames to the node's inbox.
The driver never busy-waits. It yields to the event loop after each cycle, so a busy node cannot starve its transport.

Callbacks drive the cycles, because a task and an executor would add futures, locks and two event loop iterations to
each commit.
"""

from __future__ import annotations

import asyncio
import contextlib
import queue
import threading
import time
from collections.abc import Callable
from concurrent.futures import Future, ThreadPoolExecutor

from sidecar.consensus.node import Cycle, Node
from sidecar.consensus.ports import Clock

# Longest sleep between cycles. asyncio's timers stop while the machine is suspended, so a longer sleep would delay
# overdue work after the machine resumes.
SLEEP_MAX_S = 1.0
PARALLEL_MAX = 16  # more than the node's reads, writes and copies. A thread starts only when it is needed.


class NodeLoop:
    """Drives one node. Create and use it on the event loop's thread only."""

    def __init__(self, clock: Clock, observe_cycle: Callable[[float, float], None] | None = None) -> None:
        """Create the driver.

        ``observe_cycle(cycle_s, sync_s)`` receives each cycle's total duration and the time spent on its disk sync.
        """
        self._clock = clock
        self._observe_cycle = observe_cycle
        self._loop = asyncio.get_running_loop()
        self._to_sync: queue.SimpleQueue[Cycle | None] = queue.SimpleQueue()
        self._background_thread = ThreadPoolExecutor(1, thread_name_prefix="snapshots")
        self.parallel_threads = ThreadPoolExecutor(PARALLEL_MAX, thread_name_prefix="sealed")
        self._finished: asyncio.Future[None] = self._loop.create_future()
        self._sleep: asyncio.TimerHandle | None = None  # set while the node waits for its next cycle
        self._began_s = 0.0
        self._sync_began_s = 0.0
        self._woken = True
        self._stopping = False
        self.last_cycle_s: float | None = None  # monotonic end time of the last cycle, for the health check

    def wake(self) -> None:
        """Schedule a cycle. Calls made before that cycle starts are coalesced."""
        self._woken = True
        if self._sleep is not None:
            self._sleep.cancel()
            self._sleep = None
            self._loop.call_soon(self._step, self._begin)

    def background(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        """Run ``work`` on the background thread, and call ``done`` on the event loop with its result or exception."""
        self._submit(self._background_thread, work, done)

    def parallel(self, work: Callable[[], object], done: Callable[[object | BaseException], None]) -> None:
        """Like ``background``, on a thread that has no other work."""
        self._submit(self.parallel_threads, work, done)

    def _submit(
        self, threads: ThreadPoolExecutor, work: Callable[[], object], done: Callable[[object | BaseException], None]
    ) -> None:
        if self._finished.done():
            return

        def on_finished(future: Future[object]) -> None:
            if future.cancelled():
                return
            error = future.exception()
            with contextlib.suppress(RuntimeError):  # the event loop is closed, so the result is no longer needed
                self._loop.call_soon_threadsafe(done, error if error is not None else future.result())

        threads.submit(work).add_done_callback(on_finished)

    def stop(self) -> None:
        """Make ``run`` return once the current cycle has finished and its changes are durable."""
        self._stopping = True
        self.wake()

    async def run(self, node: Node) -> None:
        """Drive the node until ``stop`` is called.

        Raise the error that stopped the node, if any: a StoreError, an exception from the application, or a broken
        invariant. The node must not be used afterwards. No write with an unknown outcome has been acknowledged.
        """
        self._node = node
        syncing = threading.Thread(target=self._sync, name="log-sync", daemon=True)
        syncing.start()
        try:
            self._step(self._begin)
            await self._finished
        finally:
            # Wait for any running sync, even when cancelled, so that the store is not closed in the middle of it.
            self._to_sync.put(None)
            syncing.join()
            self._background_thread.shutdown(wait=False, cancel_futures=True)
            if self._sleep is not None:
                self._sleep.cancel()
                self._sleep = None

    def _step(self, step: Callable[..., None], *arguments: object) -> None:
        """Run one step of a cycle unless ``run`` has ended. An exception from the step ends ``run``."""
        if not self._finished.done():
            try:
                step(*arguments)
            except BaseException as error:  # noqa: BLE001 - ``run`` raises it
                self._finished.set_exception(error)

    def _begin(self) -> None:
        """Start a cycle, and pass it to the sync thread if it has writes."""
        self._sleep = None
        self._woken = False
        if self._stopping:
            self._finished.set_result(None)
            return
        self._began_s = time.perf_counter()
        cycle = self._node.begin_cycle()
        if cycle.durable is None:
            self._end(cycle)
        else:
            self._sync_began_s = time.perf_counter()
            self._to_sync.put(cycle)

    def _sync(self) -> None:
        """Run the sync thread: make each queued cycle durable, and let the event loop finish it."""
        while (cycle := self._to_sync.get()) is not None:
            assert cycle.durable is not None
            try:
                cycle.durable()
            except BaseException as error:  # noqa: BLE001 - ``run`` raises it
                self._loop.call_soon_threadsafe(self._step, self._finished.set_exception, error)
            else:
                self._loop.call_soon_threadsafe(self._step, self._end, cycle)

    def _end(self, cycle: Cycle) -> None:
        """Finish a cycle and schedule the next one."""
        sync_s = 0.0 if cycle.durable is None else time.perf_counter() - self._sync_began_s
        due_s = self._node.end_cycle(cycle)
        self.last_cycle_s = self._clock.monotonic_s()
        if self._observe_cycle is not None:
            self._observe_cycle(time.perf_counter() - self._began_s, sync_s)
        # A ``wake`` during this cycle requests the next cycle immediately.
        delay_s = 0.0 if self._woken else due_s - self.last_cycle_s
        if delay_s <= 0:
            self._loop.call_soon(self._step, self._begin)
        else:
            self._sleep = self._loop.call_later(min(delay_s, SLEEP_MAX_S), self._step, self._begin)
