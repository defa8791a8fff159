"""Structured logging to standard error, as JSON lines or human-readable text.

This module builds on the standard ``logging`` package, so messages from asyncio and gRPC get the same format. Repeated
warnings and errors are rate-limited. When such a message is next logged, it reports how many repeats were dropped.
"""

from __future__ import annotations

import json
import logging
import sys
import time
from collections import OrderedDict
from collections.abc import Callable, MutableMapping
from datetime import UTC, datetime
from typing import Any, TextIO

from tenure._base.escaping import escape_lines, one_line

WINDOW_S = 10.0
BURST = 5
KEYS_MAX = 1_000
# These loggers are noisy at level "info" and report nothing that an operator needs.
QUIET = ("asyncio", "grpc", "grpc._cython")

_COLOURS = {"info": "32", "warning": "33", "error": "31", "critical": "31;1"}
_LOGGING_KEYWORDS = ("exc_info", "extra", "stack_info", "stacklevel")


class Log(logging.LoggerAdapter[logging.Logger]):
    """A logger that turns keyword arguments into fields: ``Log("tenure.server").info("serving", port=7)``."""

    def __init__(self, name: str) -> None:
        super().__init__(logging.getLogger(name))

    def process(self, msg: Any, kwargs: MutableMapping[str, Any]) -> tuple[Any, MutableMapping[str, Any]]:
        """Move the keyword arguments that ``logging`` does not know into the record's ``facts``."""
        facts = {name: value for name, value in kwargs.items() if name not in _LOGGING_KEYWORDS}
        options = {name: value for name, value in kwargs.items() if name in _LOGGING_KEYWORDS}
        options["extra"] = {"facts": facts}
        return msg, options


class RateLimit(logging.Filter):
    """A filter that passes at most ``BURST`` identical warnings or errors per window.

    Messages are identical if they have the same logger, level and format string.
    """

    def __init__(self, now_s: Callable[[], float] = time.monotonic) -> None:
        super().__init__()
        self._now_s = now_s
        self._windows: OrderedDict[tuple[str, int, str], tuple[float, int]] = OrderedDict()

    def filter(self, record: logging.LogRecord) -> bool:
        """Return False to drop the record. A window's first record reports how many the last window dropped."""
        if record.levelno < logging.WARNING:
            return True
        key = (record.name, record.levelno, str(record.msg))
        now_s = self._now_s()
        # Remove the key and insert it again, so that the least recently used key is evicted first.
        start_s, count = self._windows.pop(key, (now_s, 0))
        left_out = 0
        if now_s - start_s >= WINDOW_S:
            # Start a new window. The last one logged its first BURST records, and dropped the rest.
            left_out = max(0, count - BURST)
            start_s = now_s
            count = 0
        self._windows[key] = (start_s, count + 1)
        if len(self._windows) > KEYS_MAX:
            self._windows.popitem(last=False)
        if left_out:
            record.facts = {**getattr(record, "facts", {}), "left_out": left_out}
        return count < BURST


class _Json(logging.Formatter):
    def format(self, record: logging.LogRecord) -> str:
        line = {"timestamp": _format_timestamp(record), "level": record.levelname.lower(), "logger": record.name}
        line |= {"event": record.getMessage(), **getattr(record, "facts", {})}
        if record.exc_info:
            line["exception"] = self.formatException(record.exc_info)
        return json.dumps(line, default=repr)


class _Console(logging.Formatter):
    def __init__(self, *, colours: bool) -> None:
        super().__init__()
        self._colours = colours

    def format(self, record: logging.LogRecord) -> str:
        level = record.levelname.lower()
        label = f"\033[{_COLOURS.get(level, '2')}m{level:8}\033[0m" if self._colours else f"{level:8}"
        facts = "".join(f" {name}={value}" for name, value in getattr(record, "facts", {}).items())
        line = f"{_format_timestamp(record)} {label} {record.name}: {one_line(record.getMessage() + facts)}"
        if record.exc_info:
            line += "\n" + escape_lines("  | " + self.formatException(record.exc_info))
        return line


def _format_timestamp(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _is_actionable(record: logging.LogRecord) -> bool:
    """Return False for gRPC's report that it could not respond, which only means that the call had just ended."""
    error = record.exc_info[1] if record.exc_info else None
    return not (record.name.startswith("grpc.") and type(error).__name__ == "ExecuteBatchError")


def configure(level: str, form: str, stream: TextIO | None = None) -> None:
    """Set up logging, replacing any earlier configuration.

    ``level`` is "debug", "info", "warning" or "error". ``form`` is "json" or "console".
    """
    handler = logging.StreamHandler(stream or sys.stderr)
    handler.setFormatter(_Json() if form == "json" else _Console(colours=handler.stream.isatty()))
    handler.addFilter(_is_actionable)
    handler.addFilter(RateLimit())
    root = logging.getLogger()
    root.handlers[:] = [handler]
    root.setLevel(level.upper())
    for name in QUIET:
        logging.getLogger(name).setLevel(max(logging.WARNING, root.level))
    # Audit messages are written regardless of the configured level.
    logging.getLogger("tenure.audit").setLevel(logging.INFO)
