"""Remembers objects of the handler for as long as the handler has them, so that finished loops release their data."""

from __future__ import annotations

import sys
import weakref

HANDLES_PER_SWEEP = 500  # on average


class Handle:
    """Like a weak reference, but also for a list or a dict, which it keeps until `Handles.sweep` finds it unused."""

    __slots__ = ("_kept", "_weak", "first_values")

    def __init__(self, value: object) -> None:
        self._weak = weakref.ref(value) if type(value).__weakrefoffset__ else None
        self._kept = value if self._weak is None else None
        self.first_values: list[object] = []  # of a loop's data, as one item (_models/loops/shared_data.py)

    def get(self) -> object:
        return self._kept if self._weak is None else self._weak()

    def count_references(self) -> int:
        return sys.getrefcount(self._kept)

    def release_if_unused(self) -> bool:
        is_unused = self.count_references() <= _OWN_REFERENCES if self._weak is None else self._weak() is None
        if is_unused:
            self._kept = None
            self.first_values = []
        return is_unused


_OWN_REFERENCES = Handle([]).count_references()


class Handles:
    """One handle for each object. Callers hold the tracker's lock."""

    def __init__(self) -> None:
        self._by_id: dict[int, Handle] = {}
        self._skipped = 0

    def find(self, value: object) -> Handle:
        handle = self._by_id.get(id(value))
        if handle is None or handle.get() is not value:
            handle = self._by_id[id(value)] = Handle(value)
        return handle

    def sweep(self) -> None:
        """Release the objects that nothing else refers to. The more are in use, the more sweeps are skipped."""
        self._skipped += 1
        if self._skipped * HANDLES_PER_SWEEP < len(self._by_id):
            return
        self._skipped = 0
        # Releasing one object can leave those inside it unused.
        while unused := [key for key, each in self._by_id.items() if each.release_if_unused()]:
            for key in unused:
                del self._by_id[key]
