"""Serializes the errors that a handler has caught, so that a replay can raise them again.

The format is the JSON array ``[classes, records]``. The first record is the error, and the others are the errors that
it refers to. Their data has the format of codec.py, with the further tags that error_decoder.py reads.
"""

from __future__ import annotations

import json
import logging
import re

from tenure._base.credentials import MASK, mask_text
from tenure._inspection.codec.error_decoder import ErrorDecoder
from tenure._inspection.codec.error_encoder import ErrorEncoder

log = logging.getLogger("tenure")

STORED_BYTES_MAX = 100_000
# The lengths to which texts and bodies are cut, until the error fits.
TEXT_LIMITS = (90_000, 16_000, 4_000, 1_000)
CUT_MESSAGE_COMPARED = 200
_ADDRESS = re.compile(r" at 0x[0-9a-f]+")


def encode_error(error: Exception) -> str:
    """Return the error as text, or "" if it cannot be stored. Never raises."""
    try:
        return _encode(error)
    except Exception:  # The error's own code can raise anything.
        log.debug("an error of the type %s cannot be stored", type(error).__name__, exc_info=True)
        return ""


def decode_error(stored: str) -> Exception | None:
    """Return an error of the stored type with the stored data, or None if it cannot be rebuilt. Never raises."""
    try:
        classes, records = json.loads(stored)
        error = ErrorDecoder(classes, records).build(0)
    except Exception:  # Its class may be gone, or may have changed in any way.
        log.debug("a stored error cannot be rebuilt", exc_info=True)
        return None
    return error if isinstance(error, Exception) else None


def _encode(error: Exception) -> str:
    """Encode an error with ever shorter texts until it fits. Raise if it cannot be stored faithfully."""
    secrets: set[str] = set()
    for limit in TEXT_LIMITS:
        encoder = ErrorEncoder(limit, secrets)
        records = encoder.encode_error(error)
        if secrets:
            # Encode again, because an early text may quote a credential that the first pass has found only later.
            encoder = ErrorEncoder(limit, secrets)
            records = encoder.encode_error(error)
        stored = json.dumps([list(encoder.classes), records], allow_nan=False, separators=(",", ":"))
        if len(stored) <= STORED_BYTES_MAX:
            _check_message(error, stored, encoder, secrets)
            return stored
    raise ValueError("the error is too large")


def _check_message(error: Exception, stored: str, encoder: ErrorEncoder, secrets: set[str]) -> None:
    """Raise if the rebuilt error has another message, which shows that it has state that was not stored."""
    classes, records = json.loads(stored)
    for record in records:  # Restoring the outcomes takes time, and does not affect the message.
        record.pop("outcomes", None)
    rebuilt = ErrorDecoder(classes, records, encoder.error_classes).build(0)
    # If texts were cut, only the start of the message can still be equal.
    length = CUT_MESSAGE_COMPARED if encoder.has_cut else None
    if _comparable_message(rebuilt, secrets)[:length] != _comparable_message(error, secrets)[:length]:
        raise ValueError("the rebuilt error has another message")


def _comparable_message(error: BaseException, secrets: set[str]) -> str:
    text = str(error)[:STORED_BYTES_MAX]
    for secret in sorted(secrets, key=len, reverse=True):
        text = text.replace(secret, MASK)
    return _ADDRESS.sub("", mask_text(text))
