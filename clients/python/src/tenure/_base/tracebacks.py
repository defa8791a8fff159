"""Describes a user's exception for a call report. No function here raises, whatever the exception's methods do."""

from __future__ import annotations

import concurrent.futures
import os
import re
import traceback
import weakref
from collections import Counter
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
STANDARD_LIBRARY = "(standard library)"
_INTERNAL_DIRECTORIES = (Path(__file__).parents[1], Path(concurrent.futures.__file__).parent)
_INTERNAL = [f'File "{directory}{os.sep}' for directory in _INTERNAL_DIRECTORIES]


def describe_error(error: BaseException | str) -> str:
    with suppress(Exception):
        return shorten(error if isinstance(error, str) else errors.format_error(error), ERROR_BYTES_MAX)
    return shorten(type(error).__name__, ERROR_BYTES_MAX)


def _package_of(path: str) -> str:
    """Return the installed package that a file belongs to, or "" if it is not installed."""
    path = path.replace("\\", "/")
    if installed := re.findall(r"(?:site-packages|dist-packages)/([^/]+)", path):
        return str(installed[-1])
    return STANDARD_LIBRARY if re.search(r"^<frozen |/lib(64)?/python3[.\dt]*/", path) else ""


def format_traceback(error: BaseException) -> str:
    """Return a traceback without Tenure's own frames. If it is too long, the frames of libraries go first."""
    with suppress(Exception):
        parts = [
            part if len(part) < ERROR_BYTES_MAX else f"{part[:ERROR_BYTES_MAX]}...\n"
            for part in traceback.format_exception(error)
            if not _is_internal(part)
        ]
        text = "".join(_drop_frames(parts, _find_application(error)))
        return text.encode(errors="replace")[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
    return ""


def _is_internal(part: str) -> bool:
    return any(marker in part for marker in _INTERNAL)


def _find_application(error: BaseException) -> str:
    """Return the package of the function that Tenure has called. It can be installed like a library."""
    paths = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
    packages = (_package_of(path) for path in paths if not _is_internal(f'File "{path}'))
    return next((each for each in packages if each != STANDARD_LIBRARY), "")


def _drop_frames(parts: list[str], application: str) -> list[str]:
    """Drop frames until the parts fit. Start with the library that has the most, and end with the user's."""
    sizes = [len(part.encode(errors="replace")) for part in parts]
    if sum(sizes) <= TRACEBACK_BYTES_MAX:
        return parts
    note = "(some frames are omitted)\n"
    excess = sum(sizes) + len(note) - TRACEBACK_BYTES_MAX
    frames = (re.match(r'[ |]+File "([^"]+)"', part) for part in parts)
    packages = {at: _package_of(found[1]) for at, found in enumerate(frames) if found}
    counts = Counter(packages.values())
    kept = dict(enumerate(parts))
    for at in sorted(packages, key=lambda at: (not packages[at], packages[at] == application, -counts[packages[at]])):
        if excess > 0:
            excess -= sizes[at]
            del kept[at]
    return [note, *kept.values()]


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
