"""Keys, error texts and database schemas in the formats of older releases."""

from __future__ import annotations

import logging
from functools import cache

from tenure.v1 import job_pb2

log = logging.getLogger("tenure")

# The characters that can follow an occurrence's idempotency key. Release 0.1.0 used the slash.
KEY_SEPARATORS = "-/"


def old_key(run: job_pb2.Run, suffix: str) -> str:
    """Return an effect's key if its occurrence has the keys of release 0.1.0, and otherwise ""."""
    return f"{run.idempotency_key}/{suffix}" if run.slash_keys or "/" in run.idempotency_key else ""


def is_interrupted(text: str) -> bool:
    """Return whether a permanent failure is really a doubt, which a cluster before 0.3.0 stored with this mark."""
    return text.startswith("interrupted (")


@cache
def warn_of_old_schema() -> None:
    log.warning(
        "the database has the functions of Tenure 0.2.0, which limit the lanes of a transaction and can be unsafe "
        "behind a connection pooler. Update them: tenure postgres install"
    )
