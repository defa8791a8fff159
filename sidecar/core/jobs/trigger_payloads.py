"""Decides whether a repeated trigger has the same payload. In JSON, spaces and the order of keys do not count."""

from __future__ import annotations

import json
import re
from hashlib import blake2b
from itertools import accumulate
from operator import itemgetter

from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature

# Deeper JSON is compared by its bytes. The parser's own limit depends on the stack, so it differs between nodes.
DEPTH_MAX = 50
_ALL_BUT_BRACKETS = re.compile(rb'"(?:[^"\\]++|\\.)*+"?|[^"\[\]{}]++', re.DOTALL)


def fingerprint(context: Context, payload: bytes | None) -> bytes:
    canonical = _canonical_json(payload) if payload and context.has(Feature.UNORDERED_PAYLOADS) else None
    return _hash_bytes(payload) if canonical is None else blake2b(canonical, digest_size=16, person=b"json").digest()


def matches(context: Context, payload: bytes | None, stored: bytes) -> bool:
    """A key from before feature level 5 has the hash of the bytes."""
    return stored in (_hash_bytes(payload), fingerprint(context, payload))


def _hash_bytes(payload: bytes | None) -> bytes:
    return b"" if payload is None else blake2b(payload, digest_size=16).digest()


def _canonical_json(payload: bytes) -> bytes | None:
    """Return a form that is equal for equal JSON objects or arrays, or None for any other payload."""
    depths = accumulate(1 if each in b"[{" else -1 for each in _ALL_BUT_BRACKETS.sub(b"", payload))
    if not 0 < max(depths, default=0) <= DEPTH_MAX:
        return None
    try:
        # Numbers stay as they were written, so that rounding cannot make two amounts equal.
        value = json.loads(
            payload.decode(), object_pairs_hook=_sort_pairs, parse_int=str.encode, parse_float=str.encode
        )
    except ValueError:
        return None
    return ascii(value).encode()


def _sort_pairs(pairs: list[tuple[str, object]]) -> object:
    return tuple(sorted(pairs, key=itemgetter(0)))
