"""Describes a user's exception for a call report. No function here raises, whatever the exception's methods do."""

from __future__ import annotations

import concurrent.futures
import os
import traceback
from contextlib import suppress
from pathlib import Path

from tenure import errors
from tenure._base.raised import first_error
from tenure._base.text import shorten

__all__ = ["describe_error", "format_traceback", "identify_error", "list_causes"]

ERROR_BYTES_MAX = 1_024
TRACEBACK_BYTES_MAX = 8_192
CAUSES_MAX = 100
_INTERNAL_DIRECTORIES = (Path(__file__).parents[1], Path(concurrent.futures.__file__).parent)
_INTERNAL = [f'File "{directory}{os.sep}' for directory in _INTERNAL_DIRECTORIES]


def describe_error(error: BaseException | str) -> str:
    with suppress(Exception):
        return shorten(error if isinstance(error, str) else errors.format_error(error), ERROR_BYTES_MAX)
    return shorten(type(error).__name__, ERROR_BYTES_MAX)


def format_traceback(error: BaseException) -> str:
    """Return the end of a traceback, without Tenure's own frames."""
    with suppress(Exception):
        text = ""
        for part in traceback.format_exception(error):
            if any(marker in part for marker in _INTERNAL):
                continue
            text += part if len(part) < ERROR_BYTES_MAX else f"{part[:ERROR_BYTES_MAX]}...\n"
        return text.encode(errors="replace")[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
    return ""


def identify_error(error: BaseException) -> object:
    """Return a key for an exception. A later one may get the same address, so the key includes where it was raised."""
    places = [(frame.f_code, line) for frame, line in traceback.walk_tb(error.__traceback__)]
    raised_at = places[-1:]  # empty if it was never raised
    return id(error), type(error), *raised_at


def list_causes(error: BaseException) -> list[BaseException]:
    """Return an exception, the members of its groups, and their causes and contexts, outermost first."""
    found = [error]
    for each in found:
        members = each.exceptions if isinstance(each, BaseExceptionGroup) else ()
        cause = first_error(each.__cause__, each.__context__)
        linked = [other for other in (*members, cause) if other is not None]
        # The list grows while it is read. Its limit also ends a cycle of causes.
        found += linked[: CAUSES_MAX - len(found)]
    return found
