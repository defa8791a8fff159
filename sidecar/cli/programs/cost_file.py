"""Reads ``TENURE_COST_FILE`` while a program writes it.

The file holds terms such as ``usd=0.012`` and ``tokens=4000``, and their sum is the run's cost. Programs usually append
to it. A program may also rewrite it with a running total, in which case the highest sum counts. A term with a
malformed amount counts as much as the largest one of its unit, and is unconfirmed.
"""

from __future__ import annotations

import math
import os
import re
from collections import Counter
from decimal import Decimal
from pathlib import Path
from typing import BinaryIO

from sidecar.core.kernel.costs import AMOUNT_MAX, MICROS

# One read handles at most this many bytes, so that it blocks the event loop only briefly.
READ_BYTES_MAX = 65_536
# A file is taken to have been rewritten if this many bytes before the read position have changed.
TAIL_BYTES = 256
_TERM = re.compile(
    rb"(?i:(usd|tokens(?!=\$)))=\$?((?:\d{1,18}(?:\.\d{0,200})?|\.\d{1,200})(?:[eE][+-]?\d{1,2})?)([kKMB]?)"
)
_FACTORS = {b"": 1, b"k": 10**3, b"K": 10**3, b"M": 10**6, b"B": 10**9}
_UNFINISHED_TERM = re.compile(rb"\S*")
_SCALES = {"usd": MICROS, "tokens": 1}


def _without_unfinished_term(data: bytes) -> bytes:
    """Cut off the last term unless white space follows it, so that the next read gets the whole term."""
    unfinished = _UNFINISHED_TERM.match(data[::-1])  # reversed, to match the bytes after the last white space
    assert unfinished is not None
    term_bytes = unfinished.end()
    if term_bytes >= READ_BYTES_MAX:
        return data  # The term fills a whole read. If it were cut off, reading would never advance.
    return data[: len(data) - term_bytes]


class CostFile:
    def __init__(self, path: Path) -> None:
        self.path = path
        self.problem = ""  # a warning about the first part of the file that could not be counted
        self._position = 0
        self._tail = b""
        self._sums: dict[str, Decimal] = {}
        self._taken: dict[str, int] = {}
        self._largest: dict[str, Decimal] = {}
        self._malformed = Counter[str]()

    def read(self, *, final: bool = False) -> bool:
        """Read the next part of the file, and return whether more follows.

        Unless ``final`` is set, a term counts only when white space follows it, because it may be half written.
        """
        try:
            # O_NONBLOCK keeps the worker from hanging if the program has put a pipe at this path.
            with open(os.open(self.path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
                data = self._read_new(file)
        except FileNotFoundError:
            return False
        except OSError as error:
            self.warn(f"it cannot be read: {error.strerror or error}")
            return False

        has_more = len(data) == READ_BYTES_MAX
        if has_more or not final:
            data = _without_unfinished_term(data)

        self._position = self._position + len(data)
        # The next read compares these bytes, to detect that the file was rewritten.
        self._tail = (self._tail + data)[-TAIL_BYTES:]
        for word in data.split():
            self._add(word)
        return has_more

    def take(self) -> tuple[int | None, int | None]:
        """Return the millionths of a dollar and the tokens that are new since the last call, each None if unchanged."""
        new: dict[str, int] = {}
        for unit, exact in self._sums.items():
            total = math.ceil(min(exact * _SCALES[unit], Decimal(AMOUNT_MAX)))
            is_first_report = unit not in self._taken  # Even a total of 0 is reported once.
            if is_first_report or total > self._taken[unit]:
                new[unit] = total - self._taken.get(unit, 0)
                self._taken[unit] = total
        return new.get("usd"), new.get("tokens")

    def estimate_malformed(self) -> tuple[int | None, int | None]:
        """Return the likely amounts of the malformed terms, like ``take``. Without a valid term, a unit is None."""
        usd, tokens = (self._malformed[unit] * self._largest.get(unit, 0) * scale for unit, scale in _SCALES.items())
        return math.ceil(min(usd, AMOUNT_MAX)) or None, math.ceil(min(tokens, AMOUNT_MAX)) or None

    def _read_new(self, file: BinaryIO) -> bytes:
        """Return the next unread bytes. If the file was rewritten, reset the sums and read from its start."""
        file.seek(self._position - len(self._tail))
        if file.read(len(self._tail)) != self._tail:
            self._position = 0
            self._tail = b""
            self._sums = {}
            self._malformed.clear()
            file.seek(0)
        return file.read(READ_BYTES_MAX) or b""

    def _add(self, word: bytes) -> None:
        """Add a term such as ``usd=0.012`` to the sums. A byte order mark before it is ignored."""
        term = _TERM.fullmatch(word.removeprefix(b"\xef\xbb\xbf"))
        if term is None:
            self._malformed.update(unit for unit in _SCALES if unit.encode() in word.lower())
            self.warn(f"{word[:40].decode(errors='replace')!r} is not a cost; write usd=0.012 or tokens=4000")
            return
        name, number, suffix = term.groups()
        unit = name.decode().lower()
        amount = Decimal(number.decode()) * _FACTORS[suffix]
        self._sums[unit] = self._sums.get(unit, Decimal(0)) + amount
        self._largest[unit] = max(amount, self._largest.get(unit, amount))

    def warn(self, problem: str) -> None:
        """Record a problem, unless one is recorded already."""
        self.problem = self.problem or f"part of TENURE_COST_FILE is unknown: {problem}"
