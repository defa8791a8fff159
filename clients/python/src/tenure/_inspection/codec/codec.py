"""Serializes step results, so that any process gets back an equal value of the same type.

A value that survives a JSON round trip is stored as plain JSON. Any other value is stored as ``PREFIX`` followed by the
JSON array ``[classes, tree]``. In the tree, scalars and objects represent themselves, and every array starts with a
type tag. Stored results outlive a deployment, so the meaning of a tag must never change.
"""

from __future__ import annotations

import json
from typing import Any

from tenure._inspection.codec.database_encoder import DatabaseEncoder
from tenure._inspection.codec.decoder import Decoder
from tenure._inspection.codec.encoder import Encoder

_FAMILY = b"tenure-value:"
PREFIX = _FAMILY + b"1:"


def encode(value: object, *, database_objects: bool = True) -> bytes:
    """Serialize a value. If a part cannot be stored, raise a TypeError or ValueError that names the part.

    Without ``database_objects``, rows and models get no forms of their own. Calls are identified by those bytes.
    """
    encoder = DatabaseEncoder() if database_objects else Encoder()
    tree = encoder.encode_root(value)
    if isinstance(encoder, DatabaseEncoder) and encoder.has_only_simple_models():
        # This form also replays after a deploy has renamed the class.
        reported = encoder.reported
        encoder = Encoder()
        encoder.reported = reported
        tree = encoder.encode_root(value)
    if encoder.plain:
        try:
            return _dump(value).encode()
        # The value has a lone surrogate, which UTF-8 cannot encode, so use the tagged format. JSON's escapes are no
        # alternative, because they would merge two adjacent lone surrogates into one character.
        except UnicodeEncodeError:
            pass
    return PREFIX + _dump([list(encoder.classes), tree]).encode(errors="surrogatepass")


def decode(data: bytes, hint: Any = Any) -> Any:
    """Return the value that was stored. Raise ValueError if the data is damaged or from a newer release.

    ``hint`` is the expected type. It helps to find classes, and never converts or validates the value.
    """
    has_newer_format = is_tagged(data) and not data.startswith(PREFIX)
    if has_newer_format:
        raise ValueError("The stored result was written by a newer Tenure client. Upgrade this client.")
    try:
        if not is_tagged(data):
            return json.loads(data) if data else None
        classes, tree = json.loads(data[len(PREFIX) :].decode(errors="surrogatepass"))
        return Decoder(classes, hint).decode(tree)
    except Exception as error:  # damaged data can fail in any constructor
        raise ValueError(f"The stored result cannot be read: {type(error).__name__}: {error}") from error


def is_tagged(data: bytes) -> bool:
    """Return whether the data is in the tagged format rather than plain JSON."""
    return data.startswith(_FAMILY)


def _dump(tree: object) -> str:
    return json.dumps(tree, ensure_ascii=False, allow_nan=False, separators=(",", ":"))
