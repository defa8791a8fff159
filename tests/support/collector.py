"""Keeps Python's garbage collector from slowing the tests down, and from failing them.

Collecting the tests creates millions of objects that live until the end. By default, Python scans them again and again.
"""

import gc

import pytest

# The number of new objects after which the collector runs. Python's default is 700 or 2,000.
ALLOCATIONS_PER_PASS = 50_000


def pytest_sessionstart():
    gc.set_threshold(ALLOCATIONS_PER_PASS)


def pytest_collection_finish():
    gc.collect()
    gc.freeze()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_call():
    """Postpone a collection until the test has ended, unless it creates over ALLOCATIONS_PER_PASS objects.

    Some tests fill the stack on purpose. A finalizer of an earlier test's object would then raise RecursionError.
    """
    gc.set_threshold(2 * ALLOCATIONS_PER_PASS)
    try:
        return (yield)
    finally:
        gc.set_threshold(ALLOCATIONS_PER_PASS)
