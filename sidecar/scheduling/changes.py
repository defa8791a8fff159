"""Maps patterns of local times to UTC across clock changes, according to a daylight saving time (DST) policy.

A *gap* is the range of local times that is skipped when clocks go forward. A *fold* is the range that occurs twice when
clocks go back.

UTC time is divided into pieces. Each piece lists the UTC offsets under which a matching local time is due:

* One offset: the ordinary case.
* No offset: the second pass through a fold whose times run only once.
* Two offsets: just after a gap whose times are shifted by its length. Both the new and the old offset apply.

A piece may also carry a gap. Matching times in that gap are due at the start of the piece.

A change of three hours or more is treated as a correction, not as DST (Apia lost a whole day in 2011). As in Debian's
cron, the new time applies at once: times in such a gap are dropped, and the VIXIE policy runs times in such a fold
twice.

Pieces are computed for one *block* at a time, which is a period of BLOCK_MS.
"""

from __future__ import annotations

from collections.abc import Iterator
from enum import Enum
from functools import lru_cache
from typing import Protocol

import msgspec

from sidecar.scheduling.cron import MINUTE_MS
from sidecar.scheduling.zones import BLOCK_MS, DAY_MS, Change, Zone

CORRECTION_MS = 3 * 3_600_000
# The longest span that a search for a due time covers. Any date pattern recurs within 40 years (the worst case is 29
# February on a given weekday, across 2100). A search reaches this limit only if clock changes skip every matching time.
SEARCH_MAX_MS = 100 * 366 * DAY_MS


class LocalTimePattern(Protocol):
    """A set of local times, in milliseconds."""

    def next(self, from_ms: int) -> int | None: ...
    def previous(self, until_ms: int) -> int | None: ...
    def count(self, from_ms: int, until_ms: int) -> int: ...
    def matches(self, local_ms: int) -> bool: ...


class Times(Protocol):
    """The due times of a schedule, ignoring its active window. Ranges are from_ms <= t < until_ms."""

    def first(self, from_ms: int, until_ms: int) -> int | None: ...
    def last(self, from_ms: int, until_ms: int) -> int | None: ...
    def count(self, from_ms: int, until_ms: int) -> int: ...


class Rule(Enum):
    PLAIN = 1  # times in a gap are skipped, and times in a fold run twice
    FIRST = 2  # times in a gap are skipped, and times in a fold run only on the first pass
    GAP_END = 3  # like FIRST, but times in a gap are due at the end of the gap
    SHIFT = 4  # like FIRST, but times in a gap are delayed by the length of the gap


class OffsetRange(msgspec.Struct, frozen=True):
    """A range of UTC time, start_ms <= t < end_ms, in which local times map to UTC with the same offsets."""

    start_ms: int
    end_ms: int
    offsets: tuple[int, ...]
    # A range (from, until) of skipped local times. Any match in this range is due at start_ms.
    gap: tuple[int, int] | None = None

    def first(self, pattern: LocalTimePattern, from_ms: int, until_ms: int) -> int | None:
        """Return the piece's first due time with from_ms <= t < until_ms."""
        if from_ms <= self.start_ms < until_ms and self._gap_is_due(pattern):
            return self.start_ms
        start = max(self.start_ms, from_ms)
        end = min(self.end_ms, until_ms)
        times = []
        for offset in self.offsets:
            local = pattern.next(start + offset)
            if local is not None and local - offset < end:
                times.append(local - offset)
        return min(times, default=None)

    def last(self, pattern: LocalTimePattern, from_ms: int, until_ms: int) -> int | None:
        """Return the piece's last due time with from_ms <= t < until_ms."""
        start = max(self.start_ms, from_ms)
        end = min(self.end_ms, until_ms)
        times = []
        for offset in self.offsets:
            local = pattern.previous(end + offset)
            if local is not None and local - offset >= start:
                times.append(local - offset)
        # The gap is due at the piece's start, so any other match is later.
        if not times and from_ms <= self.start_ms < until_ms and self._gap_is_due(pattern):
            return self.start_ms
        return max(times, default=None)

    def count(self, pattern: LocalTimePattern, from_ms: int, until_ms: int) -> int:
        """Count the piece's due times with from_ms <= t < until_ms."""
        start = max(self.start_ms, from_ms)
        end = min(self.end_ms, until_ms)
        # A time can match under both offsets, and a sum would count it twice.
        if len(self.offsets) > 1:
            return sum(1 for _ in self._walk(pattern, start, end))
        total = sum(pattern.count(start + o, end + o) for o in self.offsets)
        if from_ms <= self.start_ms < until_ms and self._gap_is_due(pattern):
            # All matches in the gap become one due time at the piece's start, which may be due anyway.
            is_counted = any(pattern.matches(self.start_ms + o) for o in self.offsets)
            if not is_counted:
                total += 1
        return total

    def _walk(self, pattern: LocalTimePattern, start: int, end: int) -> Iterator[int]:
        # Visit the due times one by one. This is cheap, because a piece with two offsets is short: it lasts only as
        # long as the gap before it, which is less than CORRECTION_MS.
        while (found := self.first(pattern, start, end)) is not None:
            yield found
            start = found + 1

    def _gap_is_due(self, pattern: LocalTimePattern) -> bool:
        """Return whether the pattern matches a local time that was skipped just before this piece."""
        if self.gap is None:
            return False
        gap_start, gap_end = self.gap
        found = pattern.next(gap_start)
        return found is not None and found < gap_end


class ZonedPattern:
    """The due times of a pattern of local times in one time zone.

    Times are UTC milliseconds, and every range is from_ms <= t < until_ms. ``first`` and ``last`` search no further
    than SEARCH_MAX_MS.
    """

    def __init__(self, pattern: LocalTimePattern, zone: Zone, rule: Rule) -> None:
        self.pattern = pattern
        self.zone = zone
        self.rule = rule

    def first(self, from_ms: int, until_ms: int) -> int | None:
        at = from_ms
        until_ms = min(until_ms, from_ms + SEARCH_MAX_MS)
        while at < until_ms:
            piece = self._piece(at)
            found = piece.first(self.pattern, at, until_ms)
            if found is not None:
                return found
            # Skip ahead to one day before the pattern's next matching local time. No due time is missed, because local
            # time and UTC differ by less than a day.
            ahead = self.pattern.next(at - DAY_MS)
            if ahead is None:
                return None
            at = max(piece.end_ms, ahead - DAY_MS)
        return None

    def last(self, from_ms: int, until_ms: int) -> int | None:
        end = until_ms
        from_ms = max(from_ms, until_ms - SEARCH_MAX_MS)
        while end > from_ms:
            piece = self._piece(end - 1)
            found = piece.last(self.pattern, from_ms, end)
            if found is not None:
                return found
            # Skip back to one day after the previous matching local time. Local time and UTC differ by less than that.
            behind = self.pattern.previous(end + DAY_MS)
            if behind is None:
                return None
            end = min(piece.start_ms, behind + DAY_MS)
        return None

    def count(self, from_ms: int, until_ms: int) -> int:
        total = 0
        at = from_ms
        while at < until_ms:
            piece = self._piece(at)
            total += piece.count(self.pattern, at, until_ms)
            at = piece.end_ms
        return total

    def _piece(self, at_ms: int) -> OffsetRange:
        block = _pieces(self.zone, self.rule, at_ms // BLOCK_MS)
        return next(piece for piece in block if at_ms < piece.end_ms)

    def mark(self, due_ms: int) -> str:
        """Describe how a clock change affects this due time, or return "" if none does."""
        for change in self.zone.changes(due_ms - DAY_MS, due_ms + DAY_MS):
            is_fold = change.new_ms < change.old_ms
            size_ms = abs(change.new_ms - change.old_ms)
            if (origin := self._origin_in_gap(change, due_ms)) is not None:
                return f"{_format_clock(origin)} is in the gap, moved to {_format_clock(due_ms + change.new_ms)}"
            if is_fold and change.at_ms <= due_ms < change.at_ms + size_ms:
                return f"second of two {_format_clock(due_ms + change.new_ms)}"
            if is_fold and change.at_ms - size_ms <= due_ms < change.at_ms:
                return f"first of two {_format_clock(due_ms + change.old_ms)}"
        return ""

    def is_moved_from_gap(self, due_ms: int) -> bool:
        changes = self.zone.changes(due_ms - DAY_MS, due_ms + DAY_MS)
        return any(self._origin_in_gap(change, due_ms) is not None for change in changes)

    def _origin_in_gap(self, change: Change, due_ms: int) -> int | None:
        """Return the local time that ``change`` skipped and that was moved to ``due_ms``, or None if there is none."""
        gap_start = change.at_ms + change.old_ms
        gap_end = change.at_ms + change.new_ms
        if not 0 < gap_end - gap_start < CORRECTION_MS:
            return None
        if self.rule is Rule.GAP_END and due_ms == change.at_ms:
            found = self.pattern.next(gap_start)
            if found is not None and found < gap_end:
                return found
        elif self.rule is Rule.SHIFT:
            moved = due_ms + change.old_ms
            if gap_start <= moved < gap_end and self.pattern.matches(moved):
                return moved
        return None


def _format_clock(local_ms: int) -> str:
    hours, minutes = divmod(local_ms % DAY_MS // MINUTE_MS, 60)
    return f"{hours:02}:{minutes:02}"


@lru_cache(maxsize=8192)
def _pieces(zone: Zone, rule: Rule, block: int) -> tuple[OffsetRange, ...]:
    """Return the pieces that together cover one block of time."""
    start = block * BLOCK_MS
    end = (block + 1) * BLOCK_MS
    # Start a day early, because the effect of an earlier change may extend into this block.
    changes = zone.changes(start - DAY_MS, end)
    first_change_ms = changes[0].at_ms if changes else end
    pieces = [OffsetRange(start - DAY_MS, first_change_ms, offsets=(zone.offset_ms(start - DAY_MS),))]
    for index, change in enumerate(changes):
        next_change_ms = changes[index + 1].at_ms if index + 1 < len(changes) else end
        pieces += _pieces_after(change, next_change_ms, rule)
    # Drop the pieces that are empty or end before the block.
    return tuple(_clip_start(piece, start) for piece in pieces if piece.end_ms > max(start, piece.start_ms))


def _pieces_after(change: Change, end: int, rule: Rule) -> Iterator[OffsetRange]:
    """Yield the pieces from a clock change until ``end``, which is the next change or the end of the block."""
    at = change.at_ms
    is_gap = change.new_ms > change.old_ms
    is_fold = change.new_ms < change.old_ms
    size_ms = abs(change.new_ms - change.old_ms)
    is_dst = size_ms < CORRECTION_MS
    new = (change.new_ms,)
    uses_gap_end = is_dst and rule is Rule.GAP_END
    skips_repeated_times = uses_gap_end or rule in (Rule.FIRST, Rule.SHIFT)
    if is_gap and uses_gap_end:
        # The piece carries the gap, whose times are due at its start.
        yield OffsetRange(at, end, new, gap=(at + change.old_ms, at + change.new_ms))
    elif is_gap and is_dst and rule is Rule.SHIFT:
        # For the length of the gap, the skipped times are due too, under the old offset.
        middle = min(at + size_ms, end)
        yield OffsetRange(at, middle, (change.new_ms, change.old_ms))
        yield OffsetRange(middle, end, new)
    elif is_fold and skips_repeated_times:
        # Nothing is due in the second pass through the fold.
        middle = min(at + size_ms, end)
        yield OffsetRange(at, middle, offsets=())
        yield OffsetRange(middle, end, new)
    else:
        yield OffsetRange(at, end, new)


def _clip_start(piece: OffsetRange, start: int) -> OffsetRange:
    """Cut off the part before ``start``. A cut piece loses its gap, whose matches were due at the old start."""
    return piece if piece.start_ms >= start else OffsetRange(start, piece.end_ms, piece.offsets)
