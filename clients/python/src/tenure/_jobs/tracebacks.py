"""Formats the traceback of a call report. Nothing here raises, whatever an exception's methods do."""

from __future__ import annotations

import re
import traceback
from collections import Counter
from contextlib import suppress
from typing import Any

from tenure._base.tracebacks import ERROR_BYTES_MAX, find_application, is_internal, package_of

TRACEBACK_BYTES_MAX = 8_192


def format_traceback(error: BaseException) -> str:
    """Return a traceback without Tenure's own frames. If it is too long, the frames of libraries go first."""
    with suppress(Exception):
        parts = [
            part if len(part) < ERROR_BYTES_MAX else f"{part[:ERROR_BYTES_MAX]}...\n"
            for part in _list_parts(error)
            if not is_internal(part)
        ]
        text = "".join(_drop_frames(parts, find_application(error)))
        return text.encode(errors="replace")[-TRACEBACK_BYTES_MAX:].decode(errors="ignore")
    return ""


class _CheapStack(traceback.StackSummary):
    """Formatting a frame reads and parses its source, so Tenure's own frames get only a placeholder.

    Removing them instead would change the headings, and which frames count as repeated.
    """

    def format_frame_summary(self, frame_summary: traceback.FrameSummary, **options: Any) -> str:
        place = f'File "{frame_summary.filename}'
        return place if is_internal(place) else super().format_frame_summary(frame_summary, **options)


def _list_parts(error: BaseException) -> list[str]:
    linked = [traceback.TracebackException.from_exception(error, lookup_lines=False, compact=True)]
    for each in linked:
        each.stack = _CheapStack(each.stack)
        linked += filter(None, (each.__cause__, each.__context__, *(each.exceptions or ())))
    return list(linked[0].format())


def _drop_frames(parts: list[str], application: str) -> list[str]:
    """Drop frames until the parts fit. Start with the library that has the most, and end with the user's."""
    sizes = [len(part.encode(errors="replace")) for part in parts]
    if sum(sizes) <= TRACEBACK_BYTES_MAX:
        return parts
    note = "(some frames are omitted)\n"
    excess = sum(sizes) + len(note) - TRACEBACK_BYTES_MAX
    frames = (re.match(r'[ |]+File "([^"]+)"', part) for part in parts)
    packages = {at: package_of(found[1]) for at, found in enumerate(frames) if found}
    counts = Counter(packages.values())
    kept = dict(enumerate(parts))
    for at in sorted(packages, key=lambda at: (not packages[at], packages[at] == application, -counts[packages[at]])):
        if excess > 0:
            excess -= sizes[at]
            del kept[at]
    return [note, *kept.values()]
