"""Decides whether a run's wait for a limit, a budget or its own steps may outlast its usual length.

Fifty 90-second calls behind a rate limit queue for minutes. Giving up after one would discard the calls in flight, and
the next attempt would pay for them again. So a default wait is extended while the run makes progress.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Iterator
from contextlib import AbstractContextManager, contextmanager
from contextvars import copy_context

from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.runtime.drivers import IN_LOOP, Driver
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.views import find_run

# The longest that a healthy call takes: ten minutes, and a moment to store its result.
SLOW_CALL_S = 605.0
POLL_S = 0.5


class Wait:
    """One wait of a run, which starts now. Create it in the context of the waiting call."""

    def __init__(self, run: ActiveRun) -> None:
        self.run = run
        self.activity = run.activity
        self._since = run.activity.clock()
        self._until = self._since + run.remaining() / 2
        self._context = copy_context()
        self._calls = run.durable.list_enclosing_calls()
        self._blocks = run.activity.list_enclosing_blocks()
        self.enclosing_reservations = [each.reserved for each in self._blocks if each.reserved]

    def time_left(self) -> float:
        """Return the most that the wait can still take. It leaves the run half of its time, to avoid a timeout."""
        return self._until - self.activity.clock()

    def is_interrupted(self) -> bool:
        return not self.run.valid or self.activity.is_replica_stopping

    def may_go_on(self) -> bool:
        return self.has_time() and not self.is_interrupted()

    def has_time(self) -> bool:
        """Return whether the wait is within its bounds. Ten minutes without a new call count as a hang."""
        activity = self.activity
        now = activity.clock()
        if now >= max(self._since, activity.started_at) + SLOW_CALL_S:
            activity.hung_at = now  # The next wait does not give them another ten minutes.
        return activity.hung_at <= activity.started_at and self.time_left() > 0

    def queued(self) -> AbstractContextManager[None]:
        """Enclose a wait for a limit or a budget."""
        return self._listed_in(self.activity.queued)

    def paused(self) -> AbstractContextManager[None]:
        """Enclose a wait for the run's other calls."""
        return self._listed_in(self.activity.paused)

    @contextmanager
    def _listed_in(self, waits: dict[object, Iterable[object]]) -> Iterator[None]:
        waits[self] = (*self._calls, *self._blocks)
        try:
            yield
        finally:
            del waits[self]

    async def give_up(self) -> None:
        """Prepare for the error of a default wait that only a shutdown keeps from going on."""
        run = self.run
        if not self.activity.is_replica_stopping or not run.valid:
            return
        # A handler that collects its errors must not succeed without this call.
        stop = errors.RunEnded(f"run {run.run_id} of {run.job} has stopped queueing", reason="RUN_INTERRUPTED")
        run.rejections.setdefault("", stop)
        self._context.run(run.durable.reject, stop)
        # In a task group, the error would cancel calls that can still finish in the shutdown's time.
        with self.paused():
            while run.valid and not run.stopping.is_overdue and not self.activity.has_drained():  # noqa: ASYNC110
                await asyncio.sleep(POLL_S)

    def is_too_late(self) -> bool:
        """Return whether the handler has failed, and this call is no part of a begun step or effect (leftovers.py)."""
        if self.enclosing_reservations and self.run.account.is_closed:
            return True  # The run's report has left those reservations out.
        return self.activity.is_closing and self.activity.calls.isdisjoint(self._calls)

    async def raise_if_too_late(self, driver: Driver) -> None:
        """Raise RunEnded, as after the run's report. ``driver`` is that of the user's call."""
        if not self.is_too_late():
            return
        # In a task group, the error would cancel the begun steps. A thread does not wait, because they may need it.
        while driver is IN_LOOP:
            with self.paused(), self.activity.listening() as woken:
                if self.activity.is_closed:
                    break
                await asyncio.wrap_future(woken)
        run = self.run
        with before_request():
            message = f"run {run.run_id} of {run.job} must stop: its handler has ended"
            raise errors.RunEnded(message, reason="RUN_INTERRUPTED")


async def check_not_closing(run: ActiveRun, driver: Driver) -> None:
    """Return if new work may start in the calling context."""
    if run.activity.is_closing:
        await Wait(run).raise_if_too_late(driver)


@contextmanager
def before_request() -> Iterator[None]:
    """Mark whatever ends a wait, so that an enclosing effect or reservation knows that its request was not sent."""
    try:
        yield
    except (errors.TenureError, asyncio.CancelledError) as error:
        Mark.ENDED_A_WAIT.put_on(error)
        if isinstance(error, errors.TenureError) and (run := find_run()) is not None and not run.valid:
            run.seen_stops.note_error()  # The stop may have cut the wait short.
        raise
