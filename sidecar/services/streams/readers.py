"""Ends the watches and lease observers that nobody reads, without delaying those that somebody does.

gRPC buffers megabytes for each stream, so an unread one looks healthy for hours. But only a reader reconnects.

Rules:
1. A stream rests after a delivery, for longer the more streams are busy. So up to CROWD of them cost little.
2. While more are busy, an even sample of them is ended in each round. The fewer return, the larger is the next sample.
3. If most return, the crowd has readers. It is left alone until it grows, or for a time that doubles with each sample.
4. gRPC accepts calls one by one, and only slowly beside deliveries. So while streams keep arriving, all rest longer,
   and none is ended: its reconnect would queue behind them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable

CROWD = 32
REST_S_PER_STREAM = 0.003
ROUND_S = 0.7
GROWTH = 16  # the size of the first sample, and the largest factor for each further one
ARRIVALS = 5  # in one round
ARRIVAL_ROUNDS = 2
ARRIVAL_REST_MAX_S = 2.0
TRUST_MAX_S = 60.0


class StreamReaders:
    def __init__(self, now_s: Callable[[], float], count_streams: Callable[[], int]) -> None:
        self._now_s = now_s
        self._count_streams = count_streams
        self._round_ends_s = 0.0
        self._busy: set[int] = set()  # the ids of the streams that have had a change in this round
        self._streams_before = 0  # at the start of this round
        self._growing_rounds = 0
        self._sample = 0
        self._stride = 1
        self._ended = 0
        self._trusted_streams = 0
        self._trusted_until_s = 0.0
        self._trust_s = ROUND_S

    def should_end(self, stream: object) -> bool:
        """Note that a stream has a change to deliver, and return whether it belongs to the sample."""
        if self._now_s() >= self._round_ends_s:
            self._start_round()
        if id(stream) in self._busy:
            return False
        self._busy.add(id(stream))
        is_picked = self._ended < self._sample and len(self._busy) % self._stride == 0
        self._ended += is_picked
        return is_picked

    async def rest(self) -> None:
        if self._growing_rounds >= ARRIVAL_ROUNDS:
            await asyncio.sleep(min(self._streams_before * REST_S_PER_STREAM, ARRIVAL_REST_MAX_S))
        elif len(self._busy) > 1:
            await asyncio.sleep(min(len(self._busy), CROWD) * REST_S_PER_STREAM)

    def _start_round(self) -> None:
        now_s = self._now_s()
        streams = self._count_streams()
        missing = min(max(0, self._streams_before - streams), self._ended)
        self._sample = self._ended * min(GROWTH, missing // max(1, self._ended - missing))
        if streams > self._trusted_streams + CROWD:
            self._trust_s = ROUND_S
            self._trusted_until_s = 0.0
        if self._ended and not self._sample:
            self._trusted_streams = self._streams_before
            self._trust_s = min(2 * self._trust_s, TRUST_MAX_S)
            self._trusted_until_s = now_s + self._trust_s
        elif now_s >= self._trusted_until_s:
            self._sample = self._sample or GROWTH
        self._growing_rounds = self._growing_rounds + 1 if streams >= self._streams_before + ARRIVALS else 0
        if self._growing_rounds or len(self._busy) <= CROWD or now_s >= self._round_ends_s + ROUND_S:
            self._sample = 0
        self._stride = max(1, len(self._busy) // max(1, self._sample))
        self._ended = 0
        self._busy.clear()
        self._streams_before = streams
        self._round_ends_s = now_s + ROUND_S
