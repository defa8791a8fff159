"""Shortens a traceback of Python or Node to the user's frames and its error."""

from __future__ import annotations

import re
from typing import NamedTuple

from tenure.v1 import job_pb2, story_pb2

from sidecar.core.jobs.reasons import EndCause
from sidecar.story.periods import ENDS
from sidecar.text.brief_errors import shorten
from sidecar.text.frozen.stored import without_code

FRAMES_MAX = 4
ERRORS_MAX = 2
STANDARD_LIBRARY = "(standard library)"
_PYTHON_FRAME = re.compile(r'  File "(?P<path>[^"]+)", line (?P<line>\d+), in (?P<function>.+)')
_NODE_FRAME = re.compile(r" +at (?:async )?(?:(?P<function>[^(]+) \()?(?P<path>.+):(?P<line>\d+):\d+\)?")
_CLASS = re.compile(r"(?:[\w<>]+\.)*(\w{1,80})(?:: | \[|\Z)")
_GROUP_MARGIN = re.compile(r"^ +[|+] ")


class _Frame(NamedTuple):
    path: str
    line: str
    function: str

    def __str__(self) -> str:
        place = "/".join(re.split(r"[/\\]", self.path)[-2:])
        return f"{place}:{self.line} in {self.function}" if self.function else f"{place}:{self.line}"


def summarize_failure(story: story_pb2.Story) -> list[str]:
    """Return the short traceback of the failed call. A deferral and a held call are no faults, and have none."""
    call = story.failed_call
    ends = [each.text for each in story.periods if each.kind == story_pb2.PERIOD_KIND_ATTEMPT]
    is_deferred = ends[-1:] == [ENDS[EndCause.DEFERRED]]
    if is_deferred or call.state in (job_pb2.CALL_STATE_DEFERRED, job_pb2.CALL_STATE_HELD):
        return []
    return summarize(call.traceback, call.name)


def name_error(call: job_pb2.Call) -> str:
    """Return a failed call's class of error with the user's file and line, or "" if it has no traceback."""
    frames, errors = _read(call.traceback)
    found = _CLASS.match(errors[0]) if frames and errors else None
    place = [each._replace(function="") for each in _select_own(frames, call.name)][-1:]
    return " at ".join((found[1], *map(str, place))) if found else ""


def summarize(traceback: str, function: str = "") -> list[str]:
    """Return the user's frames, outermost first, and then the error. ``function`` names one of the user's functions."""
    frames, errors = _read(traceback)
    own = list(dict.fromkeys(map(str, _select_own(frames, function))))
    if len(own) > FRAMES_MAX:
        own = [f"{own[0]}, then {len(own) - FRAMES_MAX} more", *own[1 - FRAMES_MAX :]]
    errors = list(dict.fromkeys(shorten(without_code(each)) for each in errors))
    if len(errors) > ERRORS_MAX:
        errors[ERRORS_MAX - 1] += f" (and {len(errors) - ERRORS_MAX} more)"
    return own + errors[:ERRORS_MAX]


def _read(traceback: str) -> tuple[list[_Frame], list[str]]:
    lines = traceback.rstrip().splitlines()
    frames, errors = _read_python(lines)
    if not frames:
        frames = [_read_frame(found) for line in reversed(lines) if (found := _NODE_FRAME.fullmatch(line))]
        root_cause = [line for line in lines if line.startswith("Caused by: ")][-1:]
        errors = lines[:1] + root_cause if frames else lines[-1:]
    return frames, errors


def _read_frame(found: re.Match[str]) -> _Frame:
    return _Frame(found["path"], found["line"], found["function"] or "")


def _read_python(lines: list[str]) -> tuple[list[_Frame], list[str]]:
    """Return the frames from the handler down to the first cause, and the last error, or those of the last group."""
    frames: list[_Frame] = []
    errors: list[str] = []
    insert_at = 0
    awaits_error = False
    for raw in lines:
        line = _GROUP_MARGIN.sub("", raw)
        if found := _PYTHON_FRAME.fullmatch(line):
            frames.insert(insert_at, _read_frame(found))
            insert_at += 1
            awaits_error = True
        elif line.startswith(("The above exception was", "During handling of the above")):
            if line == raw:  # The chain is not inside a group.
                insert_at = 0
                errors.clear()
            del errors[-1:]
            awaits_error = True
        elif line.endswith("(most recent call last):") or re.fullmatch(r" +[+-]+ \d+ -+", line):
            awaits_error = True
        elif awaits_error and line[:1].strip():
            awaits_error = False
            if not re.search(r"\(\d+ sub-exceptions?\)$", line):
                errors.append(line)
    return frames, errors


def _package_of(path: str) -> str:
    """Return the installed package of Python or Node that a file belongs to, or "" if it is not installed."""
    path = path.replace("\\", "/")
    if installed := re.findall(r"(?:site-packages|dist-packages|node_modules)/((?:@[^/]+/)?[^/]+)", path):
        return str(installed[-1])
    return STANDARD_LIBRARY if re.search(r"^node:|^<frozen |/lib(64)?/python3[.\dt]*/", path) else ""


def _select_own(frames: list[_Frame], function: str) -> list[_Frame]:
    """Drop the frames of libraries. An installed application is known by its handler, and by ``function``."""
    placed = [(each, package) for each in frames if (package := _package_of(each.path)) != STANDARD_LIBRARY]
    named = {package for each, package in placed if function and each.function == function}
    own = {""} if "" in named else {"", *named}  # A library can have a function of the same name.
    if placed and all(package for _, package in placed):
        own.add(placed[0][1])
    return [each for each, package in placed if package in own]
