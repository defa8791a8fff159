"""Collects a response while it passes by, and decides whether it is complete and successful."""

from __future__ import annotations

import base64
import zlib
from collections.abc import Mapping

from tenure._models.loops.times import PromptTimes
from tenure._models.metering.responses import UNFINISHED, ResponseReader

# Other headers can hold cookies, or describe a rate limit that is long over.
HEADERS = ("content-type", "request-id", "x-request-id")


class Stored(PromptTimes):
    """The result of a request's step."""

    headers: dict[str, str]
    body: str  # zlib and base64, because a stream repeats its envelope for every word
    live: int  # how many bytes of a stream the caller got before it was stored
    background: str  # the ID under which the caller may fetch it again, or ""


class Tape:
    def __init__(self, headers: Mapping[str, str], choices: int = 1) -> None:
        self.reader = ResponseReader(choices=choices)
        self.withheld = b""
        self._headers = {name: headers[name] for name in HEADERS if name in headers}
        self._compressor = zlib.compressobj()
        self._compressed = bytearray()
        self._live = 0

    @classmethod
    def of(cls, headers: Mapping[str, str], body: bytes) -> Tape:
        tape = cls(headers)
        tape.feed(body)
        tape.reader.end()
        return tape

    def feed(self, chunk: bytes) -> bytes:
        """Record a chunk, and return the bytes that the caller may have now.

        The end of the answer is withheld until the response is stored, because the caller acts on that end at once.
        """
        self.reader.feed(chunk)
        self._compressed += self._compressor.compress(chunk)
        if self._has_ended:
            self.withheld += chunk
            return b""
        self._live += len(chunk)
        return chunk

    @property
    def _has_ended(self) -> bool:
        return self.reader.ended or self.reader.final

    @property
    def is_over(self) -> bool:
        """True after the last event, even if the server keeps the connection open."""
        return self.reader.closed or self.reader.final or self.has_failed

    @property
    def has_failed(self) -> bool:
        return self.reader.failed or self.reader.status in ("failed", "cancelled")

    @property
    def is_pending(self) -> bool:
        return self.reader.status in UNFINISHED and not self.has_failed

    @property
    def is_success(self) -> bool:
        return self._has_ended and not self.has_failed and not self.is_pending

    def pack(self, times: PromptTimes, background: str = "") -> Stored:
        body = base64.b64encode(self._compressed + self._compressor.flush()).decode()
        return {"headers": self._headers, "body": body, "live": self._live, "background": background, **times}


def split_body(stored: Stored) -> tuple[bytes, bytes]:
    """Return what the caller got before the response was stored, and the rest."""
    body = zlib.decompress(base64.b64decode(stored["body"]))
    return body[: stored["live"]], body[stored["live"] :]
