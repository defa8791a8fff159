"""Helpers for tests that send more than one stop signal."""

from __future__ import annotations

import signal
import subprocess
from typing import Any

from tenure._base.stop_window import StopWindow

from tests.support.waiting import eventually

# Code after which every repeat is a copy, however slow the machine is.
ENDLESS_WINDOW = "import sidecar.host.stop_signals; sidecar.host.stop_signals.SAME_STOP_S = 3600"


async def outlast_stop_window() -> None:
    """Wait until a Python client that has already handled a signal takes the next for a new request."""
    window = StopWindow()
    window.open()
    await eventually(window.open)


async def signal_until_exit(process: subprocess.Popen[Any], number: signal.Signals) -> None:
    """Repeat a signal until a ``tenure`` command has taken one for a second request, and has exited."""

    def has_exited() -> bool:
        process.send_signal(number)
        return process.poll() is not None

    await eventually(has_exited, 60, poll_s=0.1)
