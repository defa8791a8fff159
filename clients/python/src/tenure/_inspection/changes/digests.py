"""Digests of small, public data. They show in another process whether an argument already has a change."""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from datetime import date, time, timedelta
from decimal import Decimal
from enum import Enum
from itertools import islice
from uuid import UUID

from tenure._base.credentials import has_secret
from tenure._inspection.changes.objects import SCALARS, is_secret, list_parts, read_parts

ABSENT = object()  # stands for the value of a field that does not exist
VALUES_MAX = 2_000


def digest_data(value: object) -> str:
    """Return a digest, or "" for a value that is large, secret or no plain data."""
    try:
        words = list(islice(_spell(value), VALUES_MAX + 1))
    except Exception:  # noqa: BLE001  looking must never fail a run
        return ""
    text = " ".join(words)
    return "" if len(words) > VALUES_MAX or has_secret(text) else hashlib.sha256(text.encode()).hexdigest()[:16]


def _spell(value: object) -> Iterator[str]:
    cls = type(value)
    if value is ABSENT:
        yield "absent"
    elif cls in SCALARS or issubclass(cls, date | time | timedelta | Decimal | UUID | Enum):
        yield ascii(value)
    elif cls is set:
        yield ascii(sorted(" ".join(_spell(each)) for each in read_parts(value)))
    elif cls in (list, tuple, dict):
        parts = read_parts(value)
        yield f"{cls.__name__} of {len(parts)}"
        for key, each in list_parts(parts):
            if is_secret(key, each):
                raise ValueError("a short secret could be guessed from its digest")
            yield from _spell(key)
            yield from _spell(each)
    else:
        raise TypeError("no plain data")
