"""Recognizes a returned value which shows that the work was not done, such as a generator that nobody has read.

Other iterators, awaitables and context managers do not count. A cursor, a client or an SDK's stream is one too, and
its request has been made.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import dis
from collections.abc import Coroutine
from itertools import islice
from types import AsyncGeneratorType, CoroutineType, FrameType, GeneratorType
from typing import Any

from tenure._base.job_values.parts import SCALARS

GENERATORS = (GeneratorType, AsyncGeneratorType)
FUTURES = (asyncio.Future, concurrent.futures.Future)
# Each result is searched, so the search ends after this many values. It takes the outer ones first.
VALUES_MAX = 200


def find_unfinished(value: object) -> list[object]:
    """Return the unfinished work that a value is, or has in its dicts, lists, tuples and sets."""
    found: list[Any] = [value]
    unfinished: list[object] = []
    for each in found:
        kind = type(each)  # `isinstance` would evaluate a lazy proxy.
        if kind in SCALARS:
            continue
        if kind in (dict, list, tuple, set):
            found.extend(islice(each.values() if kind is dict else each, max(VALUES_MAX - len(found), 0)))
        elif kind.__module__ == "contextlib" and hasattr(each, "gen"):  # such as `agent.run_stream(...)`
            found.append(each.gen)
        elif _is_unfinished(each):
            unfinished.append(each)
    return unfinished


def _is_unfinished(value: Any) -> bool:
    kind = type(value)
    if kind in (CoroutineType, *GENERATORS):
        return _frame_of(value) is not None
    if issubclass(kind, FUTURES):
        return not value.done() or value.cancelled() or value.exception() is not None
    return kind in (map, filter, zip, enumerate) or kind.__module__ == "itertools" or issubclass(kind, Coroutine)


def _frame_of(value: object) -> FrameType | None:
    """Return the frame of a coroutine or a generator, or None if it has ended."""
    return getattr(value, "cr_frame", None) or getattr(value, "gi_frame", None) or getattr(value, "ag_frame", None)


def has_started(generator: object) -> bool:
    if (frame := _frame_of(generator)) is None:
        return True
    # Python 3.11 has no function for the state of an async generator. A new one waits before its first RESUME.
    return frame.f_lasti >= next(each.offset for each in dis.get_instructions(frame.f_code) if each.opname == "RESUME")


def explain_unfinished(who: str, work: object) -> str:
    name = getattr(work, "__qualname__", "")
    what = f"{name}(...)" if name else f"an object of type {type(work).__name__}"
    if isinstance(work, FUTURES):
        remedy = "Wait for its result"
    elif isinstance(work, Coroutine):
        remedy = "Write `await` before it"
    else:
        remedy = "Run it to its end, for example by collecting its items in a list"
    return f"{who} returned {what}, whose work has not been done. {remedy}"
