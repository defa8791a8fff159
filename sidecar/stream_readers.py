"""Ends the watches and lease observers that nobody reads, without delaying those that somebody does.

gRPC buffers megabytes for each stream, so an unread one looks healthy for hours. But only a reader reconnects.

Rules:
1. A stream rests after a delivery, for longer the more streams are busy. So up to CROWD of them cost little.
2. While more are busy, a sample of them is ended after a delivery. If hardly any stream opens in that round, the next
   sample is much larger. Otherwise the crowd has readers, and is left alone for TRUST_S or until it grows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

CROWD = 50
REST_S_PER_STREAM = 0.002
ROUND_S = 1.0
GROWTH = 16  # the size of the first sample, and the factor for each further one
READ_PART = 8  # A sample has readers if one part in so many returns.
TRUST_S = 30.0


class StreamReaders:
    def __init__(self, now_s: Callable[[], float], count_streams: Callable[[], int]) -> None:
        self._now_s = now_s
        self._count_streams = count_streams
        self._round_ends_s = 0.0
        self._busy: set[int] = set()  # the ids of the streams that have had a delivery in this round
        self._streams_before = 0  # at the start of this round
        self._sample = 0
        self._ended = 0
        self._trusted_streams = 0
        self._trusted_until_s = 0.0

    def should_end(self, stream: object) -> bool:
        """Note a delivery of a change, and return whether its stream belongs to the sample."""
        if self._now_s() >= self._round_ends_s:
            self._start_round()
        self._busy.add(id(stream))
        is_picked = self._ended < self._sample
        self._ended += is_picked
        return is_picked

    async def rest(self) -> None:
        if len(self._busy) > 1:
            await asyncio.sleep(min(len(self._busy), CROWD) * REST_S_PER_STREAM)

    def _start_round(self) -> None:
        now_s = self._now_s()
        streams = self._count_streams()
        returned = streams - (self._streams_before - self._ended)
        if self._ended and returned * READ_PART >= self._ended:
            self._trusted_streams = self._streams_before
            self._trusted_until_s = now_s + TRUST_S
            self._ended = 0
        is_trusted = now_s < self._trusted_until_s and streams <= self._trusted_streams
        is_crowded = len(self._busy) > CROWD and now_s < self._round_ends_s + ROUND_S
        self._sample = GROWTH * max(1, self._ended) if is_crowded and not is_trusted else 0
        self._ended = 0
        self._busy.clear()
        self._streams_before = streams
        self._round_ends_s = now_s + ROUND_S
