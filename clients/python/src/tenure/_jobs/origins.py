"""Remembers how a context descends from its handler, for durable calls that attach after the handler has started."""

from __future__ import annotations

import asyncio
import threading
from collections.abc import Sequence
from contextvars import ContextVar
from dataclasses import dataclass
from typing import Any
from weakref import ref

from tenure._base.runtime.host_process.executors import pass_to_thread_pools


@dataclass(eq=False, slots=True)
class Origin:
    """The handler itself, or a function with ``arguments`` that ``parent`` has given to a thread pool."""

    lock: threading.RLock  # that of the run
    task: ref[object] | None = None
    parent: Origin | None = None
    arguments: Sequence[object] = ()
    submitter: int | None = None
    location: Any = None

    def for_pool(self, arguments: Sequence[object], submitter: int | None) -> Origin:
        return Origin(self.lock, None, self, arguments, submitter)


def _derive(value: Origin, arguments: Sequence[object]) -> object:
    # A plain thread probably waits for the result. An event loop's thread does not.
    return value.for_pool(arguments, threading.get_ident() if asyncio._get_running_loop() is None else None)


# An `Origin`, until _durable/journal/locations.py replaces it with a `TaskLocation`.
current_location: ContextVar[Any] = ContextVar("tenure_location", default=None)
pass_to_thread_pools(current_location, _derive)
