"""Makes excess work wait for its turn, so that it never delays a renewal for long.

A rejection costs almost as much as the work, and comes back. Waiting costs nothing.

Rules:
1. Each caller has a queue, whose calls start in order. Tenants take turns, and so do the callers of a tenant.
2. One event loop iteration starts calls for at most SLICE_S. Listings then rest for as long as they took.
3. A call that brings new work also needs room in the window (window.py). A call that ends work waits only for the
   earlier calls of its own caller.
4. A call that has waited for its ``wait_max_s`` is rejected, and never starts. Its retry delay is as long as its wait,
   because an earlier retry would only join the same queue with less time left.
"""

from __future__ import annotations

import asyncio
import heapq
import itertools
import logging
import math
from collections import OrderedDict
from dataclasses import dataclass
from typing import Protocol

from sidecar.observability.overload import Source
from sidecar.proposer import Failed, Failure
from sidecar.services.calls.errors import ApiError, Problem, error_from_failure, problem
from sidecar.services.calls.window import Owner, Window
from sidecar.services.node_runtime import NodeRuntime

log = logging.getLogger("tenure.services")

SLICE_S = 0.01
# Waiting calls are checked this often, besides after each commit.
CHECK_S = 0.05
WAIT_MAX_S = 30.0
RETRY_DELAY_MIN_S = 0.1
RETRY_DELAY_MAX_S = 5.0


class Call(Protocol):
    """A call that can wait. Unless it is withdrawn, exactly one of its methods is called."""

    def start(self, waited_s: float) -> None: ...
    def reject(self, error: ApiError) -> None: ...


@dataclass(slots=True, eq=False)
class Turn:
    """A call's place in a queue. ``call`` is None once it has left. Clear ``expires`` to exempt it from rule 4."""

    call: Call | None
    source: Source
    owner: Owner
    arrived_s: float
    expires: bool = True


def overloaded(waited_s: float) -> ApiError:
    """Build the error for a call that has waited too long (rule 4)."""
    message = "this node is overloaded: the call did not get its turn early enough to finish in time"
    delay_ms = int(min(max(waited_s, RETRY_DELAY_MIN_S), RETRY_DELAY_MAX_S) * 1000)
    shed = Failed(failure=Failure.OVERLOADED, definite=True, message=message, retry_delay_ms=delay_ms)
    return error_from_failure(shed)


class Turns:
    def __init__(self, runtime: NodeRuntime, window: Window | None = None, *, rests: bool = False) -> None:
        self._runtime = runtime
        self._now = runtime.clock.monotonic_s
        self._window = window
        self._rests = rests
        self._queues: dict[Source, OrderedDict[Turn, None]] = {}
        # The callers that have a queue, in the order of their turns, by the owner of their first call's slot.
        self._rounds: OrderedDict[Owner, OrderedDict[Source, None]] = OrderedDict()
        self._deadlines: list[tuple[float, int, Turn]] = []  # a heap, which keeps turns that have left
        self._numbers = itertools.count()
        self._spent_s = 0.0  # of the current slice
        self._is_slice_open = False
        self._check: asyncio.TimerHandle | None = None
        if window is not None:
            runtime.proposer.on_results.append(self._wake)

    def add(self, call: Call, source: Source, wait_max_s: float | None, *, needs_room: bool = False) -> Turn | None:
        """Start the call and return None, or else queue it. Without ``wait_max_s``, it is never rejected."""
        owner = source.tenant if needs_room else source
        has_earlier = self._queues and (source in self._queues or owner in self._rounds)
        if not has_earlier and self._spent_s < SLICE_S and (self._window is None or self._window.has_room(owner)):
            self._start(call, source, owner, 0.0)
            return None
        turn = Turn(call, source, owner, self._now())
        queue = self._queues.setdefault(source, OrderedDict())
        queue[turn] = None
        if len(queue) == 1:
            self._join_round(turn)
        if wait_max_s is not None:
            heapq.heappush(self._deadlines, (turn.arrived_s + min(wait_max_s, WAIT_MAX_S), next(self._numbers), turn))
        self._wake()
        return turn

    def withdraw(self, turn: Turn) -> None:
        """Take a call out of its queue, if it still waits."""
        if turn.call is None:
            return
        turn.call = None
        queue = self._queues[turn.source]
        first = next(iter(queue))
        del queue[turn]
        following = next(iter(queue), None)
        if following is None or following.owner != first.owner:
            self._leave_round(first)
            if following is None:
                del self._queues[turn.source]
            else:
                self._join_round(following)
                self._wake()

    def _join_round(self, first: Turn) -> None:
        self._rounds.setdefault(first.owner, OrderedDict())[first.source] = None

    def _leave_round(self, first: Turn) -> None:
        del self._rounds[first.owner][first.source]
        if not self._rounds[first.owner]:
            del self._rounds[first.owner]

    # ---- slices -----------------------------------------------------------------------------------------------------

    def _wake(self) -> None:
        if self._queues and not self._is_slice_open:
            self._open_slice()

    def _open_slice(self) -> None:
        self._is_slice_open = True
        asyncio.get_running_loop().call_soon(self._close_slice)

    def _close_slice(self) -> None:
        if self._rests and self._spent_s:
            asyncio.get_running_loop().call_later(self._spent_s, self._run)
            self._spent_s = math.inf
        else:
            self._run()

    def _run(self) -> None:
        """Begin a slice: reject the calls that have waited too long, and start others while there is room."""
        self._is_slice_open = False
        self._spent_s = 0.0
        if self._queues and self._window is not None:
            self._window.free_finished()  # Proposals may have failed.
        while self._queues and self._spent_s < SLICE_S and (self._reject_next() or self._start_next()):
            pass
        if not self._queues:
            self._deadlines.clear()
        elif self._check is None:
            self._check = asyncio.get_running_loop().call_later(CHECK_S, self._on_check)

    def _on_check(self) -> None:
        self._check = None
        self._wake()

    def _reject_next(self) -> bool:
        now_s = self._now()
        if not self._deadlines or self._deadlines[0][0] > now_s:
            return False
        *_, turn = heapq.heappop(self._deadlines)
        if (call := turn.call) is not None and turn.expires:
            self.withdraw(turn)
            self._runtime.metrics.request_shed("waiting")
            waited_s = now_s - turn.arrived_s
            call.reject(overloaded(waited_s))
            self._charge(turn.source, now_s, waited_s)
        return True

    def _start_next(self) -> bool:
        for key in self._rounds:
            if self._window is None or self._window.has_room(key):
                break
        else:
            return False
        source = next(iter(self._rounds[key]))
        self._rounds.move_to_end(key)
        self._rounds[key].move_to_end(source)
        turn = next(iter(self._queues[source]))
        call = turn.call
        assert call is not None
        self.withdraw(turn)
        self._start(call, source, turn.owner, self._now() - turn.arrived_s)
        return True

    def _start(self, call: Call, source: Source, owner: Owner, waited_s: float) -> None:
        began_s = self._now()
        last_handle = self._runtime.proposer.last_handle
        try:
            call.start(waited_s)
        except ApiError as error:
            call.reject(error)
        except Exception:  # One call's bug must not strand the others.
            log.exception("%s failed", source.method or "a stream operation")
            call.reject(problem(Problem.INTERNAL, "internal error; see the sidecar's log for details"))
        if self._window is not None:
            self._window.take(owner, last_handle)
        self._charge(source, began_s, waited_s)

    def _charge(self, source: Source, began_s: float, waited_s: float) -> None:
        spent_s = self._now() - began_s
        self._spent_s += spent_s
        self._runtime.overload.note_call(source, spent_s, waited_s)
        if not self._is_slice_open:
            self._open_slice()
