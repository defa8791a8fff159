"""The key under which release 0.4.0 asked for an approval. Its summary of ``self`` must stay as it was."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping
from itertools import islice

from tenure._base.text import shorten
from tenure._inspection.identity.arguments import comparable_fields, digest, fields_of

_SECRET = re.compile(r"passw|secret|token|auth|credential|cookie|api.?key|private.?key", re.IGNORECASE)


def released_action_key(effect: str, arguments: Mapping[str, object], instance: object) -> str:
    if fields := comparable_fields(instance):
        arguments = {"self": shorten(json.dumps(_summary(fields, 3), ensure_ascii=False), 256), **arguments}
    return digest([effect, arguments])


def _summary(value: object, depth: int) -> object:
    if value is None or isinstance(value, bool | float):
        return value
    if isinstance(value, int) and value.bit_length() < 128:
        return value
    fields = value if isinstance(value, Mapping) else fields_of(value)
    if fields is not None and depth:
        items = islice(fields.items(), 12)
        return {str(name): "***" if _SECRET.search(str(name)) else _summary(each, depth - 1) for name, each in items}
    if isinstance(value, list | tuple) and depth:
        return [_summary(each, depth - 1) for each in value[:12]]
    standard = isinstance(value, str) or type(value).__module__ in ("datetime", "decimal", "uuid", "pathlib")
    text = str(value) if standard else f"<{type(value).__name__}>"
    return text if len(text) <= 80 else f"{text[:80]}..."
