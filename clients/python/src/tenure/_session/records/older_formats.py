"""Keys, error texts and database schemas in the formats of older releases."""

from __future__ import annotations

import logging
from collections.abc import Mapping
from functools import cache

from tenure._base import errors
from tenure.v1 import job_pb2

__all__ = ["KEY_SEPARATORS", "cancelled_error", "is_interrupted", "mark_interrupted", "old_key", "warn_of_old_schema"]

log = logging.getLogger("tenure")

# The characters that can follow an occurrence's idempotency key. Release 0.1.0 used the slash.
KEY_SEPARATORS = "-/"
INTERRUPTED = "interrupted"
CANCELLED = tuple(f"{INTERRUPTED} ({name}" for name in ("CancelledError", "KeyboardInterrupt", "SystemExit"))


class _Interrupted(errors.RecordUnknown, errors.RecordFailed):
    """An effect is in doubt after a cancellation. Programs written for 0.2.0 catch this as RecordFailed."""


def old_key(run: job_pb2.Run, suffix: str) -> str:
    """Return an effect's key if its occurrence has the keys of release 0.1.0, and otherwise ""."""
    return f"{run.idempotency_key}/{suffix}" if run.slash_keys or "/" in run.idempotency_key else ""


def mark_interrupted(text: str) -> str:
    """Mark the error text of an effect that may have happened.

    A cluster before 0.3.0 stored such an effect as a permanent failure, which only the mark shows to be in doubt.
    """
    return f"{INTERRUPTED} ({text})"


def is_interrupted(text: str) -> bool:
    return text.startswith(f"{INTERRUPTED} (")


def cancelled_error(text: str, where: str, facts: Mapping[str, str]) -> errors.RecordUnknown | None:
    """Return the error for an effect in doubt if its stored text shows that it was cancelled."""
    message = f"{where} was {text}, so it may have taken effect. Settle it with `tenure dedup resolve`"
    return _Interrupted(message, reason="RECORD_UNKNOWN", facts=facts) if text.startswith(CANCELLED) else None


@cache
def warn_of_old_schema() -> None:
    log.warning(
        "the database has the functions of Tenure 0.2.0, which limit the lanes of a transaction and can be unsafe "
        "behind a connection pooler. Update them: tenure postgres install"
    )
