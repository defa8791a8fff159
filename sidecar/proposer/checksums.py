"""The running checksum of what the log's entries did: their results and events, from feature level 6 on.

The leader writes its latest checksum into each new entry, and every node checks it against its own. Each checksum
continues the previous one and is stored in snapshots, so a difference stays visible until the state is replaced.
consensus/divergence/mismatches.py decides what a node does about one.

Logs outlive releases, so ``_encode_outcome`` is frozen: covering another field needs a new feature level. It covers no
message, reason or error text.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from operator import attrgetter
from zlib import crc32

import msgspec

from sidecar.core.kernel.events import Event
from sidecar.core.kernel.results import Result

# The number of entries by which a leader's checksum may lag. An older one is skipped, because later ones cover it.
KEPT_MAX = 4_096

_EVENT_FACTS = attrgetter(
    "revision",
    "kind",
    "tenant",
    "subject",
    "session",
    "token",
    "attempt",
    "cause",
    "due_ms",
    "sequence",
    "run",
    "count",
)
_encoder = msgspec.msgpack.Encoder()


class Checksum(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The checksum of all outcomes up to and including entry ``index``."""

    index: int
    value: int


class Checksums:
    def __init__(self, value: int = 0) -> None:
        """Continue from ``value``, the checksum in a snapshot."""
        self.value = value
        self._recent: deque[Checksum] = deque(maxlen=KEPT_MAX)

    def add(self, index: int, results: Sequence[Result], events: Sequence[Event]) -> None:
        self.value = crc32(_encode_outcome(results, events), self.value)
        self._recent.append(Checksum(index, self.value))

    def latest(self) -> Checksum | None:
        return self._recent[-1] if self._recent else None

    def advance_to(self, index: int) -> Checksum | None:
        """Forget the checksums before entry ``index``. Return that entry's, or None if this node does not have it."""
        recent = self._recent
        while recent and recent[0].index < index:
            recent.popleft()
        return recent[0] if recent and recent[0].index == index else None


def _encode_outcome(results: Sequence[Result], events: Sequence[Event]) -> bytes:
    answers = [
        (
            result.__struct_config__.tag,
            getattr(result, "reason", 0),  # the code of a rejection
            getattr(result, "outcome", 0),
            getattr(result, "attempt", 0),
            getattr(result, "token", 0),
            getattr(result, "revision", 0),
        )
        for result in results
    ]
    return _encoder.encode((answers, list(map(_EVENT_FACTS, events))))
