"""The core's arithmetic gives the windows that the zone's calendar has."""

from datetime import datetime

from hypothesis import given
from hypothesis import strategies as st

from sidecar.core.extensions.budgets.specification import Window
from sidecar.core.extensions.budgets.windows import DAY_MS, HOUR_MS, UTC, around
from sidecar.scheduling import zones
from sidecar.services.translate.budget_specs import offsets_of

FROM_MS = 1_780_000_000_000
# Havana and Santiago change their clocks at midnight.
ZONES = ("Europe/Berlin", "Asia/Kathmandu", "America/Havana", "America/Santiago", "Australia/Lord_Howe")


def check(zone, offsets, wall_ms):
    for window, form in ((Window.DAY, "%F"), (Window.MONTH, "%Y-%m")):
        start_ms, end_ms = around(window, offsets, wall_ms)
        times = (start_ms - 1, start_ms, wall_ms, end_ms - 1, end_ms)
        before, first, now, last, after = (zone.clock(at_ms).strftime(form) for at_ms in times)
        assert before < first == now == last < after


def test_day_and_month_windows_match_calendar_at_clock_changes():
    for name in ZONES:
        offsets = offsets_of(name, FROM_MS)
        for change_ms in [FROM_MS, *(at_ms for at_ms, _ in offsets[1:])]:
            for away_ms in (-DAY_MS, -HOUR_MS, -1, 0, HOUR_MS - 1, HOUR_MS, DAY_MS):
                check(zones.zone(name), offsets, change_ms + away_ms)


@given(st.integers(40 * DAY_MS, 200_000 * DAY_MS))
def test_month_windows_match_calendar_in_any_year(wall_ms):
    check(zones.zone("UTC"), UTC, wall_ms)


def test_hour_window_follows_zone_offset():
    zone = zones.zone("Asia/Kathmandu")
    start_ms = zone.instant_ms(datetime(2027, 1, 1, 9))
    assert around(Window.HOUR, offsets_of(zone.name, FROM_MS), start_ms + 5) == (start_ms, start_ms + HOUR_MS)
