"""Times, durations and zones as people type them, and as programs print them."""

from __future__ import annotations

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from sidecar.files import times
from sidecar.scheduling import zones
from sidecar.text import durations

BERLIN = "Europe/Berlin"
NINE = times.parse_moment("2026-03-02T09:00:00+01:00", None)


@pytest.mark.parametrize(
    "text",
    [
        "2026-03-02 09:00:00 +01:00 CET", "2026-03-02 09:00:00 +0100", "2026-03-02 9:00", "2026-03-02T08:00Z",
        "2026-03-02 08:00:00Z", "2026-03-02 09:00:00+01", "2026-03-02 03:00 -0500 EST", "2026-03-02 13:45 +05:45 +0545",
        "2026-03-02 18:00 +10:00 ChST",
        "1772438400", "1772438400000", "09:00", "9:00",
    ],
)  # fmt: skip
def test_unambiguous_time_is_parsed(text: str) -> None:
    assert times.parse_when(text, BERLIN, NINE + 1) == NINE


@pytest.mark.parametrize(
    ("text", "ms"), [("2h ago", -7_200_000), ("in 1d", 86_400_000), ("In 90 ", 90_000), ("today", -9 * 3_600_000)]
)
def test_relative_time_is_parsed(text: str, ms: int) -> None:
    assert times.parse_when(text, BERLIN, NINE) == NINE + ms


@pytest.mark.parametrize(
    "text",
    [
        "202612160900", "20261216090000", "20261216", "177243840", "1772438400000000", "1772438400000000000",
        "03/02/2026", "2026-03-02 09:00 CET", "2026-03-02 09:00 +1", "2026-03-02 09:00 +010", "2026-03-02 +01:00",
        "2026-03-02 24:00", "2026-03-02 9", "2026-03-02 109:00", "900000d ago", "2 moons ago",
    ],
)  # fmt: skip
def test_ambiguous_time_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="not"):
        times.parse_when(text, BERLIN, NINE)


@given(ms=st.integers(1_000_000_000_000, 9_999_999_999_000), zone=st.sampled_from(sorted(zones.names())))
def test_printed_times_can_be_parsed(ms: int, zone: str) -> None:
    assert times.parse_when(zones.local(ms, zone), "UTC", 0) == ms
    assert times.parse_when(durations.utc(ms), zone, 0) == ms
    assert times.parse_when(str(ms), zone, 0) == ms
    assert times.parse_when(str(ms // 1_000), zone, 0) == ms // 1_000 * 1_000


@given(text=st.text(alphabet="0123456789-:+TZ. CE", max_size=30))
def test_parsers_raise_only_value_error(text: str) -> None:
    with contextlib.suppress(ValueError):
        assert 0 < times.parse_when(text, BERLIN, NINE) <= durations.MS_MAX
    with contextlib.suppress(ValueError):
        assert 0 <= durations.parse_duration(text) <= durations.MS_MAX


@pytest.mark.gate
@given(hours=st.integers(0, 14), sign=st.sampled_from("+-"), prefix=st.sampled_from(["UTC", "GMT", "gmt ", ""]))
def test_offset_is_answered_with_zones_that_work(hours: int, sign: str, prefix: str) -> None:
    with pytest.raises(zones.UnknownZoneError) as caught:
        zones.zone(f"{prefix}{sign}{hours:02}:00")
    named = {word.strip(",") for word in caught.value.hint.split()} & zones.names()
    assert named and not any(map(zones.warning, named))


def test_zone_abbreviation_suggests_city_and_est_warns() -> None:
    for name, city in (("PST", "America/Los_Angeles"), ("EDT", "America/New_York"), ("ist", "Asia/Kolkata")):
        with pytest.raises(zones.UnknownZoneError, match=f"did you mean {city}"):
            zones.zone(name)
    for known in zones.ABBREVIATIONS.values():
        assert set(known.split()) <= zones.names()
    assert "America/New_York has summer time" in zones.warning("EST")
    assert zones.warning("America/New_York") == ""
