"""Checks the owner and the runbook URL, which elections share with jobs."""

from __future__ import annotations

from urllib.parse import urlsplit

from tenure._base import errors
from tenure._base.text import format_value
from tenure.v1 import election_pb2
from tenure.v1._job_ranges import RANGES


def election_spec(owner: str | None, runbook_url: str | None) -> election_pb2.ElectionSpec:
    """Check the labels of an election, which are optional and have the limits of a job's."""
    for field, text in (("owner", owner), ("runbook_url", runbook_url)):
        if text is None:
            continue
        size = RANGES[field][1]
        needs_url = field == "runbook_url"
        fits = isinstance(text, str) and text.isprintable() and text.strip() and len(text.encode()) <= size
        if not fits or (needs_url and not is_url(text)):
            allowed = f"{'an http or https URL' if needs_url else 'printable text'} of 1 to {size:,} bytes"
            raise errors.InvalidArgument(f"{field} must be {allowed}, not {format_value(text)}", facts={"field": field})
    return election_pb2.ElectionSpec(owner=owner or "", runbook_url=runbook_url or "")


def is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
    except ValueError:
        return False
    return parts.scheme in ("http", "https") and bool(parts.hostname) and text.isprintable() and " " not in text
