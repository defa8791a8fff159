"""Reports whether a replica waits, leads or serves.

Each report is logged at level INFO. Under `Agent.run`, a program that has not configured logging gets the changes on
standard error instead. No handler is added and no level is set, so the program can still configure logging at any time.
"""

from __future__ import annotations

import logging

from tenure._base.runtime.mailbox import Dispatcher

log = logging.getLogger("tenure")


class StatusLog:
    def __init__(self, writer: Dispatcher) -> None:
        self.prints = False
        self._writer = writer
        self._latest: dict[object, str] = {}

    def report(self, subject: object, message: str, *arguments: object) -> None:
        """Report the state of a leader or a worker. Runs on the I/O thread."""
        log.info(message, *arguments, stacklevel=2)
        text = message % arguments
        if self.prints and self._latest.get(subject) != text and not _is_logging_configured():
            self._writer.post(_print, text)
        self._latest[subject] = text

    def forget(self, subject: object) -> None:
        """Drop the latest report, because its subject has ended, or a warning has described another state."""
        self._latest.pop(subject, None)


def _is_logging_configured() -> bool:
    has_raised_level = log.level > logging.INFO or logging.root.level > logging.WARNING
    return log.hasHandlers() or has_raised_level or log.disabled or log.manager.disable >= logging.INFO


def _print(text: str) -> None:
    """Write a line through the handler that prints the warnings of a program without handlers."""
    record = log.makeRecord(log.name, logging.INFO, __file__, 0, "tenure: %s", (text,), None)
    if logging.lastResort is not None and log.filter(record):
        logging.lastResort.handle(record)
