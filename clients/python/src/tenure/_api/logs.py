"""Adds the current run to the application's own log records. Tenure stores no logs."""

from __future__ import annotations

import functools
import logging
from typing import Any

from tenure._api.run import current

OUTSIDE_A_RUN = {"tenure_job": "-", "tenure_occurrence": "-", "tenure_attempt": 0}


def log_fields() -> dict[str, str | int]:
    """Return ``tenure_job``, ``tenure_occurrence`` and ``tenure_attempt`` of the current run, or {} outside a run.

    The occurrence is its due time in UTC. A sequence number other than 0 follows after ``#``.

    For structlog, add the processor ``lambda logger, method, event: event | tenure.log_fields()``.
    """
    if (run := current.get(None)) is None:
        return {}
    due = run.due.isoformat(timespec="milliseconds").replace("+00:00", "Z")
    occurrence = f"{due}#{run.sequence}" if run.sequence else due
    return {"tenure_job": run.job, "tenure_occurrence": occurrence, "tenure_attempt": run.attempt}


def add_log_fields() -> None:
    """Add the fields of `log_fields` to all records of the ``logging`` module. Outside a run, they are "-" and 0."""
    factory = logging.getLogRecordFactory()
    is_installed = getattr(factory, "func", None) is _make_record  # `func` is the function of the partial below
    if not is_installed:
        logging.setLogRecordFactory(functools.partial(_make_record, factory))


def _make_record(factory: Any, /, *args: Any, **kwargs: Any) -> logging.LogRecord:
    record: logging.LogRecord = factory(*args, **kwargs)
    record.__dict__.update(log_fields() or OUTSIDE_A_RUN)
    return record
