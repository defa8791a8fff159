"""Finished work must be freed at once. A reference cycle keeps payloads and results until Python searches all of the
program's memory, and makes it search more often."""

import gc
from collections import Counter
from contextlib import contextmanager
from types import FunctionType


@contextmanager
def no_garbage(package):
    """Fails if the block leaves an object or a function of the package that only the garbage collector can free."""
    gc.collect()
    gc.set_debug(gc.DEBUG_SAVEALL)
    try:
        yield
        gc.collect()
        kinds = [each if isinstance(each, FunctionType) else type(each) for each in gc.garbage]
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
    left = Counter(kind.__qualname__ for kind in kinds if str(kind.__module__).startswith(f"{package}."))
    assert not left, left
