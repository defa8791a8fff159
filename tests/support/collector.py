"""Keeps Python's garbage collector from slowing the tests down.

Collecting the tests creates millions of objects that live until the end. By default, Python scans them again and again.
"""

import gc

# The number of new objects after which the collector runs. Python's default is 700 or 2,000.
ALLOCATIONS_PER_PASS = 50_000


def pytest_sessionstart():
    gc.set_threshold(ALLOCATIONS_PER_PASS)


def pytest_collection_finish():
    gc.collect()
    gc.freeze()
