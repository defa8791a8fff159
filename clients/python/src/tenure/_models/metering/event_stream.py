"""Splits the binary event stream of AWS, in which Bedrock streams its responses, into JSON events."""

from __future__ import annotations

import base64
import struct
from collections.abc import Iterator
from typing import Any

from tenure._models.metering.requests import as_object, parse_json

# A frame starts with its size, the size of its headers and a checksum. It ends with another checksum.
PRELUDE = struct.Struct(">III")
CHECKSUM_BYTES = 4
# Larger frames hold content and no usage, so they are skipped.
FRAME_BYTES_MAX = 1 << 20


class EventStream:
    """Reads frames from chunks of any size, in bounded memory. The caller's SDK verifies the checksums."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._skip = 0  # the bytes of the last frame that have yet to be dropped
        self._broken = False

    def feed(self, chunk: bytes) -> Iterator[dict[str, Any]]:
        """Yield the events that ``chunk`` completes."""
        if self._broken:
            return
        self._buffer += chunk
        while True:
            # Drop the previous frame. An oversized one is not parsed, and is dropped piece by piece as it arrives.
            skipped = min(self._skip, len(self._buffer))
            del self._buffer[:skipped]
            self._skip -= skipped
            if len(self._buffer) < PRELUDE.size:
                return

            # The prelude has the sizes of the whole frame and of its headers.
            size, headers_size, _ = PRELUDE.unpack_from(self._buffer)
            payload_start = PRELUDE.size + headers_size
            payload_end = size - CHECKSUM_BYTES
            if payload_end < payload_start:
                self._broken = True
                return
            if size > FRAME_BYTES_MAX:
                self._skip = size
                continue
            if len(self._buffer) < size:  # The rest of the frame comes with a later chunk.
                return
            self._skip = size
            yield _parse(self._buffer[payload_start:payload_end])


def _parse(payload: bytearray) -> dict[str, Any]:
    event = as_object(parse_json(payload))
    inner = event.get("bytes")  # InvokeModel wraps the model's own event.
    if not isinstance(inner, str):
        return event
    try:
        return as_object(parse_json(base64.b64decode(inner)))
    except ValueError:
        return {}
