"""Checks time zone names against this machine's database, which may be older or smaller than the sidecar's."""

from __future__ import annotations

import difflib
import functools
import zoneinfo

from tenure._base.text import format_value

# The time zone database adds new zones only to these areas. An unknown name in one of them may therefore be valid on a
# sidecar with a newer database.
_AREAS = ("Africa", "America", "Antarctica", "Arctic", "Asia", "Atlantic", "Australia", "Europe", "Indian", "Pacific")


@functools.cache
def zone_names() -> set[str]:
    return zoneinfo.available_timezones() - {"localtime"}


def is_known_zone(name: str) -> bool:
    try:
        zoneinfo.ZoneInfo(name)
    except (KeyError, ValueError, OSError):
        return False
    return True


def is_surely_unknown_zone(name: str) -> bool:
    """Return whether the zone name is certainly invalid. If in doubt, return False, so that the sidecar decides."""
    if name in ("", "UTC") or is_known_zone(name):
        return False
    if name.lower() in map(str.lower, zone_names()):  # a known zone with wrong capitals
        return True
    # Some distributions ship legacy zone names in a separate package. If that package is missing, an unknown name could
    # be a valid legacy name.
    has_old_names = "US/Eastern" in zone_names()
    if not has_old_names:
        return False
    # A name in a known area, such as "Europe/", may be newer than this machine's database.
    may_be_new = name.startswith(tuple(f"{area}/" for area in _AREAS))
    return not may_be_new


def describe_unknown_zone(name: str) -> str:
    near = difflib.get_close_matches(name[:64].title(), zone_names(), n=1, cutoff=0.8)
    hint = f" (did you mean {near[0]!r}?)" if near else ""
    return f"zone must be an IANA time zone such as 'Europe/Berlin', not {format_value(name)}{hint}"
