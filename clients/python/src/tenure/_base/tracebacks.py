"""Describes a user's exception for a call report. No function here raises, whatever the exception's methods do."""

from __future__ import annotations

import concurrent.futures
import os
import traceback
import weakref
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tenure._base import errors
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


@dataclass(frozen=True, slots=True)
class _Identity:
    address: int
    witness: object = field(compare=False)  # While the key holds this object, no other can get its address.


def identify_error(error: BaseException) -> object:
    """Return a key that no other exception gets, and that keeps neither the exception nor its frames alive.

    The exception's own address would not do, because a later one often gets the same.
    """
    witness: object
    try:
        witness = weakref.ref(error)  # This returns the existing reference, if there is one.
    except TypeError:  # Built-in exceptions have no weak references, and their dict is normally empty.
        witness = object.__getattribute__(error, "__dict__")
    return _Identity(id(witness), witness)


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
