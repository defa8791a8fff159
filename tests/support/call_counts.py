"""Counts function calls and executed lines. Unlike a time, their number does not depend on the machine."""

from __future__ import annotations

import gc
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import FrameType
from typing import Any


@contextmanager
def counting_calls() -> Iterator[Counter[str]]:
    """Count this thread's calls of Python and C functions, by their names."""
    calls = Counter[str]()

    def note(frame: FrameType, event: str, function: Any) -> None:
        if event in ("call", "c_call"):
            calls[frame.f_code.co_qualname if event == "call" else function.__qualname__] += 1

    before = sys.getprofile()
    was_collecting = gc.isenabled()
    gc.disable()  # A collection would run the finalizers of other tests' objects.
    sys.setprofile(note)
    try:
        yield calls
    finally:
        sys.setprofile(before)
        if was_collecting:
            gc.enable()


def count_lines(work: Callable[[], object], directory: str = "") -> int:
    """Count the lines that ``work`` executes, by default in all files."""
    lines = 0

    def trace(*_: object) -> Any:
        nonlocal lines
        lines += 1
        return trace

    before = sys.gettrace()
    sys.settrace(lambda frame, *_: trace() if directory in frame.f_code.co_filename else None)
    try:
        work()
    finally:
        sys.settrace(before)
    return lines
