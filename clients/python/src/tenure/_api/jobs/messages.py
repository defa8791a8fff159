"""The wording of errors about job options: keyword names instead of API fields, and no internal traceback."""

from __future__ import annotations

import logging
import re
from functools import lru_cache
from types import TracebackType

from tenure._base import errors
from tenure._base.marks import Mark

log = logging.getLogger("tenure")

WARNINGS_REMEMBERED = 10_000
MISSING_JOB = re.compile(r": there is no job (.+) yet$")
_RENAMED = {
    "timeout_ms": "run_timeout",
    "schedule.cron": "schedule",
    "schedule.interval.every_ms": "schedule",
    "schedule.interval.anchor_wall_ms": "anchor",
    "schedule.once_wall_ms": "schedule",
    "schedule.once_after_ms": "after",
    "schedule.dst": "dst_policy",
    "retry.attempts_max": "attempts_max",
}


def option_of(field: str) -> str:
    """Return the keyword for a field of JobSpec, such as "retry_max" for "retry.max_ms"."""
    field = re.split(r"[\[ ]", field, maxsplit=1)[0]  # "limits[2]" becomes "limits"
    name = _RENAMED.get(field, field).removeprefix("schedule.").replace("retry.", "retry_")
    return name.removesuffix("_ms").removesuffix("_wall")


def reword(message: str, field: str, option: str) -> str:
    """Replace ``field`` by ``option`` in a sidecar's message, and names such as OVERLAP_POLICY_ALLOW by 'allow'."""
    message = message.replace(field, option)
    return re.sub(r"\b(?:[A-Z_]+_POLICY|DELIVERY|JOB_MODE)_([A-Z_]+)\b", lambda found: repr(found[1].lower()), message)


@lru_cache(maxsize=WARNINGS_REMEMBERED)
def log_warning_once(tenant: str, job: str, warning: str) -> None:
    """Log a sidecar's warning about a job. The cache suppresses repeats, and ``tenant`` is only part of its key."""
    # A warning can start with a field, as in "retry.max_ms: ...". Show the keyword argument in its place.
    reworded = re.sub(r"^[\w.]+(?=: )", lambda field: option_of(field[0]), warning)
    log.warning("job %r: %s", job, reworded)


def format_duration(milliseconds: int) -> str:
    """Format a duration in the syntax that the options accept, such as "31d"."""
    if milliseconds == 0:
        return "0s"
    for unit, size in (("d", 86_400_000), ("h", 3_600_000), ("m", 60_000), ("s", 1_000)):
        if milliseconds % size == 0:
            return f"{milliseconds // size}{unit}"
    return f"{milliseconds}ms"


class ShortTraceback:
    """Removes the client's frames from an error about a job option, so that the traceback ends at the caller's line.

    By default, this applies to every TypeError and ValueError. With ``only_rejections``, it applies only to an error
    that rejects a job definition.
    """

    def __init__(self, *, only_rejections: bool = False) -> None:
        self._only_rejections = only_rejections

    def __enter__(self) -> None:
        return None

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        is_rejection = isinstance(error, errors.InvalidArgument) and Mark.ABOUT_OPTION.is_on(error)
        if self._only_rejections and not is_rejection:
            return
        if isinstance(error, (TypeError, ValueError)):
            error.__traceback__ = None
            error.__cause__ = None  # Like ``raise ... from None``, this also hides the context.
