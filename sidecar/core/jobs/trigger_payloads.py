"""Decides whether a repeated trigger has the same payload.

In JSON, spaces, the order of keys and the spelling of numbers do not count.
"""

from __future__ import annotations

import re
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
# A number with a longer exponent is compared as it is written, because converting the exponent would be slow.
EXPONENT_LENGTH_MAX = 100
_NUMBER = re.compile(rb"(?P<sign>-?)(?P<whole>0|[1-9]\d*)(?:\.(?P<fraction>\d+))?(?:[eE](?P<exponent>[-+]?\d+))?")
_STRING_OR_NUMBER = re.compile(rb'"(?:[^"\\]|\\.)*+"|' + _NUMBER.pattern)


def fingerprint(context: Context, payload: bytes | None) -> bytes:
    """Return the hash that is stored with a trigger's key. Equal JSON has the same hash, however it is formatted."""
    return _list_hashes(context, payload)[-1]


def matches(context: Context, payload: bytes | None, stored: bytes) -> bool:
    """Return whether a payload has the ``stored`` fingerprint, which may come from a lower feature level."""
    return stored in _list_hashes(context, payload)


def _list_hashes(context: Context, payload: bytes | None) -> list[bytes]:
    """Return the fingerprints that the feature levels so far have given to a payload, oldest first."""
    if payload is None:
        return [b""]
    forms = []
    if context.has(Feature.UNORDERED_PAYLOADS) and (canonical := _canonical_json(payload)):
        forms.append(canonical)
    if context.has(Feature.EQUAL_NUMBERS):
        if forms:
            forms.append(_STRING_OR_NUMBER.sub(_normalize_number, forms[0]))
        elif number := _NUMBER.fullmatch(payload.strip(b" \t\r\n")):
            forms.append(_normalize_number(number))
    # ``person`` keeps these hashes distinct from those of raw bytes.
    of_json = [blake2b(form, digest_size=16, person=b"json").digest() for form in forms]
    return [blake2b(payload, digest_size=16).digest(), *of_json]


def _normalize_number(token: re.Match[bytes]) -> bytes:
    """Return a number as its significant digits and an exponent, such as 15e-1 for 1.50. A string stays as it is."""
    sign, whole, fraction, exponent = token.groups(b"")
    if not whole or len(exponent) > EXPONENT_LENGTH_MAX:
        return token[0]
    digits = (whole + fraction).lstrip(b"0")
    significant = digits.rstrip(b"0")
    if not significant:
        return b"0"
    power = int(exponent or 0) - len(fraction) + len(digits) - len(significant)
    return b"%s%se%d" % (sign, significant, power)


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
