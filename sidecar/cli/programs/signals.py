"""Signal handling for commands that wait and then run a program, so that no signal is missed in either phase.

PID 1 of a container receives only the signals that it handles. So a handler is always installed: by
``install_exit_handlers`` until the event loop runs, and by ``Signals`` afterwards.
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Callable, Collection
from contextlib import ExitStack
from types import TracebackType

STOP_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP)
# Time allowed for final cleanup after a stop signal. Together with the command's other shutdown timeouts, it must stay
# well below the 30 s after which Kubernetes kills the process.
CLEANUP_S = 5.0


class Signals:
    """A context manager that cancels the current task on the first signal, and exits with 128 + the signal number.

    Once a program is running, ``forward_to`` redirects signals to a callback. Signals that were ignored at startup
    (nohup) stay ignored.

    Each group in ``stops`` lists signals that mean the same, and its repeats within half a second are dropped. Each
    signal in ``others`` is always delivered.
    """

    def __init__(self, *stops: Collection[signal.Signals], others: Collection[signal.Signals] = ()) -> None:
        self._stops = stops
        self._others = others
        self._cleanup = ExitStack()
        self._loop = asyncio.get_running_loop()
        self._task = asyncio.current_task()
        self._first: int | None = None
        self._handler: Callable[[signal.Signals], None] = self._end

    def __enter__(self) -> Signals:
        from sidecar.host.stop_signals import StopSignals  # --help does not load the client.

        for group in self._stops:
            self._cleanup.enter_context(StopSignals(_without_ignored(group), self._dispatch))
        for number in _without_ignored(self._others):
            self._loop.add_signal_handler(number, self._dispatch, number)
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        """Exit with 128 + the signal number if a signal arrived.

        No later signal is needed to end the process, because the remaining cleanup has a time limit.
        """
        self._cleanup.close()
        if self._first is not None:
            raise SystemExit(128 + self._first) from None

    def forward_to(self, handler: Callable[[signal.Signals], None]) -> None:
        self._handler = handler

    def end_within(self, seconds: float, number: int) -> None:
        """Force the process to exit after ``seconds``. The guard processes then kill any remaining children."""
        self._loop.call_later(seconds, force_exit, number)

    def _dispatch(self, number: signal.Signals) -> None:
        self._handler(number)

    def _end(self, number: signal.Signals) -> None:
        """Cancel the task on the first signal, and limit the time for its cleanup. Ignore later signals."""
        if self._first is None and self._task is not None:
            self._first = number
            self.end_within(CLEANUP_S, number)
            self._task.cancel()


def _without_ignored(numbers: Collection[signal.Signals]) -> list[signal.Signals]:
    return [each for each in numbers if signal.getsignal(each) is not signal.SIG_IGN]


def force_exit(number: int) -> None:
    from sidecar.cli.terminal.outlet import standard_error

    standard_error().write(b"tenure: shutdown timed out; killing the remaining processes\n")
    standard_error().drain(1)
    os._exit(128 + number)
