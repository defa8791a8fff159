"""Handles exceptions without testing their truth.

An exception is falsy if its class says so, as an empty collection of errors does. `or`, `if`, `logging` and
`concurrent.futures` then take it for no exception at all.
"""

from __future__ import annotations

from concurrent.futures import Future
from types import TracebackType
from typing import TypeVar

T = TypeVar("T")


def first_error(*candidates: BaseException | None) -> BaseException | None:
    """Return the first candidate that is not None."""
    return next((each for each in candidates if each is not None), None)


def result_of(future: Future[T], timeout: float | None = None) -> T:
    """Wait for a future, and return its result or raise its exception."""
    error = future.exception(timeout)
    if error is not None:
        raise error
    return future.result()


def as_exc_info(error: BaseException) -> tuple[type[BaseException], BaseException, TracebackType | None]:
    """Return the ``exc_info`` with which a logger shows an exception."""
    return type(error), error, error.__traceback__
