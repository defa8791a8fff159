"""Frees a replaced state in small steps. Python's collector would do it in one call, which stops all threads."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from itertools import islice

from sidecar.consensus import snapshots

OBJECTS_PER_STEP = 5_000


def collect_gradually(give_way: Callable[[], object] = snapshots.give_way) -> None:
    """Collect all garbage in short steps, and call ``give_way`` between them. Run this on a background thread.

    A replaced state that a reader still uses is not garbage yet. It stays intact until a later collection.
    """
    # Take a reference to each row in the garbage, so that the collector cannot free all rows in one long call.
    rows = _rows_in(_find_garbage())
    held = []
    while step := tuple(islice(rows, OBJECTS_PER_STEP)):
        held.append(step)
        gc.collect(0)  # stops tracking the tuple, so that the full collection need not scan it
        give_way()

    gc.collect()  # frees only the tables and indexes, because their rows are held

    while held:
        held.pop()  # frees the rows of one step
        give_way()


def _find_garbage() -> list[object]:
    """Return the unreachable objects that the collector tracks, without freeing them."""
    flags = gc.get_debug()
    gc.set_debug(flags | gc.DEBUG_SAVEALL)  # The collector now moves objects to ``gc.garbage`` instead of freeing them.
    gc.collect()
    gc.set_debug(flags)
    garbage = gc.garbage.copy()
    gc.garbage.clear()
    return garbage


def _rows_in(containers: list[object]) -> Iterator[object]:
    """Yield the objects in ``containers`` that the collector does not track, such as rows and keys. Empty the list."""
    while containers:
        for each in gc.get_referents(containers.pop()):
            if gc.is_tracked(each):
                continue  # If this object is garbage, ``_find_garbage`` has listed it as a container too.
            if type(each) is dict:  # a whole table is untracked if all its keys and rows are
                containers.append(each)
            else:
                yield each
