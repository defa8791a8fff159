"""Interrupts a handler at the moment when it changes a plain list or a fake service.

These objects cannot be wrapped, so a profile function (``sys.setprofile``) watches the handler's calls. The profile
function is installed only in scenarios that plan an interruption at such a change. The profile function is
removed as soon as the interruption has happened.
"""

from __future__ import annotations

import dis
import functools
import sys
import sysconfig
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path
from types import FrameType
from typing import Any

_LIBRARIES = (
    "<frozen",
    str(Path(__file__).parents[2] / "_")[:-1],  # Tenure's own directory, with a trailing separator
    *(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib")),
)
_RETURNS = {code for name, code in dis.opmap.items() if name in ("RETURN_VALUE", "RETURN_CONST")}
_ADDING = ("append", "extend", "insert")


@functools.cache
def is_user_file(path: str) -> bool:
    return not path.startswith(_LIBRARIES)


def _is_user_code(frame: FrameType | None) -> bool:
    return frame is not None and is_user_file(frame.f_code.co_filename)


class Tripwire:
    """Calls ``before`` when a watched list is about to grow, and ``after`` when a call in user code returns."""

    def __init__(self, lists: Mapping[int, str], before: Callable[[str], None], after: Callable[[], None]) -> None:
        self._lists = lists
        self._before = before
        self._after = after
        self.armed = False

    def install(self) -> None:
        """Watch the current thread, if the tripwire is armed."""
        if self.armed:
            sys.setprofile(self._profile)

    @contextmanager
    def watch_thread(self) -> Iterator[None]:
        """Watch the current thread for the duration of the block."""
        previous = sys.getprofile()
        self.install()
        try:
            yield
        finally:
            if sys.getprofile() is not previous:
                # Restore the previous profile function only if it is callable. In Python 3.11, cProfile registers an
                # object that is not.
                sys.setprofile(previous if callable(previous) else None)

    def _profile(self, frame: FrameType, event: str, argument: Any) -> None:
        """Handle an event of ``sys.setprofile``. For a "c_" event, ``argument`` is the built-in function."""
        if event == "call":
            return
        if not self.armed:
            sys.setprofile(None)
        elif event == "return":
            # Python also sends a "return" event when a coroutine is suspended or a function raises. Check the last
            # opcode, to react only to real returns.
            involves_user_code = _is_user_code(frame) or _is_user_code(frame.f_back)
            if involves_user_code and frame.f_code.co_code[frame.f_lasti] in _RETURNS:
                self._after()
        elif id(getattr(argument, "__self__", None)) in self._lists and argument.__name__ in _ADDING:
            # A method such as ``append`` is called on a watched list.
            if event == "c_call":
                self._before(self._lists[id(argument.__self__)])
            elif event == "c_return":
                self._after()
        elif event == "c_return" and _is_user_code(frame):  # Any other built-in may have changed a fake service.
            self._after()
