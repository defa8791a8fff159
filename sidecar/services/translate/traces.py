"""W3C trace contexts: one trace per occurrence and one span per run. A trigger can supply its own trace."""

from __future__ import annotations

import re
from hashlib import blake2b

from sidecar.core.jobs.occurrence_rows import OccurrenceRef
from sidecar.core.legacy.level_1 import legacy_idempotency_key
from sidecar.services.calls import fields as check
from sidecar.services.calls.errors import Problem

_CONTEXT = re.compile(r"00-(?!0{32})[0-9a-f]{32}-(?!0{16})[0-9a-f]{16}-[0-9a-f]{2}")


def check_traceparent(text: str) -> str:
    if text and _CONTEXT.fullmatch(text) is None:
        raise check.invalid(Problem.FIELD_INVALID, "traceparent", text, "a W3C trace context: 00-TRACE-SPAN-FLAGS")
    return text


def context(row: OccurrenceRef, key: str, trigger: str, run: str = "") -> str:
    """Return the traceparent of an occurrence, or of one of its runs if ``run`` is given.

    ``key`` is the occurrence's idempotency key, which is unique across clusters. ``trigger`` is the traceparent that
    the trigger supplied, if any.
    """
    # The ids are hashes, so every node computes the same ones. The key makes them differ between clusters. A legacy key
    # is the same in every cluster, so it is left out.
    key_prefix = "" if key == legacy_idempotency_key(row) else f"{key}/"
    due = f"{key_prefix}{row.tenant}/{row.job}/{row.due_ms}/{row.sequence}"
    if trigger:
        _, trace, _, flags = trigger.split("-")
    else:
        trace = blake2b(due.encode(), digest_size=16).hexdigest()
        flags = "01"  # sampled
    span_name = f"{key_prefix}{row.tenant}/{run}" if run else due
    span = blake2b(span_name.encode(), digest_size=8).hexdigest()
    return f"00-{trace}-{span}-{flags}"
