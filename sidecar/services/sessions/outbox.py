"""The bounded send buffer of one stream. Items that accumulate between writes are batched into messages."""

from __future__ import annotations

import asyncio
from collections import deque

import msgspec
from google.protobuf.message import Message
from tenure.v1 import session_pb2

# MESSAGE_BYTES_MAX is the approximate size limit of one message. A client whose backlog exceeds ITEMS_MAX or BYTES_MAX
# is disconnected.
MESSAGE_BYTES_MAX = 512 * 1024
ITEMS_MAX = 32_768  # One commit can end all the waits of a stream.
BYTES_MAX = 4 << 20
# Once the backlog reaches either of these sizes, pushes that can wait, such as run assignments, are held back.
SOFT_ITEMS_MAX = 1_024
SOFT_BYTES_MAX = 1 << 20
ITEM_OVERHEAD_BYTES = 24  # tags, lengths and the operation id


class _Unsent(msgspec.Struct):
    message: session_pb2.ConnectResponse
    items: int = 0
    size_bytes: int = 0
    counted_bytes: int = 0


class Outbox:
    def __init__(self) -> None:
        self._unsent: deque[_Unsent] = deque()
        self._items = 0
        self._bytes = 0
        self._filled = asyncio.Event()
        self.ended = False

    @property
    def empty(self) -> bool:
        return not self._unsent

    @property
    def overfull(self) -> bool:
        return self._items > ITEMS_MAX or self._bytes > BYTES_MAX

    @property
    def has_capacity(self) -> bool:
        return self._items < SOFT_ITEMS_MAX and self._bytes < SOFT_BYTES_MAX

    def fits(self, size: int) -> bool:
        """Return whether a large response leaves room for the small items that may follow it."""
        return not self._bytes or self._bytes + size <= BYTES_MAX - MESSAGE_BYTES_MAX

    def reserve(self, item: Message, *, is_bounded: bool = False) -> session_pb2.ConnectResponse:
        """Reserve space for ``item``, and return the message that the caller must add the item to.

        After ``end`` has been called, the returned message is never sent. ``is_bounded`` exempts the item's bytes from
        the limits, because the cluster's limits on leases and checkpoints bound their total.
        """
        if self.ended:
            return session_pb2.ConnectResponse()
        size = item.ByteSize() + ITEM_OVERHEAD_BYTES
        needs_new_message = not self._unsent or self._unsent[-1].size_bytes + size > MESSAGE_BYTES_MAX
        if needs_new_message:
            self._unsent.append(_Unsent(session_pb2.ConnectResponse()))
            self._filled.set()
        last = self._unsent[-1]
        last.items += 1
        last.size_bytes += size
        self._items += 1
        if not is_bounded:
            last.counted_bytes += size
            self._bytes += size
        return last.message

    def end(self) -> None:
        """Stop accepting items. Items that are already buffered will still be sent."""
        self.ended = True
        self._filled.set()

    async def wait_for_items(self) -> None:
        """Wait until there is something to send or the outbox has ended."""
        await self._filled.wait()
        if not self.ended:
            self._filled.clear()

    def take(self) -> session_pb2.ConnectResponse:
        """Remove and return the oldest message."""
        first = self._unsent.popleft()
        self._items -= first.items
        self._bytes -= first.counted_bytes
        return first.message
