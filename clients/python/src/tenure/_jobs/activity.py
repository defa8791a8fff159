"""Tracks which of a run's calls are in flight and which only wait. waits.py decides from that how long they may wait.

Any thread may use it. The collections are copied before they are iterated, so they need no lock.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Collection, Iterable, Iterator
from concurrent.futures import Future, InvalidStateError
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any, Protocol
from weakref import WeakValueDictionary

from tenure._base.amounts import Cost
from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._base.runtime.host_process.waits import is_racing_call, waits_for_tasks


class OpenCall(Protocol):
    is_effect: bool
    parent: Any


@dataclass(eq=False, slots=True)
class Block:
    """A reservation, or the ``with`` block of a limit. ``call`` is the innermost step or effect around it."""

    call: object
    reserved: Cost | None = None
    billable: Collection[object] = ()  # the requests that a reservation has covered so far
    limit: object = None


_enclosing_blocks: ContextVar[tuple[Block, ...]] = ContextVar("tenure_blocks", default=())
pass_to_thread_pools(_enclosing_blocks)


class Activity:
    def __init__(self, clock: Callable[[], float]) -> None:
        self.clock = clock
        self.calls: set[object] = set()  # the open steps and effects
        self._callers: WeakValueDictionary[int, asyncio.Task[Any]] = WeakValueDictionary()  # the tasks that made one
        self._racing: set[object] = set()  # the open steps that a race may leave behind, and the steps inside them
        self._paid: set[object] = set()  # those that have finished a request, which a deferral would repeat
        self._blocks: set[Block] = set()
        # Each wait, with the calls and blocks around it. Some are queued for a limit or a budget. The others are paused
        # until the run's other calls have finished.
        self.queued: dict[object, Iterable[object]] = {}
        self.paused: dict[object, Iterable[object]] = {}
        self.started_at = -math.inf  # when a call has last started, or has left a queue
        self.admitted_at = -math.inf  # when a limit has last admitted one
        self.gave_up_at = -math.inf  # when a call has last left a limit's queue because nothing was in flight
        self.hung_at = -math.inf  # when a wait has last found that the open calls have hung
        self.is_replica_stopping = False
        self.is_closing = False  # True once the handler has failed, and only its begun calls may continue
        self.is_closed = False  # True once the worker no longer waits for those
        self._has_drained = False
        self._listeners: set[Future[None]] = set()

    def open_call(self, call: OpenCall) -> None:
        task = asyncio.current_task() if asyncio._get_running_loop() is not None else None
        if not call.is_effect and (call.parent in self._racing or (task is not None and is_racing_call(task))):
            self._racing.add(call)
        elif task is not None:
            self._callers[id(task)] = task
        self.calls.add(call)
        self.started_at = self.clock()

    def has_unfinished_work(self) -> bool:
        """Return whether a call is open, or a task is between two calls.

        An idle consumer of a queue does not count. Nor does a step that has lost a race, if nothing follows it.
        """
        if self.calls - self._racing:
            return True
        tasks = (each() for each in self._callers.valuerefs())
        return any(task is not None and not task.done() and not waits_for_tasks(task) for task in tasks)

    def close_call(self, call: object) -> None:
        self.calls.discard(call)
        self._racing.discard(call)
        self._paid.discard(call)

    def enter(self, block: Block) -> None:
        """Put the rest of the calling context into a block, for as long as that is open."""
        # A block may end in another context than it started in, so closed ones are dropped here.
        _enclosing_blocks.set((*self.list_enclosing_blocks(), block))

    def open_block(self, block: Block) -> None:
        self._blocks.add(block)
        self.started_at = self.clock()

    def close_block(self, block: Block) -> None:
        self._blocks.discard(block)
        self.note_paid(block.call)

    def note_paid(self, call: object) -> None:
        if call in self.calls:
            self._paid.add(call)

    def note_admitted(self) -> None:
        self.started_at = self.admitted_at = self.clock()

    def list_enclosing_blocks(self) -> list[Block]:
        return [each for each in _enclosing_blocks.get() if each in self._blocks]

    def has_call_in_flight(self) -> bool:
        """Return whether ending the attempt now could discard paid work."""
        working = (self.calls | self._blocks).difference(*self.queued.copy().values())
        return bool((working | self._paid).difference(*self.paused.copy().values()))

    def has_drained(self) -> bool:
        """Return whether no call is in flight, or was at an earlier check. Those that then fail look like some."""
        self._has_drained = self._has_drained or not self.has_call_in_flight()
        return self._has_drained

    def has_half_paid_call(self) -> bool:
        return bool(self._paid.difference(*self.paused.copy().values()))

    def list_unused_reservations(self) -> list[Cost]:
        """Return the amounts of the open reservations whose first requests are still queued."""
        waiting = set[object]().union(*self.queued.copy().values())
        return [
            each.reserved for each in self._blocks.copy() if each in waiting and each.reserved and not each.billable
        ]

    def are_reservations_paused(self) -> bool:
        """Return whether each open reservation waits for the run's other calls, which must then not wait for it."""
        reservations = {each for each in self._blocks.copy() if each.reserved}
        return bool(reservations) and not reservations.difference(*self.paused.copy().values())

    @contextmanager
    def listening(self) -> Iterator[Future[None]]:
        """Yield a future that the next `wake` completes."""
        woken = Future[None]()
        self._listeners.add(woken)
        try:
            yield woken
        finally:
            self._listeners.discard(woken)

    def wake(self) -> None:
        """Make the waiting calls check again whether they may go on waiting."""
        while self._listeners:
            with suppress(KeyError, InvalidStateError):  # The listener has just left.
                self._listeners.pop().set_result(None)

    def note_shutdown(self) -> None:
        self.is_replica_stopping = True
        self.wake()

    def close(self) -> None:
        self.is_closed = True
        self.wake()
