"""Frees a replaced state in small steps. Python's collector would do it in one call, which stops all threads."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from itertools import islice

from sidecar.consensus import snapshots

OBJECTS_PER_STEP = 5_000


def collect_gradually(give_way: Callable[[], object] = snapshots.give_way) -> None:
    """Collect all garbage. Run this on a background thread.

    Nothing is modified, so a state that a reader still uses stays intact, and is left to a later collection.
    """
    # Hold references to the rows while their containers are freed, and then release them one step at a time.
    rows = _rows_in(_find_garbage())
    held = []
    while step := tuple(islice(rows, OBJECTS_PER_STEP)):
        held.append(step)
        gc.collect(0)  # stops tracking the tuple, so that the full collection need not scan it
        give_way()
    gc.collect()  # frees only the tables and indexes, because their contents are held
    while held:
        held.pop()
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


def _rows_in(containers: list[object]) -> Iterator[object]:
    """Empty ``containers``, and yield what they refer to and the collector does not track, such as rows and keys."""
    while containers:
        for each in gc.get_referents(containers.pop()):
            if gc.is_tracked(each):
                continue
            if type(each) is dict:  # a whole table is untracked if all its keys and rows are
                containers.append(each)
            else:
                yield each
