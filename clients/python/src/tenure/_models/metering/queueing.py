"""Keeps a run's request in a shared limit's queue beyond the default wait, for as long as the run makes progress.

A run that makes none is deferred instead, which frees its slot for other jobs.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

from tenure._base import errors
from tenure._base.default_waits import DefaultWait
from tenure._base.durations import Seconds
from tenure._base.runtime.drivers import IN_LOOP, Driver
from tenure._jobs.waits import Wait

# The cluster counts a request for up to this long. A limit that names a longer delay is on hold.
WINDOW_S = 65.0
ROUND_MIN_S = 1.0

Send = Callable[[Seconds], Coroutine[Any, Any, None]]


async def queue_for_run(send: Send, length: Seconds, wait: Wait, driver: Driver) -> None:
    """Return when the limit has admitted the request. ``send`` queues once, for the given time."""
    with wait.queued():
        is_admitted = await _queue(send, length, wait, driver)
    if not is_admitted or wait.enclosing_reservations:
        await wait.raise_if_too_late(driver)
    if not wait.is_too_late():  # Otherwise a task that outlives its handler could prolong the wait for a hung step.
        wait.activity.note_admitted()


async def _queue(send: Send, length: Seconds, wait: Wait, driver: Driver) -> bool:
    """Return False if the request has left the queue because its handler has failed."""
    clock = wait.activity.clock
    started_at = clock()
    try:
        # A reservation that is no longer needed must not use up the limit.
        has_event_loop = driver is IN_LOOP or wait.run.connection.io_thread.is_current  # `explore` may have none.
        if wait.enclosing_reservations and has_event_loop:
            return await _race(send(length), wait, wait.is_too_late)
        await send(length)
        return True
    except (errors.LimitReached, errors.OperationTimeout) as error:
        rejection = error
    while isinstance(length, DefaultWait) and await _may_queue_again(rejection, length, wait, started_at):
        started_at = clock()
        try:
            sending = send(min(length + rejection.retry_delay, max(wait.time_left(), 0)))
            if await _race(sending, wait, lambda: wait.is_too_late() or wait.is_interrupted()):
                return True
            if not wait.run.ended:
                wait.run.raise_if_cancelled()  # A fallback would catch the rejection.
            break
        except (errors.LimitReached, errors.OperationTimeout) as error:
            rejection = error
    if wait.is_too_late() and not wait.run.ended:
        return False
    if isinstance(length, DefaultWait) and 0 < rejection.retry_delay <= WINDOW_S:
        await wait.give_up()
    try:
        raise rejection
    finally:
        del rejection  # Its traceback refers to this frame.


async def _may_queue_again(rejection: errors.TenureError, length_s: float, wait: Wait, started_at: float) -> bool:
    is_full = rejection.reason == "LIMIT_REACHED" and 0 < rejection.retry_delay <= min(WINDOW_S, wait.time_left())
    # After a timeout, the request may have been admitted. Taking again only wastes some of the limit.
    if not (is_full or isinstance(rejection, errors.OperationTimeout)) or not wait.may_go_on():
        return False
    # A rejection can come at once, even before the sibling that has filled the limit knows of its admission.
    now = wait.activity.clock()
    await asyncio.sleep(started_at + ROUND_MIN_S - now)
    activity = wait.activity
    if activity.admitted_at >= min(started_at, now - length_s):
        return True
    # A sibling that has just given up looks like a call in flight, until its error has ended its step.
    has_sibling_given_up = activity.gave_up_at > max(started_at, activity.started_at)
    if has_sibling_given_up or not activity.has_call_in_flight():
        activity.gave_up_at = wait.activity.clock()
        return False
    return True


async def _race(sending: Coroutine[Any, Any, None], wait: Wait, must_leave: Callable[[], bool]) -> bool:
    """Await ``sending``, unless the request must leave the queue first. Return whether it was admitted."""
    task = asyncio.ensure_future(sending)
    try:
        while not task.done():
            with wait.activity.listening() as woken:
                if must_leave():
                    return False
                await asyncio.wait([task, asyncio.wrap_future(woken)], return_when=asyncio.FIRST_COMPLETED)
        task.result()
        return True
    finally:
        task.cancel()
