"""Pagination. A page has at most 1,000 items and is smaller than 1 MiB.

The opaque page token names the last item returned, so adding or removing other items does not shift later pages.

A token is valid only for the list and the filters that it was issued for.
"""

from __future__ import annotations

import asyncio
import base64
import re
from collections.abc import AsyncIterator, Callable, Iterable, Iterator, Sequence
from typing import TypeVar

import msgspec
from google.protobuf.message import Message

from sidecar.services.calls import fields as check
from sidecar.services.calls.errors import ApiError, Problem

R = TypeVar("R")
M = TypeVar("M", bound=Message)

SIZE_DEFAULT = 100
SIZE_MAX = 1_000
# A token for all tenants wraps a tenant's token, which can hold a record's key and a prefix of the same length.
TOKEN_BYTES_MAX = 4_096
_TOKEN_VERSION = 1
# The total size of a page's items. The rest of the 1 MiB is left for the other response fields.
ITEM_BYTES_MAX = 900 * 1024
# A filtered list scans at most SCAN_MAX rows per page, and fetches them SCAN_STEP at a time. Otherwise a filter that
# matches few rows could block the event loop.
SCAN_MAX = 5_000
SCAN_STEP = 500
# A page also ends once this much stored data has been parsed for its items.
PARSED_BYTES_MAX = 1024 * 1024
READ_BYTES_MAX = 8 << 20  # from the disk


class _Token(msgspec.Struct, array_like=True):
    version: int
    scope: tuple[str, ...]
    after: str


class Page:
    """Builds one page of a list.

    ``scope`` identifies the list and its filters. A page token is valid only for the scope that issued it.
    ``form`` is an optional regular expression that the item name in the token must match.
    ``most`` shortens the pages of a list whose items take so long to build that they would block the event loop.
    """

    def __init__(self, scope: tuple[str, ...], size: int, token: str, form: str = "", *, most: int = SIZE_MAX) -> None:
        self._scope = scope
        self._size = min(most, check.number(size, "page_size", 0, SIZE_MAX) or SIZE_DEFAULT)
        self.after = decode_page_token(token, scope) if token else ""
        if self.after and form and not re.fullmatch(form, self.after, re.ASCII | re.DOTALL):
            raise invalid_token(token)
        self._first_after = self.after
        self.restart(lambda: 0)

    def restart(self, count_read_bytes: Callable[[], int]) -> None:
        """Empty the page. A read that may need sealed work calls this first, because it may run several times."""
        self.after = self._first_after
        self._count_read_bytes = count_read_bytes
        self._bytes = 0
        self._parsed_bytes = 0
        self._count = 0
        self._finished = False

    @property
    def limit(self) -> int:
        """The number of rows to fetch. One extra row reveals whether there is a next page."""
        return self._size + 1

    @property
    def next_token(self) -> str:
        """The token for the next page, or "" on the last page."""
        return "" if self._finished else encode_page_token(self._scope, self.after)

    def fill(self, rows: Iterable[R], name_of: Callable[[R], str], convert: Callable[[R], M]) -> list[M]:
        """Convert as many rows as fit on the page. Fetch ``rows`` with this page's ``after`` and ``limit``."""
        return self.scan(rows, name_of, lambda _: True, convert)

    def scan(
        self,
        rows: Iterable[R],
        name_of: Callable[[R], str],
        wanted: Callable[[R], bool],
        convert: Callable[[R], M],
    ) -> list[M]:
        """Convert the rows that match ``wanted``, until the page is full.

        At most SCAN_MAX rows are scanned, so a page can be short even though a next page exists.
        """
        items: list[M] = []
        for scanned, row in enumerate(rows):
            if scanned >= SCAN_MAX or self._parsed_bytes >= PARSED_BYTES_MAX:
                return items
            if not wanted(row):
                self.after = name_of(row)  # The next page need not scan this row again.
                continue
            if items and self._count_read_bytes() >= READ_BYTES_MAX:
                return items
            item = convert(row)
            if not self.take(name_of(row), item):
                return items
            items.append(item)
        self.finish()
        return items

    def count_parsed(self, data: bytes | None) -> None:
        """Count data that an item was made from, but does not contain."""
        self._parsed_bytes += len(data or b"")

    def take(self, name: str, item: Message) -> bool:
        """Count the item toward the page, or return False if it does not fit. The first item always fits."""
        size = item.ByteSize()
        is_too_large = self._count > 0 and self._bytes + size > ITEM_BYTES_MAX
        if self._count == self._size or is_too_large:
            return False
        self._count += 1
        self._bytes += size
        self.after = name
        return True

    def continue_after(self, name: str) -> None:
        """Give a short page a next one, because the rows after ``name`` were not fetched."""
        self.after = name
        self._finished = False

    def finish(self) -> None:
        """Mark this page as the last page."""
        self._finished = True


def walk(fetch: Callable[[str, int], Sequence[R]], after: str, name_of: Callable[[R], str]) -> Iterator[R]:
    """Yield all rows after the name ``after``, in batches. ``fetch`` takes the last name seen and a limit."""
    while True:
        rows = fetch(after, SCAN_STEP)
        yield from rows
        if len(rows) < SCAN_STEP:
            return
        after = name_of(rows[-1])


async def in_batches(rows: Sequence[R], size: int) -> AsyncIterator[Sequence[R]]:
    """Yield the rows in batches, and let the event loop run between them. The state can change meanwhile."""
    for start in range(0, len(rows), size):
        if start:
            await asyncio.sleep(0)
        yield rows[start : start + size]


def encode_page_token(scope: tuple[str, ...], after: str) -> str:
    return base64.urlsafe_b64encode(msgspec.msgpack.encode(_Token(_TOKEN_VERSION, scope, after))).decode().rstrip("=")


def decode_page_token(token: str, scope: tuple[str, ...]) -> str:
    """Return the name of the previous page's last item. Raise ApiError unless the token was issued for ``scope``."""
    if len(token) > TOKEN_BYTES_MAX or not token.isascii():
        raise invalid_token(token)
    try:
        padding = "=" * (-len(token) % 4)
        raw = base64.b64decode(token + padding, altchars=b"-_", validate=True)
        found = msgspec.msgpack.decode(raw, type=_Token)
    except (ValueError, msgspec.MsgspecError):
        raise invalid_token(token) from None
    if found.version != _TOKEN_VERSION or found.scope != scope or not found.after:
        raise invalid_token(token)
    return found.after


def invalid_token(token: str) -> ApiError:
    allowed = "empty, or the next_page_token from the previous page of the same list"
    return check.invalid(Problem.PAGE_TOKEN_INVALID, "page_token", token, allowed)
