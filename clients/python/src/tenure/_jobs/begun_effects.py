"""Delays the cancellation of a handler until its begun effects have ended, which would otherwise be in doubt.

A run is *spared* while its cancellation is delayed in this way.

Rules
  * At the default deadline of a shutdown, such a run stays valid, so that the calls inside its effects can finish.
  * A run that loses its session is invalid at once. Its effects report their outcomes in the next session.
  * An effect that another attempt may try without a person is not spared then, because the two tries would overlap.
  * A cancelled occurrence has no next attempt, so effects of every kind may finish within the interrupt's grace.
  * A kill, another interrupt, the run's timeout, a second signal and an explicit ``finish_timeout`` spare nothing.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from contextlib import suppress

from tenure._base import errors
from tenure._jobs.active_run import ActiveRun
from tenure._session.connection import causes

log = logging.getLogger("tenure")

POLL_S = 0.02
# After its last effect, an overdue or cancelled handler has this many seconds to return, or to reach its next call.
AFTER_EFFECTS_S = 2.0
# The seconds of a cancelled occurrence's grace that are kept for its reports, but at most half of it.
REPORTS_S = 1.0
SPARING_CAUSES = (
    None,
    causes.CANCELLED,
    causes.STOPPED,
    causes.SESSION_IN_DANGER,
    causes.EXPIRED,
    causes.SESSION_ENDED,
)


def is_spared(run: ActiveRun) -> bool:
    """Return whether the cancellation of the run's handler must wait for its begun effects."""
    stopping = run.stopping
    if not stopping.spares_effects or not stopping.effects:
        return False
    may_be_retried_elsewhere = run.cancelled and stopping.effects.issubset(stopping.repeatable.copy())
    if run.interrupt_cause != causes.CANCELLED and may_be_retried_elsewhere:
        return False
    # A lost run gets no interrupt, but the next session knows the switches.
    is_killed = isinstance(run.connection.switches.forbids_continuing(run.job), errors.SwitchedOff)
    return run.interrupt_cause in SPARING_CAUSES and run.remaining() > 0 and not is_killed


async def wait_for_effects(run: ActiveRun, is_active: Callable[[], bool]) -> None:
    """Wait until the handler of a run that is no longer valid may be cancelled."""
    if is_spared(run) and run.interrupt_cause != causes.CANCELLED:
        # Repeatable effects are cancelled at once, or they would overlap with the next attempt's tries.
        for task in set(run.stopping.repeatable.copy().values()):
            with suppress(RuntimeError):  # Its event loop is closed.
                task.get_loop().call_soon_threadsafe(task.cancel)
    reserved_s = min(REPORTS_S, run.remaining() / 2)
    while is_spared(run):
        if run.interrupt_cause == causes.CANCELLED and run.remaining() <= reserved_s:
            return
        await asyncio.sleep(POLL_S)
    # If that was its last effect, a cancelled occurrence has done all its work, and must be able to succeed.
    reserved_s = max(reserved_s, run.remaining() - AFTER_EFFECTS_S)
    while run.interrupt_cause == causes.CANCELLED and not run.stopping.effects and is_active():
        if run.remaining() <= reserved_s:
            return
        await asyncio.sleep(POLL_S)


async def cancel_when_overdue(run: ActiveRun, over: asyncio.Event) -> None:
    """Cancel a run at the default deadline of a shutdown. ``over`` is set when its handler has ended."""
    run.stopping.is_overdue = True
    if is_spared(run):
        names = ", ".join(sorted({each.name for each in run.stopping.effects.copy()}))
        log.warning("the shutdown waits for %s in run %s of %s; a second signal cancels it", names, run.run_id, run.job)
    while is_spared(run):
        await _wait_while_spared(run)
        # Give the handler a moment to return, or to be handed over at its next call.
        with suppress(TimeoutError):
            await asyncio.wait_for(over.wait(), AFTER_EFFECTS_S)
    run.cancel(causes.STOPPED)
    await _wait_while_spared(run)  # Another thread may have begun an effect at the last moment.


async def _wait_while_spared(run: ActiveRun) -> None:
    while is_spared(run):  # noqa: ASYNC110  its conditions change in other threads, and with time
        await asyncio.sleep(POLL_S)
