"""Keeps a strict run's stored result or checkpoint from hiding an earlier effect that the run has not reached.

A *cover* is a call that encloses effects, or the checkpoint. Its replay reaches those effects. If a later attempt
stores it after taking another path, the journal first records which of them it has bypassed.
"""

from __future__ import annotations

from tenure._base.runtime.drivers import Driver
from tenure._durable import decisions
from tenure._durable.state import RunState

__all__ = ["save_bypassed"]


async def save_bypassed(run: RunState, driver: Driver, cover: str) -> None:
    """Call this before a cover is stored. ``cover`` is a call's id, or `CHECKPOINT`."""
    if not (run.facts.is_strict and run.message.has_path):
        return
    replay = run.replay
    await replay.load(driver)
    with replay.lock:
        ids = decisions.list_bypassed(run.facts, cover)
        if ids == replay.journal.bypassed.get(cover, []):
            return
        replay.journal.bypassed[cover] = ids
        replay.journal.needs_saving = True
    await replay.save(driver)
