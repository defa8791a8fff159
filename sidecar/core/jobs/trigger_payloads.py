"""Decides whether a repeated trigger has the same payload. In JSON, spaces and the order of keys do not count."""

from __future__ import annotations

from hashlib import blake2b
from itertools import accumulate

import msgspec

from sidecar.core.kernel.context import Context
from sidecar.core.kernel.levels import Feature

# Deeper JSON is compared by its bytes. The parser's own limit depends on the stack, so it differs between nodes.
DEPTH_MAX = 50
_NO_BRACKETS = bytes(each for each in range(256) if each not in b"[]{}")
# Fractions stay as they were written, so that rounding cannot make two amounts equal.
_DECODER = msgspec.json.Decoder(float_hook=msgspec.Raw)


def fingerprint(context: Context, payload: bytes | None) -> bytes:
    """Return the hash that is stored with a trigger's key. Equal JSON has the same hash, however it is formatted."""
    if payload and context.has(Feature.UNORDERED_PAYLOADS):
        canonical = _canonical_json(payload)
        if canonical is not None:
            # ``person`` keeps these hashes distinct from those of raw bytes.
            return blake2b(canonical, digest_size=16, person=b"json").digest()
    return _hash_bytes(payload)


def matches(context: Context, payload: bytes | None, stored: bytes) -> bool:
    """Return whether a payload has the ``stored`` fingerprint. Before UNORDERED_PAYLOADS, that hashed the raw bytes."""
    return stored in (_hash_bytes(payload), fingerprint(context, payload))


def _hash_bytes(payload: bytes | None) -> bytes:
    return b"" if payload is None else blake2b(payload, digest_size=16).digest()


def _canonical_json(payload: bytes) -> bytes | None:
    """Return a form that is equal for equal JSON objects or arrays, or None for any other payload."""
    depth = _depth_of(payload)
    is_object_or_array = depth > 0
    if not is_object_or_array or depth > DEPTH_MAX:
        return None
    try:
        return msgspec.json.encode(_DECODER.decode(payload), order="sorted")
    except (msgspec.DecodeError, ValueError):
        return None


def _depth_of(payload: bytes) -> int:
    """Return how deeply JSON is nested, without parsing it."""
    # Without escaped backslashes and quotes, every second piece between quotes lies outside of strings.
    unescaped = payload.replace(b"\\\\", b"").replace(b'\\"', b"")
    outside_strings = b"".join(unescaped.split(b'"')[::2])
    brackets = outside_strings.translate(None, _NO_BRACKETS)
    depth_changes = (1 if bracket in b"[{" else -1 for bracket in brackets)
    return max(accumulate(depth_changes), default=0)
