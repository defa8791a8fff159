"""Time zones from the tzdata package, as periods of constant UTC offset. The host's database is never read.

All arithmetic uses UTC integers. Python compares and subtracts aware datetimes of one zone by their wall clock time,
which is wrong around a clock change. This module therefore never returns an aware datetime.
"""

from __future__ import annotations

import re
from datetime import datetime, timedelta
from functools import cache, lru_cache
from pathlib import Path
from zoneinfo import ZoneInfo

import msgspec
import tzdata

_TZDATA_DIR = Path(tzdata.__file__).parent
DAY_MS = 86_400_000
# The clock changes of a zone are computed and cached in blocks of this many days.
BLOCK_DAYS = 400
BLOCK_MS = BLOCK_DAYS * DAY_MS
# Clock changes are found by sampling a zone's UTC offset at this interval. This misses none, because since 1970 no zone
# has had two changes less than six days apart. A test compares the results with tzdata's tables.
PROBE_S = 6 * 86_400
MILLISECOND = timedelta(milliseconds=1)
_OFFSET = re.compile(r"(?:UTC|GMT|Z)?\s*[+-]\s*\d{1,2}(?::?\d\d)?", re.IGNORECASE)
# In tzdata, these zones never observe DST. People often use their names by mistake for regions that do, such as EST for
# New York.
WITHOUT_SUMMER = {
    "EST": ("UTC-5", "America/New_York"), "MST": ("UTC-7", "America/Denver"), "GMT": ("UTC", "Europe/London"),
}  # fmt: skip
# Common abbreviations that are not IANA names, mapped to the zones that use them.
ABBREVIATIONS = {
    "PST": "America/Los_Angeles", "PDT": "America/Los_Angeles", "PT": "America/Los_Angeles", "MDT": "America/Denver",
    "CST": "America/Chicago Asia/Shanghai", "CDT": "America/Chicago", "EDT": "America/New_York",
    "ET": "America/New_York", "CT": "America/Chicago", "MT": "America/Denver", "AST": "America/Halifax",
    "ADT": "America/Halifax", "AKST": "America/Anchorage", "AKDT": "America/Anchorage", "BRT": "America/Sao_Paulo",
    "BST": "Europe/London", "IST": "Asia/Kolkata Europe/Dublin Asia/Jerusalem", "WEST": "Europe/Lisbon",
    "CEST": "Europe/Berlin", "EEST": "Europe/Helsinki", "MSK": "Europe/Moscow", "SAST": "Africa/Johannesburg",
    "GST": "Asia/Dubai", "PKT": "Asia/Karachi", "WIB": "Asia/Jakarta", "SGT": "Asia/Singapore", "HKT": "Asia/Hong_Kong",
    "JST": "Asia/Tokyo", "KST": "Asia/Seoul", "AWST": "Australia/Perth", "ACST": "Australia/Adelaide",
    "AEST": "Australia/Sydney Australia/Brisbane", "AEDT": "Australia/Sydney", "NZST": "Pacific/Auckland",
    "NZDT": "Pacific/Auckland",
}  # fmt: skip


class UnknownZoneError(ValueError):
    """The installed tzdata has no zone with this name. ``hint`` suggests what may have been meant."""

    def __init__(self, name: str, hint: str) -> None:
        super().__init__(f"unknown time zone {name!r}: {hint}")
        self.hint = hint


class Change(msgspec.Struct, frozen=True):
    """A clock change: at ``at_ms``, the UTC offset changes from ``old_ms`` to ``new_ms``."""

    at_ms: int
    old_ms: int
    new_ms: int


class Zone:
    """A time zone. Use ``zone()`` to get an instance."""

    def __init__(self, name: str, info: ZoneInfo) -> None:
        self.name = name
        self._info = info

    def offset_ms(self, at_ms: int) -> int:
        """Return how far local time is ahead of UTC at ``at_ms``."""
        return self.offset_at_second(at_ms // 1000) // MILLISECOND

    def offset_at_second(self, at_s: int) -> timedelta:
        offset = datetime.fromtimestamp(at_s, self._info).utcoffset()
        assert offset is not None
        return offset

    def local(self, at_ms: int) -> str:
        """Format a time as "2026-03-29 03:00:00 +02:00 CEST". Milliseconds appear only if they are not zero."""
        seconds, millis = divmod(at_ms, 1000)
        moment = datetime.fromtimestamp(seconds, self._info)
        fraction = f".{millis:03}" if millis else ""
        offset = moment.isoformat()[len("YYYY-MM-DDTHH:MM:SS") :]
        name = moment.tzname() or ""
        # A zone without an abbreviation uses its offset as its name. Do not print the offset twice.
        return f"{moment:%Y-%m-%d %H:%M:%S}{fraction} {offset}" + (f" {name}" if name.isalpha() else "")

    def iso(self, at_ms: int) -> str:
        """Format a time as "2026-03-29T03:00:00+02:00". Milliseconds appear only if they are not zero."""
        moment = datetime.fromtimestamp(at_ms // 1000, self._info) + at_ms % 1000 * MILLISECOND
        return moment.isoformat(timespec="milliseconds" if at_ms % 1000 else "seconds")

    def clock(self, at_ms: int) -> datetime:
        """Return the local time at ``at_ms`` as a naive datetime."""
        return datetime.fromtimestamp(at_ms // 1000, self._info).replace(tzinfo=None)

    def instant_ms(self, clock: datetime) -> int:
        """Convert a naive local time to UTC milliseconds.

        If the time occurs twice because clocks go back, the first instant is used unless ``clock.fold`` is set. If the
        time is skipped because clocks go forward, the offset from before the change is used.
        """
        return int(clock.replace(tzinfo=self._info).timestamp() * 1000)

    def changes(self, from_ms: int, until_ms: int) -> list[Change]:
        """Return the clock changes with from_ms <= at_ms < until_ms, oldest first."""
        blocks = range(from_ms // BLOCK_MS, (until_ms - 1) // BLOCK_MS + 1)
        found = []
        for block in blocks:
            for change in _changes_of_block(self, block):
                if from_ms <= change.at_ms < until_ms:
                    found.append(change)
        return found


def zone(name: str) -> Zone:
    """Return the zone with this IANA name, or UTC for "".

    Raise UnknownZoneError, with suggestions, if there is no such zone.
    """
    return _load(name or "UTC")


@lru_cache(maxsize=1024)
def _load(name: str) -> Zone:
    # The name becomes a file path below, so accept only names that tzdata lists.
    if name not in names():
        near = _suggest_names(name)
        suggestion = f"did you mean {' or '.join(near)}?" if near else "such as Europe/Berlin"
        is_offset = _OFFSET.fullmatch(name.strip())
        hint = "an offset is not a zone; name a city, such as Europe/Berlin, or UTC" if is_offset else suggestion
        raise UnknownZoneError(name, f"an IANA name of tzdata {tzdata_version()}; {hint}")
    with _TZDATA_DIR.joinpath("zoneinfo", *name.split("/")).open("rb") as file:
        return Zone(name, ZoneInfo.from_file(file, key=name))


def warning(name: str) -> str:
    """Return a warning if the zone's name is commonly misunderstood, or "" otherwise."""
    if etc := re.fullmatch(r"Etc/GMT([+-])([1-9]\d?)", name):
        offset = f"UTC{'-' if etc[1] == '+' else '+'}{etc[2]}"
        return f"{name} is {offset} all year, because its sign is inverted; name a city, such as Europe/Berlin"
    if name not in WITHOUT_SUMMER:
        return ""
    offset, city = WITHOUT_SUMMER[name]
    return f"{name} stays at {offset} in summer, too; {city} has summer time"


def _suggest_names(name: str) -> list[str]:
    """Return up to three zones that ``name`` may mean: by abbreviation, other case, city or similar spelling."""
    import difflib  # imported only when needed, so that a sidecar does not normally hold it in memory

    if known := ABBREVIATIONS.get(name.strip().upper()):
        return known.split()
    folded = {known.casefold(): known for known in sorted(names())}
    wanted = name.strip().replace(" ", "_").casefold()
    if wanted in folded:
        return [folded[wanted]]
    same_city = [known for lower, known in folded.items() if lower.rsplit("/", 1)[-1] == wanted]
    if same_city:
        return same_city[:3]
    return [folded[near] for near in difflib.get_close_matches(wanted, folded, n=3, cutoff=0.7)]


@cache
def names() -> frozenset[str]:
    """Return the names of all zones."""
    return frozenset((_TZDATA_DIR / "zones").read_text("utf-8").split())


def tzdata_version() -> str:
    """Return the tzdata version, such as "2026.6". Nodes with the same version compute the same due times."""
    return tzdata.__version__


def local(due_ms: int, zone_name: str) -> str:
    """Format a time in the named zone, with its offset. Raise UnknownZoneError if there is no such zone."""
    return zone(zone_name).local(due_ms)


def iso(due_ms: int, zone_name: str) -> str:
    """Format a time in the named zone as ISO 8601. Fall back to UTC if this node does not know the zone."""
    return zone(zone_name if zone_name in names() else "UTC").iso(due_ms)


@lru_cache(maxsize=16_384)
def _changes_of_block(zone: Zone, block: int) -> tuple[Change, ...]:
    """Find a block's clock changes by sampling the offset every PROBE_S, and bisecting where it differs."""
    found = []
    # Start one second before the block, so that a clock change at the block's first second is detected too.
    low = block * BLOCK_MS // 1000 - 1
    end = (block + 1) * BLOCK_MS // 1000
    before = zone.offset_at_second(low)
    while low < end - 1:
        high = min(low + PROBE_S, end - 1)
        after = zone.offset_at_second(high)
        if after != before:
            moment = _moment_of_change(zone, low, high, after)
            found.append(Change(moment * 1000, before // MILLISECOND, after // MILLISECOND))
            before = after
        low = high
    return tuple(found)


def _moment_of_change(zone: Zone, low: int, high: int, offset: timedelta) -> int:
    """Return the first second at which the zone has the UTC offset ``offset``, found by bisection.

    The zone must have that offset at second ``high``, and a different one at second ``low``.
    """
    while high - low > 1:
        middle = (low + high) // 2
        if zone.offset_at_second(middle) == offset:
            high = middle
        else:
            low = middle
    return high
