"""Handles stop signals in an event loop, so that a signal and its copies are one request.

The loop may be blocked between a signal and its copy. So the window for copies does not end by the clock alone, but
only when the loop has also read the signals that were waiting.
"""

from __future__ import annotations

import asyncio
import signal
from collections.abc import Callable, Collection

from tenure._base.stop_window import SAME_STOP_S

POLL_S = 0.005


class StopSignals:
    """A context manager that calls ``on_request`` once per request. The process must exit after the block."""

    def __init__(self, numbers: Collection[signal.Signals], on_request: Callable[[signal.Signals], object]) -> None:
        self._on_request = on_request
        self._numbers = numbers
        self._loop = asyncio.get_running_loop()
        self._expects_copies = False
        self._has_request = False

    def __enter__(self) -> None:
        for number in self._numbers:
            self._loop.add_signal_handler(number, self._on_signal, number)

    def __exit__(self, *_: object) -> None:
        # Closing the loop would restore the default action, and a late copy would then kill the process.
        if self._has_request:
            for number in self._numbers:
                self._loop.remove_signal_handler(number)
                signal.signal(number, signal.SIG_IGN)

    def _on_signal(self, number: signal.Signals) -> None:
        if not self._expects_copies:
            self._expects_copies = True
            self._has_request = True
            self._loop.call_later(SAME_STOP_S, self._loop.call_later, POLL_S, self._end_window)
            self._on_request(number)

    def _end_window(self) -> None:
        self._expects_copies = False


def list_sidecar_signals() -> list[signal.Signals]:
    """Return the signals that stop a sidecar. SIGHUP means that its terminal was closed, which nohup ignores."""
    hangup = [] if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN else [signal.SIGHUP]
    return [signal.SIGTERM, signal.SIGINT, *hangup]
