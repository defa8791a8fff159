"""Lets the timers of Python's replay expire at once, as if every other task were too slow for them.

That may cause holds, but no success with an unreached effect.
"""

from __future__ import annotations

import math
from collections.abc import Iterator
from contextlib import contextmanager
from unittest import mock

from tenure._durable import order
from tenure._durable.path import Path
from tenure._jobs.waits import Wait

try:
    from tenure._durable import journaled_calls
except ImportError:  # released.py runs this file with the client of 0.7.0.
    from tenure._durable import passages as journaled_calls  # type: ignore[attr-defined,no-redef]


async def _skip(*_: object) -> None:
    pass


@contextmanager
def disable_waits() -> Iterator[None]:
    with (
        mock.patch.object(order.Order, "_patience_s", lambda *_: 0.0),  # for the recorded order
        mock.patch.multiple(order, HANDOVERS_S=0.0, HANDOVER_ITERATIONS=0),  # for a task to use its outcome
        mock.patch.object(journaled_calls, "CANCEL_MARGIN_S", -math.inf),  # for the handler's timeout
        mock.patch.object(Path, "_wait_for_replays", _skip),  # before a new effect
        mock.patch.object(Path, "_is_quiet", lambda *_: True),  # before a request for approval
        mock.patch.object(Wait, "may_go_on", lambda *_: False),  # for slow steps
    ):
        yield
