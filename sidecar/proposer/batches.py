"""The wire format of log entries and forwarded proposals, and the window that deduplicates items.

Each Raft entry holds one ``Batch``. Tags and field order are part of the log format: add new ones, but never reuse
them.

An item is identified by its *origin* and a sequence number. The origin names the proposing node and its incarnation
(consensus/handshake.py). For each origin, all numbers up to ``floor`` count as applied, and the bitmap ``above`` marks
the applied numbers after it.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Generic, Union

import msgspec
from msgspec.msgpack import Decoder

from sidecar.core.kernel.commands import C_co, Command, Request, Stamp
from sidecar.core.kernel.levels import omit_added_defaults
from sidecar.proposer.checksums import Checksum

# The deduplication window tracks this many sequence numbers per node, starting at the node's oldest number that is not
# applied yet. A node never has this many proposals in flight. If a proposal's number still falls out of the window, the
# node proposes it again with a new number.
WINDOW_SEQUENCES = 16_384
# The number of node ids that the deduplication window tracks. It is larger than any cluster, to leave space for the ids
# of members that were replaced.
WINDOW_NODES_MAX = 64
# Encoded size of a batch without its items: the tag, the stamp, the checksum and the array headers.
BATCH_OVERHEAD_BYTES = 64


class MalformedBatch(Exception):
    """A committed entry is not a batch that this version understands. This breaks an invariant: the node must stop."""


class Item(msgspec.Struct, Generic[C_co], frozen=True, array_like=True):
    """One request in a batch.

    ``origin`` ("<node id>/<incarnation>") and ``sequence`` identify the caller that waits for the result. An item with
    an empty origin has no waiting caller and is not deduplicated.
    """

    origin: str
    sequence: int
    request: Request[C_co]


class Batch(msgspec.Struct, Generic[C_co], frozen=True, array_like=True, tag=1):
    stamp: Stamp
    items: list[Item[C_co]]
    # Both are omitted while they hold their defaults, as they always do below feature level 6.
    checksum: Checksum | None = None  # the leader's latest, of an earlier entry
    compare: bool = False  # the nodes compare their states after this entry


class _StampOnly(msgspec.Struct, frozen=True, array_like=True, tag=1):
    stamp: Stamp


class _Forwarded(msgspec.Struct, frozen=True, array_like=True, tag=1):
    """The message in which a follower forwards items to the leader."""

    items: list[msgspec.Raw]


_encoder = msgspec.msgpack.Encoder()
_stamp_decoder = Decoder(_StampOnly)
_forwarded_decoder = Decoder(_Forwarded)


def encode_item(item: Item[Command]) -> bytes:
    request = item.request
    if request.by is not None:
        return _encoder.encode(omit_added_defaults(item))
    # Without an author, only the command has fields to omit. Plain tuples around it are faster, with the same bytes.
    command = omit_added_defaults(request.command)
    return _encoder.encode((item.origin, item.sequence, (command, request.key, request.not_after_ms)))


def encode_batch(
    stamp: Stamp, items: Sequence[bytes], checksum: Checksum | None = None, *, compare: bool = False
) -> bytes:
    """Encode a ``Batch`` from items that are already encoded."""
    added = (checksum, compare) if checksum is not None or compare else ()
    return _encoder.encode((Batch.__struct_config__.tag, stamp, [msgspec.Raw(item) for item in items], *added))


def decode_stamp(payload: bytes) -> Stamp:
    """Return the stamp of a batch without decoding its items."""
    try:
        return _stamp_decoder.decode(payload).stamp
    except msgspec.MsgspecError as error:
        raise MalformedBatch(f"an entry of {len(payload)} bytes is not a batch: {error}") from error


def encode_forwarded(items: Sequence[bytes]) -> bytes:
    return _encoder.encode(_Forwarded([msgspec.Raw(item) for item in items]))


class ItemDecoder:
    """Decodes the items of entries and of forwarded frames. It knows only the given commands."""

    def __init__(self, commands: Sequence[type[Command]]) -> None:
        known: Any = Union[*commands]
        self._batches: Decoder[Batch[Command]] = Decoder(Batch[known])
        self._items: Decoder[Item[Command]] = Decoder(Item[known])

    def decode_batch(self, payload: bytes) -> Batch[Command]:
        try:
            return self._batches.decode(payload)
        except msgspec.MsgspecError as error:
            raise MalformedBatch(f"a committed entry of {len(payload)} bytes is not a batch: {error}") from error

    def decode_forwarded(self, payload: bytes) -> list[tuple[Item[Command] | None, bytes]]:
        """Decode a forwarded frame into pairs of an item and its encoded bytes.

        An item that this version cannot decode is returned as None. It must not enter the log, but the other items may.
        Raise msgspec.MsgspecError if the frame itself cannot be decoded.
        """
        return [(self._try_decode_item(raw), bytes(raw)) for raw in _forwarded_decoder.decode(payload).items]

    def _try_decode_item(self, raw: msgspec.Raw) -> Item[Command] | None:
        try:
            return self._items.decode(raw)
        except msgspec.MsgspecError:
            return None


# ---- deduplication --------------------------------------------------------------------------------------------------


class AppliedSequenceWindow(msgspec.Struct, frozen=True, array_like=True):
    """The applied sequence numbers of one node's current incarnation (one run of its process), as stored in a snapshot.

    Every sequence number up to ``floor`` counts as applied. Bit i of ``above`` (little endian) is set if sequence
    number floor + 1 + i was applied.
    """

    node: str
    incarnation: int
    floor: int
    above: bytes


class _Applied:
    __slots__ = ("above", "floor", "incarnation")

    def __init__(self, incarnation: int, floor: int = 0, above: int = 0) -> None:
        self.incarnation = incarnation
        self.floor = floor
        self.above = above


class AppliedWindow:
    """The deduplication window: tracks which items of each origin (one run of a node's process) were applied.

    This is replicated state: the same calls produce the same window on every node.
    """

    def __init__(self) -> None:
        self._by_origin: dict[str, _Applied] = {}
        self._origins: dict[str, str] = {}  # node id -> its current origin, in order of appearance

    def take(self, origin: str, sequence: int) -> bool:
        """Mark an item as applied, and return True if it is new.

        An item that a node proposed before its latest restart never counts as new, because no caller is waiting for it.
        """
        applied = self._by_origin.get(origin) or self._admit(origin)
        if applied is None or sequence <= applied.floor:
            return False
        if sequence == applied.floor + 1 and not applied.above:
            # Items usually arrive in order, which needs no bitmap.
            applied.floor = sequence
            return True
        return self._mark(applied, sequence)

    def holds(self, origin: str, sequence: int) -> bool:
        """Return True if the item is marked as applied. Unlike ``take``, this does not change the window."""
        applied = self._by_origin.get(origin)
        if applied is None:
            return False
        if sequence <= applied.floor:
            return True
        offset = sequence - applied.floor - 1
        return bool((applied.above >> offset) & 1)

    def incarnation(self, node: str) -> int:
        """Return the node's latest incarnation that had an item applied, or 0 if there is none."""
        current = self._origins.get(node)
        return 0 if current is None else self._by_origin[current].incarnation

    def _mark(self, applied: _Applied, sequence: int) -> bool:
        """Set the bit of ``sequence``, and return False if it was already set."""
        offset = sequence - applied.floor - 1
        if offset >= WINDOW_SEQUENCES:
            # Slide the window forward. The numbers that fall out of it count as applied from now on.
            self._raise_floor(applied, offset - WINDOW_SEQUENCES + 1)
            offset = WINDOW_SEQUENCES - 1
        bit = 1 << offset
        if applied.above & bit:
            return False
        applied.above |= bit
        # Keep the bitmap small: raise ``floor`` to just below the first number that is not applied yet.
        lowest_clear_bit = ~applied.above & (applied.above + 1)
        contiguous = lowest_clear_bit.bit_length() - 1
        self._raise_floor(applied, contiguous)
        return True

    @staticmethod
    def _raise_floor(applied: _Applied, by: int) -> None:
        applied.floor += by
        applied.above >>= by

    def _admit(self, origin: str) -> _Applied | None:
        """Start a window for a new origin, in place of the window of its node's previous incarnation.

        Return None if the origin is not newer than that incarnation.
        """
        node, incarnation = parse_origin(origin)
        current = self._origins.get(node)
        if current is not None:
            if self._by_origin[current].incarnation >= incarnation:
                return None
            del self._by_origin[current]
            del self._origins[node]
        elif len(self._origins) >= WINDOW_NODES_MAX:
            # Bound the replicated state: forget the node whose window was started first.
            oldest = next(iter(self._origins))
            del self._by_origin[self._origins.pop(oldest)]
        self._origins[node] = origin
        applied = self._by_origin[origin] = _Applied(incarnation)
        return applied

    def dump(self) -> list[AppliedSequenceWindow]:
        """Return each node's window, in insertion order.

        That order decides which node is evicted first, so it is part of the replicated state.
        """
        windows = []
        for node, origin in self._origins.items():
            applied = self._by_origin[origin]
            above = applied.above.to_bytes((applied.above.bit_length() + 7) // 8, "little")
            windows.append(AppliedSequenceWindow(node, applied.incarnation, applied.floor, above))
        return windows

    @classmethod
    def load(cls, windows: Sequence[AppliedSequenceWindow]) -> AppliedWindow:
        loaded = cls()
        for window in windows:
            origin = format_origin(window.node, window.incarnation)
            loaded._origins[window.node] = origin
            loaded._by_origin[origin] = _Applied(
                window.incarnation, window.floor, int.from_bytes(window.above, "little")
            )
        return loaded


def format_origin(node: str, incarnation: int) -> str:
    return f"{node}/{incarnation}"


def parse_origin(origin: str) -> tuple[str, int]:
    node, _, incarnation = origin.rpartition("/")
    if not node or not incarnation.isascii() or not incarnation.isdigit():
        raise MalformedBatch(f"not the origin of an item: {origin!r}")
    return node, int(incarnation)
