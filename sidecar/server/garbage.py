"""Keeps the pauses of Python's collector short, because a collection stops all threads."""

from __future__ import annotations

import asyncio
import gc
from collections.abc import Callable, Iterator
from itertools import islice

from sidecar.consensus import snapshots

OBJECTS_PER_STEP = 5_000
CROWD_TASKS = 4_000  # A unary call has two tasks, and an agent stream has four.
# A full collection follows this many collections of the middle generation. The first is Python's default.
FULL_AFTER = 10
FULL_AFTER_IN_CROWD = 60


def postpone_in_crowd() -> None:
    """Make full collections rare while many calls are open, so that not even the largest crowd's arrival starts one.

    A full collection scans over 100 objects for each call, which can outlast an election timeout. Calls that end leave
    little for it to find, because they break their own cycles.
    """
    young, middle, _ = gc.get_threshold()
    gc.set_threshold(young, middle, FULL_AFTER if len(asyncio.all_tasks()) < CROWD_TASKS else FULL_AFTER_IN_CROWD)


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
