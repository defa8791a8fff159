"""Names the line from which a step is called. Like a location, it only tells identical steps apart."""

from __future__ import annotations

import functools
import sys
from types import CodeType
from typing import NamedTuple

from tenure._durable.calls import call_id


class Site(NamedTuple):
    code: CodeType
    line: int

    def __str__(self) -> str:
        """Return "FUNCTION.LINE". Both parts stay if the function moves, and the first one changes with its text."""
        return f"{_digest(self.code.co_qualname, self.code.co_linetable)}.{self.line - self.code.co_firstlineno}"


def find_site() -> Site:
    """Return the site from which the caller of this function was called."""
    wrapper = sys._getframe(1)
    frame = wrapper.f_back or wrapper
    return Site(frame.f_code, frame.f_lineno or 0)


def function_of(site: str) -> str:
    return site.partition(".")[0]


@functools.lru_cache(maxsize=1_024)
def _digest(name: str, line_table: bytes) -> str:
    return call_id(f"{name} {line_table.hex()}")[:8]
