"""Frees a replaced state in small steps. Python's collector would do it in one call, which stops all threads."""

from __future__ import annotations

import gc
from collections.abc import Callable

from sidecar.consensus import snapshots

OBJECTS_PER_STEP = 5_000


def collect_gradually(give_way: Callable[[], object] = snapshots.give_way) -> None:
    """Collect all garbage. Run this on a background thread.

    Nothing is modified, so a state that a reader still uses stays intact, and is left to a later collection.
    """
    rows = _hold_rows(_find_garbage(), give_way)
    gc.collect()  # frees only the tables and indexes, because their contents are held
    while rows:
        del rows[-OBJECTS_PER_STEP:]
        give_way()


def _find_garbage() -> list[object]:
    """Return the unreachable objects that the collector tracks, without freeing them."""
    flags = gc.get_debug()
    gc.set_debug(flags | gc.DEBUG_SAVEALL)
    gc.collect()
    gc.set_debug(flags)
    garbage = gc.garbage.copy()
    gc.garbage.clear()
    return garbage


def _hold_rows(containers: list[object], give_way: Callable[[], object]) -> list[object]:
    """Empty ``containers``, and return what they refer to and the collector does not track, such as rows and keys."""
    rows: list[object] = []
    seen = 0
    while containers:
        for each in gc.get_referents(containers.pop()):
            if not gc.is_tracked(each):
                # A whole table can be untracked, if all its keys and rows are.
                (containers if type(each) is dict else rows).append(each)
            seen += 1
            if seen % OBJECTS_PER_STEP == 0:
                give_way()
    return rows
