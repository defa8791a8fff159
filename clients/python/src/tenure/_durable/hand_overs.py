"""Stops a run between two calls, so that neither a shutdown nor a lost session leaves an effect in doubt.

After the shutdown's deadline, only a run's begun effects delay its cancellation.
``stopped_before`` names the first call that was handed over, so it is set once the hand-over is final.

Rules
  * A run on a stopping replica is *handed over* before its next new step or effect. Replays continue, and so do the
    calls inside a begun effect.
  * That needs a handler that is written for replays, which an effect or an agent loop shows, and an attempt
    that a replay can follow. Any other run continues until it ends or is cancelled.
  * A call raises only once the run's other calls have finished, because the exception may cancel them. After that, no
    call starts and no checkpoint is saved.
  * An async handler is cancelled, so that ``gather(return_exceptions=True)`` does not turn the stop into a result. The
    worker then cancels its leftover tasks. A plain function cannot be cancelled, so it gets HandedOver.
  * The journal keeps the call until an attempt reaches it (_durable/endings.py), and binds the errors that led to it.
"""

from __future__ import annotations

import asyncio
import functools
from concurrent.futures import Future

from tenure._base.marks import HandedOver
from tenure._base.runtime.drivers import IN_THREAD, Driver
from tenure._base.runtime.spawned import list_handler_tasks
from tenure._durable.calls import Call
from tenure._durable.journal.entries import Outcome, StoppedCall
from tenure._durable.journaled_calls import JournaledCall
from tenure._durable.path import POLL_S
from tenure._durable.state import RunState
from tenure._inspection.codec.exceptions import decode_error
from tenure._session.connection import causes
from tenure._session.records.attempts import current_owner

# A call waits this long for its cancellation. The wait must end, because the handler's cleanup may wait for the call.
CANCEL_WAIT_S = 1.0


async def check_may_start(run: RunState, driver: Driver, call: Call, journaled: JournaledCall) -> None:
    """Return if new work may start. Raises HandedOver or RunEnded."""
    stopping = run.stopping
    is_stopping = stopping.wants_hand_over or stopping.is_overdue
    if not is_stopping or stopping.is_inside_effect(call):
        return
    is_already_handed_over = bool(stopping.stopped_before)
    if is_already_handed_over or (stopping.wants_hand_over and _can_continue_elsewhere(run, call)):
        await _hand_over(run, driver, call, journaled)
    # The run is cancelled as soon as its begun effects have ended. Wait for that instead of starting more work.
    while stopping.is_overdue:
        if stopping.effects and _blocks_event_loop(driver):
            return  # The begun effects may need this event loop to finish.
        run.raise_if_cancelled()
        await driver.wait(Future(), POLL_S)


async def wait_for_cancellation(run: RunState, driver: Driver, call: Call, *, is_done: bool = False) -> None:
    """If the run must stop but still has begun effects, wait until the worker cancels the handler.

    Otherwise this call's error could make the handler cancel those effects, as a task group does.
    """
    stopping = run.stopping
    if not stopping.effects and not run.cancelled:
        return
    if stopping.is_inside_effect(call) or _blocks_event_loop(driver):
        return  # Waiting would keep the begun effects from finishing.
    # The wait ends when the worker really cancels the handler (_jobs/begun_effects.py).
    is_cancelled = run.active.interrupt_cause == causes.CANCELLED
    while stopping.spares_effects and (run.facts.has_path or is_cancelled) and not run.valid and not run.active.ended:
        if is_cancelled and is_done and not stopping.effects:
            return  # The handler may have nothing left to do but return.
        await driver.wait(Future(), POLL_S)


def _blocks_event_loop(driver: Driver) -> bool:
    return driver is IN_THREAD and asyncio._get_running_loop() is not None


async def _hand_over(run: RunState, driver: Driver, call: Call, journaled: JournaledCall) -> None:
    """Raise HandedOver, unless it turns out that the run has to finish here."""
    stopping = run.stopping
    replay = run.replay
    # A task that has caught an earlier HandedOver may be in a branch that the next attempt does not take.
    may_have_caught_stop = bool(stopping.stopped_before) and journaled.may_follow(stopping.stopped_tasks)
    is_on_path = not may_have_caught_stop

    # Note the stop before the journal is saved. Then let the other calls finish.
    if is_on_path:
        with replay.lock:
            replay.journal.note_stop(journaled.entry.group, StoppedCall(run.token, str(call)))
    try:
        is_busy = functools.partial(stopping.is_another_busy, current_owner())
        await run.path.wind_down(driver, call, run.active, is_busy)
        if not stopping.stopped_before:
            await replay.save(driver)  # If the store is full, this marks the run as unreplayable.
    except BaseException:
        # The handler's own timeout may have ended this wait. Make the hand-over final, so that no fallback starts.
        _stop_before(run, call, journaled, is_on_path=is_on_path)
        raise

    # Those calls may have left a doubt or an unstored result, so decide again.
    is_at_rest = not stopping.effects and not stopping.streams
    if stopping.stopped_before or (is_at_rest and _can_continue_elsewhere(run, call)):
        error = _stop_before(run, call, journaled, is_on_path=is_on_path)
        await _cancel_handler(run, driver)
        raise error
    # The run continues here after all, so take back the `note_stop`.
    with replay.lock:
        replay.journal.note_reached(journaled.entry.group)


async def _cancel_handler(run: RunState, driver: Driver) -> None:
    """Cancel an async handler, once, and wait briefly for the cancellation to reach the calling task."""
    stopping = run.stopping
    handler = stopping.handler_task
    if handler is None or stopping.effects:
        return
    owner = current_owner()
    is_first = not stopping.is_unwinding
    stopping.is_unwinding = True
    if driver is IN_THREAD and owner is handler:
        return  # HandedOver unwinds the handler, and a cancellation would interrupt its cleanup.
    if is_first:
        handler.get_loop().call_soon_threadsafe(handler.cancel)
    is_cleaning_up = not is_first and isinstance(owner, asyncio.Task) and owner.cancelling()
    if driver is not IN_THREAD and not is_cleaning_up:
        await driver.wait(Future(), CANCEL_WAIT_S)


def _stop_before(run: RunState, call: Call, journaled: JournaledCall, *, is_on_path: bool) -> HandedOver:
    """Make the hand-over final, and return its exception. ``is_on_path`` means that a replay comes to this call."""
    stopping = run.stopping
    if not stopping.stopped_before:
        stopping.stopped_before = call.name
    stopping.stopped_tasks.update(journaled.lineage)
    if is_on_path:
        journaled.bind_earlier_errors()
    return run.reject(HandedOver(f"{call.name} has not started, because another replica continues the run"))


def _can_continue_elsewhere(run: RunState, call: Call) -> bool:
    """Return whether another replica could replay this attempt up to ``call``, with nothing left in doubt."""
    if run.message.at_most_once:
        return False
    is_written_for_replays = call.is_effect or run.facts.has_path or run.stopping.has_loop
    if not is_written_for_replays:
        return False
    if run.replay.why_unreplayable or run.replay.has_omitted_change:
        return False
    # A doubt, a stop or a request for approval has to end the attempt with its own report.
    if run.facts.doubts or run.facts.why_no_effects or run.requests:
        return False
    # An idempotency key that one of the handler's tasks has begun would be interrupted in the middle of its work.
    other_attempts = [each for each in list(run.connection.attempts) if each not in run.active.open_effects]
    owners = [current_owner(), *list_handler_tasks()] if other_attempts else []
    is_under_a_key = any(each.begun_by(owner) for each in other_attempts for owner in owners)
    return not is_under_a_key and not _has_unrepeatable_error(run)


def _has_unrepeatable_error(run: RunState) -> bool:
    """Return whether the handler has got an error that a replay would not raise again."""
    replay = run.replay
    with replay.lock:
        # ``lineages`` has the calls that have raised. If one is still open, the journal lacks its error.
        if any(each.outcome == Outcome.OPEN and not each.inside for each in replay.lineages):
            return True
        failed = [each for each in replay.journal.list_own() if each.outcome == Outcome.ERROR]
        recovered = replay.journal.find_recovered() if failed else {}
    for entry in failed:
        # A model request's error is not stored, which is harmless only if a later try has succeeded.
        if entry.request:
            if entry not in recovered:
                return True
        elif decode_error(entry.error) is None:
            return True
    return False
