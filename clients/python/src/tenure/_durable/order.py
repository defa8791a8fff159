"""Hands the outcomes of concurrent calls to the handler one at a time, and recorded ones in their recorded order.

Stored results all arrive at once. Without this order, another task would win a race, a semaphore or the first place in
``as_completed`` than in the earlier attempt, and the handler would do something else with the same results.

An outcome's *position* is its place in that order. A position is *expected* if the journal has it, and this attempt has
not come to it yet. A *move* is any progress, which ends a quiet period (path.py).

Rules
  * An outcome waits for the recorded ones before it, and a new outcome for all recorded ones.
  * The code or the work list may have changed, so a recorded call may never come. It is given up as soon as no other
    task can run. If that cannot be known, all missing calls are given up after one quiet period.
  * A handler's timer starts again in a replay, so a call that it may have started gets its recorded time as well.
  * A task gets a moment to use its outcome before the next is handed out. Otherwise the handler could see two outcomes
    in another order than the journal has.
"""

from __future__ import annotations

import asyncio
import bisect
import threading
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future
from contextlib import contextmanager
from dataclasses import dataclass, field
from enum import IntEnum
from typing import Any

from tenure._base.runtime.drivers import IN_THREAD, Driver
from tenure._base.runtime.host_process.waits import ThreadState, is_loop_at_rest, thread_states
from tenure._base.runtime.spawned import count_running_calls, has_runnable_task
from tenure._durable.journal.entries import Entry
from tenure._durable.path import Path

POLL_MIN_S = 0.0005
POLL_MAX_S = 0.05
# An outcome goes ahead if the first in the queue has not been delivered for this long, as in a blocked event loop.
STALL_S = 5.0
# Added for each queued outcome, so that thousands of them do not wake again and again while they wait.
STALL_PER_WAITER_S = 0.005
# The iterations of an event loop that an outcome needs to pass through a few nested `gather` or `wait_for`.
HANDOVER_ITERATIONS = 16
# A thread that does not come to rest is busy with plain code. These limit one wait for it, and all such waits of a run.
HANDOVER_S = 0.1
HANDOVERS_S = 2.0
HANDOVER_USUAL_S = 0.002  # This much of each wait does not count.
# A pool may be about to start its next function, so threads must seem idle for this long.
THREADS_IDLE_S = 0.25


class Rank(IntEnum):
    JOURNAL = 0
    STORED = 1  # a result without an entry, which goes by the time of its commit
    GUESS = 2  # a call that takes an entry only if no other task comes for it
    NEW = 3


Position = tuple[int, ...]  # starts with a `Rank`


@dataclass(eq=False)
class _Waiter:
    position: Position
    woken: Future[None] = field(default_factory=Future)


class Order:
    def __init__(self, path: Path, quiet_s: float) -> None:
        self._path = path
        self._quiet_s = quiet_s
        self._lock = threading.RLock()
        self._queue: list[_Waiter] = []
        self._tasks_behind: set[asyncio.Task[Any] | None] = set()  # known to wait, so they need no inspection
        self._expected: OrderedDict[int, None] = OrderedDict()  # positions in the journal
        self._starts: dict[int, Entry] = {}
        self._open_loads = 0
        self._moves = 0
        self._polls = 0
        self._last_threads: tuple[int, ...] = ()  # those that the last outcome may have set in motion
        self._handover_allowance_s = HANDOVERS_S
        self.threads: set[int] = set()  # those that have made calls outside an event loop
        self.delivered = 0
        self.in_use = ""  # the label of the last outcome, until its task makes its next call

    def expect(self, positions: Iterable[int], starts: dict[int, Entry]) -> None:
        """Set the positions of the journal that later outcomes wait for, and the calls that start at some of them."""
        self._starts = starts
        self._expected = OrderedDict.fromkeys(positions)

    def forget(self, position: int | None) -> None:
        """Stop expecting the outcome at this position of the journal."""
        if position is not None:
            with self._lock:
                self._expected.pop(position, None)
                self._wake()

    @contextmanager
    def loading(self) -> Iterator[None]:
        """Enclose a read whose result may belong ahead of the outcomes that already wait."""
        with self._lock:
            self._open_loads += 1
        try:
            yield
        finally:
            with self._lock:
                self._open_loads -= 1
                self._moves += 1
                if not self._open_loads:
                    self._wake()

    @property
    def is_idle(self) -> bool:
        return not (self._queue or self._expected or self._open_loads)

    async def deliver(
        self,
        driver: Driver,
        position: Position,
        act: Callable[[], object],
        remaining: Callable[[], float],
        submitters: tuple[int, ...] = (),
        since: int = -1,
    ) -> None:
        """Call ``act`` when an outcome is next. ``since`` is the value of `delivered` when its call started."""
        waiter = _Waiter(position)
        with self._lock:
            bisect.insort(self._queue, waiter, key=lambda each: each.position)
            self._path.has_queued_outcomes = True
        try:
            # A plain function that is called in an event loop cannot wait, because it blocks the tasks that come first.
            blocks_event_loop = driver is IN_THREAD and asyncio._get_running_loop() is not None
            if not blocks_event_loop:
                await self._wait_until_handler_rests(driver, waiter, remaining, submitters, since)
            act()
        finally:
            with self._lock:
                self.delivered += 1
                self._last_threads = (threading.get_ident(), *submitters)
                self._queue.remove(waiter)
                self._path.has_queued_outcomes = bool(self._queue)
                self._wake()

    async def _wait_until_handler_rests(
        self, driver: Driver, waiter: _Waiter, remaining: Callable[[], float], submitters: tuple[int, ...], since: int
    ) -> None:
        """Wait to be next, and let the handler use the last outcome. Start again if another one has gone ahead."""
        while True:
            await self._wait(driver, waiter, remaining)
            delivered = self.delivered
            if driver is IN_THREAD:
                await self._let_threads_rest(driver, {*self._last_threads, *submitters})
            elif since != delivered and self.in_use:
                # Another task has got an outcome since this call started, and has not come to its next call yet.
                await _let_tasks_run()
            is_still_next = delivered == self.delivered
            if is_still_next:
                return

    async def _wait(self, driver: Driver, waiter: _Waiter, remaining: Callable[[], float]) -> None:
        """Wait until the earlier outcomes have come or are given up. Only the first in the queue polls for them."""
        # Count the polls instead of reading a clock, so that a frozen process does not use up its quiet period.
        quiet_s = 0.0  # seconds in which nothing has moved
        idle_s = 0.0  # seconds in which no other task could run either
        while True:
            with self._lock:
                is_first = self._queue[0] is waiter
                if is_first and not self._has_earlier(waiter):
                    return
                waiter.woken = Future()
                if is_first:
                    self._polls += 1
                moves_before = self._moves
                polls_before = self._polls

            # Wait behind the first in the queue. Go ahead if it has stopped polling, as in a blocked event loop.
            if not is_first:
                await self._wait_behind(driver, waiter)
                has_first_stalled = moves_before == self._moves and polls_before == self._polls
                if has_first_stalled:
                    return
                continue

            # After a quiet period, give up all missing calls.
            if quiet_s >= self._patience_s(remaining()):
                self._give_up_before((Rank.NEW,))
                return

            # If nothing else can run, the calls before this one will never come. Later ones still may.
            is_stuck = await self._is_stuck(driver) and moves_before == self._moves
            has_threads = count_running_calls() or len(self.threads) > 1
            are_threads_idle = idle_s >= THREADS_IDLE_S or not has_threads
            if is_stuck and are_threads_idle and self._queue[0] is waiter:
                self._give_up_before(waiter.position)
                return

            # Poll less often the longer nothing moves.
            pause_s = min(max(quiet_s, POLL_MIN_S), POLL_MAX_S)
            await driver.wait(waiter.woken, pause_s)
            has_moved = moves_before != self._moves
            quiet_s = 0.0 if has_moved else quiet_s + pause_s
            idle_s = idle_s + pause_s if is_stuck and not has_moved else 0.0

    def _patience_s(self, remaining_s: float) -> float:
        """Return how long nothing may move. The wait leaves the run at least as much time as it takes."""
        start = self._find_awaited_start()
        timer_s = 0.0 if start is None else start.elapsed_ms / 1000
        return min(timer_s + min(self._quiet_s, remaining_s / 4), remaining_s)

    def _find_awaited_start(self) -> Entry | None:
        with self._lock:
            return self._starts.get(next(iter(self._expected), -1))

    async def _wait_behind(self, driver: Driver, waiter: _Waiter) -> None:
        task = None if driver is IN_THREAD else asyncio.current_task()
        self._tasks_behind.add(task)
        try:
            await driver.wait(waiter.woken, STALL_S + len(self._queue) * STALL_PER_WAITER_S)
        finally:
            self._tasks_behind.discard(task)

    def _has_earlier(self, waiter: _Waiter) -> bool:
        """Return whether an outcome that belongs before the waiter's is expected, or may just be loading."""
        rank = waiter.position[0]
        # For a new or an expected outcome, the journal alone says what comes first.
        has_known_place = rank == Rank.NEW or (rank == Rank.JOURNAL and waiter.position[1] in self._expected)
        if self._open_loads and not has_known_place:
            return True
        return self._expects_before(waiter.position)

    def _expects_before(self, position: Position) -> bool:
        first_expected = next(iter(self._expected), None)
        return first_expected is not None and (Rank.JOURNAL, first_expected) < position

    def _give_up_before(self, position: Position) -> None:
        """Stop expecting the recorded outcomes before ``position``."""
        with self._lock:
            while self._expects_before(position):
                self._expected.popitem(last=False)

    async def _is_stuck(self, driver: Driver) -> bool:
        """Return whether no other task of the handler can run."""
        # A start that followed a timeout of the handler may still come while all tasks wait.
        start = self._find_awaited_start()
        awaits_timer = start is not None and start.timed_out
        if awaits_timer or self._can_others_run(driver):
            return False
        if driver is not IN_THREAD:
            await _let_tasks_run()  # A callback may be about to wake a task.
        return not self._can_others_run(driver)

    def _can_others_run(self, driver: Driver) -> bool:
        """Return whether a load, a call, a task or another thread may still lead to an expected outcome."""
        if self._open_loads or self._path.has_working_calls or has_runnable_task(self._tasks_behind):
            return True
        states = thread_states(self.threads.copy())
        if driver is IN_THREAD:
            states[threading.get_ident()] = ThreadState.WAITING
        if {ThreadState.RUNNING, ThreadState.TIMED} & set(states.values()):
            return True
        # A thread is known only from its first call. If pools run more functions than are known to wait, one can run.
        handler = None if self._path.handler_thread is None else self._path.handler_thread.ident
        waiting_in_pools = [each for each, state in states.items() if state is ThreadState.WAITING and each != handler]
        return count_running_calls() > len(waiting_in_pools)

    async def _let_threads_rest(self, driver: Driver, threads: set[int]) -> None:
        """Wait briefly until the other threads have used their outcomes, and charge that to the run's allowance."""
        others = (threads & self.threads) - {threading.get_ident()}
        waited_s = 0.0
        while self._handover_allowance_s > 0 and ThreadState.RUNNING in thread_states(others).values():
            if waited_s >= HANDOVER_S:
                self._handover_allowance_s -= waited_s
                return
            self._polls += 1  # Otherwise all outcomes behind this one take it for stalled, and poll here too.
            await driver.wait(Future(), POLL_MIN_S)
            waited_s += POLL_MIN_S
        # The usual short wait is free, so that a run with many calls does not use up its allowance.
        self._handover_allowance_s -= max(waited_s - HANDOVER_USUAL_S, 0.0)

    def _wake(self) -> None:
        """Count a sign of progress, and let the first waiter check again."""
        self._moves += 1
        if self._queue and not self._queue[0].woken.done():
            self._queue[0].woken.set_result(None)


async def _let_tasks_run() -> None:
    for _ in range(HANDOVER_ITERATIONS):
        await asyncio.sleep(0)
        if is_loop_at_rest():
            return
