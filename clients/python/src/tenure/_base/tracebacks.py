"""Describes a user's exception for a call report or the log. Nothing here raises, whatever its methods do."""

from __future__ import annotations

import concurrent.futures
import itertools
import logging
import os
import re
import traceback
import weakref
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

from tenure._base import errors
from tenure._base.escaping import MARK, escape_lines
from tenure._base.raised import first_error
from tenure._base.text import shorten

ERROR_BYTES_MAX = 1_024
CAUSES_MAX = 100
STANDARD_LIBRARY = "(standard library)"
# The log shows at most this many consecutive frames that are not the user's.
FOREIGN_FRAMES_MAX = 3
_CLIENT_LIBRARIES = (STANDARD_LIBRARY, "google", "grpc")
_INTERNAL_DIRECTORIES = (Path(__file__).parents[1], Path(concurrent.futures.__file__).parent)
_INTERNAL = [f'File "{directory}{os.sep}' for directory in _INTERNAL_DIRECTORIES]
_INTERNAL.append("/sidecar/cli/programs/")  # the handler of `tenure worker`


def describe_error(error: BaseException | str) -> str:
    with suppress(Exception):
        return shorten(error if isinstance(error, str) else errors.format_error(error), ERROR_BYTES_MAX)
    return shorten(type(error).__name__, ERROR_BYTES_MAX)


def package_of(path: str) -> str:
    """Return the installed package that a file belongs to, or "" if it is not installed."""
    path = path.replace("\\", "/")
    if installed := re.findall(r"(?:site-packages|dist-packages)/([^/]+)", path):
        return str(installed[-1])
    return STANDARD_LIBRARY if re.search(r"^<frozen |/lib(64)?/python3[.\dt]*/", path) else ""


def is_internal(part: str) -> bool:
    return any(marker in part for marker in _INTERNAL)


def find_application(error: BaseException) -> str:
    """Return the package of the function that Tenure has called. It can be installed like a library."""
    paths = (frame.f_code.co_filename for frame, _ in traceback.walk_tb(error.__traceback__))
    packages = (package_of(path) for path in paths if not is_internal(f'File "{path}'))
    return next((each for each in packages if each != STANDARD_LIBRARY), "")


class TrimmingFilter(logging.Filter):
    """A log filter that shortens the text of a traceback, unless the logger's level is DEBUG.

    The exception and ``exc_info`` stay whole, for the user's code and for error trackers.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        error = record.exc_info[1] if record.exc_info else None
        if error is not None and not record.exc_text and not logging.getLogger(record.name).isEnabledFor(logging.DEBUG):
            with suppress(Exception):
                record.exc_text = escape_lines("  " + MARK + _format_for_log(error))
        return True


def _format_for_log(error: BaseException) -> str:
    """Return the whole messages of an error, its causes and its members, with each distinct trimmed stack once."""
    application = find_application(error)
    whole = traceback.TracebackException.from_exception(error, compact=True)
    pending: list[tuple[BaseException | None, traceback.TracebackException | None]] = [(error, whole)]
    seen = set()
    note = ""
    for each, shown in pending:
        if each is None or shown is None:
            continue
        pending += [(each.__cause__, shown.__cause__), (each.__context__, shown.__context__)]
        if isinstance(each, BaseExceptionGroup):
            pending += zip(each.exceptions, shown.exceptions or (), strict=False)
        frames = _drop_client_frames(each, shown.stack)
        kept = _drop_library_frames(frames, application)
        if len(kept) < len(frames):
            note = "(some frames are omitted; the level DEBUG of the logger 'tenure' shows all)\n"
        places = tuple((frame.filename, frame.lineno) for frame in kept)
        shown.stack[:] = [] if places in seen else kept
        seen.add(places)
    return note + "".join(whole.format())


def _is_client_frame(frame: traceback.FrameSummary) -> bool:
    # The client's wrappers of coroutines inherit methods from collections.abc.
    return is_internal(f'File "{frame.filename}') or (frame.name == "__next__" and "_collections_abc" in frame.filename)


def _drop_client_frames(error: BaseException, frames: list[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Drop Tenure's frames. Keep those in which an unexpected error arose, because it may be a bug of the client."""
    end = len(frames)
    if isinstance(error, Exception) and not isinstance(error, errors.TenureError):
        while end and (_is_client_frame(frames[end - 1]) or package_of(frames[end - 1].filename) in _CLIENT_LIBRARIES):
            end -= 1
    return [frame for frame in frames[:end] if not _is_client_frame(frame)] + frames[end:]


def _drop_library_frames(frames: list[traceback.FrameSummary], application: str) -> list[traceback.FrameSummary]:
    """Cut each long series of foreign frames to the one that was called and the last ones."""

    def find_owner(frame: traceback.FrameSummary) -> str:
        if _is_client_frame(frame):
            return "client"
        package = package_of(frame.filename)
        # An installed application can span several packages, so each then keeps some frames.
        return "" if package in ("", application) else package if application else "libraries"

    kept = []
    for owner, group in itertools.groupby(frames, find_owner):
        series = list(group)
        if owner:
            del series[1 : 1 - FOREIGN_FRAMES_MAX]
        kept += series
    return kept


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
