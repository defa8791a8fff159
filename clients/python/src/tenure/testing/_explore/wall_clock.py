"""Moves the wall clock that a handler sees, so that each attempt starts in another minute, hour and day.

Only code that runs in the context of a simulated attempt sees the moved time. Tenure's deadlines use other clocks.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from datetime import UTC, date, datetime
from types import ModuleType

from tenure._base.runtime.host_process.builtin_classes import replace_builtin_method
from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure.testing._explore.tripwire import is_user_file

BETWEEN_ATTEMPTS_S = 86_400 + 3_600 + 60 + 1

ahead_s: ContextVar[int] = ContextVar("tenure_explore_ahead_s", default=0)
pass_to_thread_pools(ahead_s)

_time = time.time
_time_ns = time.time_ns
_localtime = time.localtime
_gmtime = time.gmtime
_strftime = time.strftime


def _now(given: float | None = None) -> float:
    return _time() + ahead_s.get() if given is None else given


_FUNCTIONS: dict[int, Callable[..., object]] = {
    id(_time): _now,
    id(_time_ns): lambda: _time_ns() + ahead_s.get() * 10**9,
    id(_localtime): lambda seconds=None: _localtime(_now(seconds)),
    id(_gmtime): lambda seconds=None: _gmtime(_now(seconds)),
    id(_strftime): lambda form, moment=None: _strftime(form, moment or _localtime(_now())),
}
_METHODS: list[tuple[type, str, Callable[..., object]]] = [
    (date, "today", lambda kind: kind.fromtimestamp(_now())),
    (datetime, "now", lambda kind, tz=None: kind.fromtimestamp(_now(), tz)),
    (datetime, "utcnow", lambda kind: kind.fromtimestamp(_now(), UTC).replace(tzinfo=None)),
]


@contextmanager
def movable() -> Iterator[None]:
    """Make the functions that tell the time follow ``ahead_s`` during the block."""
    # The user's modules have their own references after `from time import time`.
    modules = [time, *_list_user_modules()]
    with ExitStack() as stack:
        for module in modules:
            for name, value in list(vars(module).items()):
                if id(value) in _FUNCTIONS:
                    stack.callback(setattr, module, name, value)
                    # With `staticmethod`, the replacement gets no `self` if a class stores it, just like a built-in.
                    setattr(module, name, staticmethod(_FUNCTIONS[id(value)]))
        for kind, name, method in _METHODS:
            stack.callback(replace_builtin_method, kind, name, vars(kind)[name])
            replace_builtin_method(kind, name, classmethod(method))
        yield


def _list_user_modules() -> list[ModuleType]:
    modules = []
    for module in list(sys.modules.values()):
        file = getattr(module, "__dict__", {}).get("__file__")
        if isinstance(file, str) and is_user_file(file):
            modules.append(module)
    return modules
