"""The keys under which older releases asked for an approval. Their summaries of ``self`` must stay as they were."""

from __future__ import annotations

import json
import re
from collections.abc import Iterable, Iterator, Mapping
from itertools import islice

from tenure._base.text import shorten
from tenure._inspection.identity.arguments import comparable_fields, digest, fields_of
from tenure._inspection.identity.instances import plain_data, public_attributes

KEY_PART_DIGITS = 32
_SECRET = re.compile(r"passw|secret|token|auth|credential|cookie|api.?key|private.?key", re.IGNORECASE)


def list_released_keys(
    effect: str, arguments: Mapping[str, object], instance: object, choices: Iterable[Mapping[str, object]]
) -> Iterator[str]:
    """Yield the keys that releases up to 0.10.0 may have given a call, one for each choice of further inputs."""
    own = plain_data(public_attributes(instance))
    known = tuple(f"{each}." for each in [*arguments, *(f"self.{name}" for name in own)])
    key = digest([effect, arguments])
    for inputs in choices:
        data = own | {name: each for name, each in inputs.items() if not f"{name}.".startswith(known)}
        yield digest([key, sorted(data)])[:KEY_PART_DIGITS] + digest(data)[:KEY_PART_DIGITS] if data else key


def released_action_key(effect: str, arguments: Mapping[str, object], instance: object) -> str:
    """Return the key of release 0.4.0."""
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
