"""A schedule's text is read as a job file reads it, and a surprising value is rejected or logged."""

import json
import random
import re
from contextlib import suppress
from datetime import UTC, date, datetime
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest
import tenure
from tenure._api.jobs.options import job_spec

from sidecar.files.times import parse_moment
from sidecar.scheduling import zones
from sidecar.scheduling.schedules import RECENT_MS
from tests.client.testing.backends import JOB, address, client, name, real

__all__ = ["address", "client", "name", "real"]

TIMES = json.loads((Path(__file__).parents[4] / "clients/conformance/times.json").read_bytes())["times"]
NEW_YORK = ZoneInfo("America/New_York")


def read_in_both(text, zone):
    in_client = in_file = None
    with suppress(tenure.InvalidArgument):
        in_client = job_spec({"schedule": text, "zone": zone}).schedule.once_wall_ms or None
    with suppress(ValueError):
        in_file = parse_moment(text, zone)
    assert in_client == in_file, (text, zone)
    return in_client


@pytest.mark.parametrize("option", ["anchor", "start", "end"])
def test_other_times_take_text(option):
    options = {"schedule": "every 2d", "zone": NEW_YORK.key}
    expected = job_spec(options | {option: datetime(2041, 7, 6, 9, tzinfo=NEW_YORK)})
    for text in ("2041-07-06 9:00", "2041-07-06T13:00Z"):
        assert job_spec(options | {option: text}) == expected
    for text, why in (("2041-07-06", "2040-01-31 09:00"), ("2041-03-10 02:30", "skips it")):
        with pytest.raises(tenure.TenureError, match=f"^{option} .*{why}"):
            job_spec(options | {option: text})


def test_shared_times_are_read_as_in_files():
    for text, zone, expected in TIMES:
        assert read_in_both(text, zone) == (expected and round(datetime.fromisoformat(expected).timestamp() * 1000))


def test_clock_changes_are_read_as_in_files():
    chance = random.Random(0)
    found = []
    for zone in ("Europe/Dublin", "America/Santiago", "Australia/Lord_Howe", "Pacific/Chatham"):
        for change in zones.zone(zone).changes(RECENT_MS, RECENT_MS + 365 * zones.DAY_MS):
            for minutes in chance.sample(range(-90, 90), 20):
                clock = datetime.fromtimestamp((change.at_ms + change.old_ms) / 1000 + minutes * 60, UTC)
                found.append(read_in_both(f"{clock:%Y-%m-%d %H:%M}", zone))
    assert None in found and any(found)


@pytest.mark.parametrize(
    ("options", "warning"),
    [
        ({"schedule": datetime(2041, 3, 10, 2, 30), "zone": NEW_YORK.key}, "read as 2041-03-10T02:30:00-05:00"),
        ({"schedule": datetime(2041, 11, 3, 1, 30, tzinfo=NEW_YORK)}, "occurs twice"),
        ({"schedule": "every 1d", "anchor": datetime(2041, 1, 1, 9, tzinfo=NEW_YORK)}, "the job follows UTC"),
        ({"schedule": "every 1d", "anchor": datetime(2041, 1, 1, 9, tzinfo=NEW_YORK), "zone": NEW_YORK.key}, ""),
        ({"schedule": datetime(2041, 1, 1, 9, tzinfo=NEW_YORK)}, ""),
    ],
)
def test_surprising_datetime_keeps_its_instant(caplog, options, warning):
    schedule = job_spec(options).schedule
    given = options.get("anchor", options["schedule"]).replace(tzinfo=NEW_YORK)
    assert (schedule.once_wall_ms or schedule.interval.anchor_wall_ms) == given.timestamp() * 1000
    assert warning in caplog.text if warning else not caplog.text


@pytest.mark.process
async def test_one_message_suggests_only_accepted_forms(client, name):
    advice = set()
    texts = ("every day at 9am", "every hour", "every", "soon", "20s", "", "2041-03-15", "Monday to Friday at 9am")
    for schedule in (*texts, 20, date(2041, 3, 15)):
        with pytest.raises(tenure.InvalidArgument) as caught:
            await client.apply_job(name, schedule=schedule, **JOB)
        advice.add(re.search("schedule must be (.*), not ", str(caught.value))[1])
    (text,) = advice
    forms = re.findall('"(.*?)"', text)
    assert len(forms) == 3
    for revision, form in enumerate([*forms, *(f"every 2{unit}" for unit in "smhd")], 1):
        assert await client.apply_job(name, schedule=form, **JOB) == revision
    await client.edit_job(name, schedule=forms[-1].removesuffix("-05:00"), zone="Asia/Tokyo")
    await client.delete_job(name)


@pytest.mark.process
async def test_text_is_local_to_the_stored_zone(client, name):
    await client.apply_job(name, schedule="2041-03-15T09:00:00", zone=NEW_YORK.key, **JOB)
    options = (await client.get_job(name)).options
    assert (options["schedule"], options["remove_when_over"]) == (datetime(2041, 3, 15, 13, tzinfo=UTC), True)
    await client.edit_job(name, schedule="2041-01-15 09:00")
    assert (await client.get_job(name)).options["schedule"] == datetime(2041, 1, 15, 14, tzinfo=UTC)
    with pytest.raises(tenure.InvalidArgument, match="has passed"):
        await client.edit_job(name, schedule="2021-01-15 09:00")


@pytest.mark.process
async def test_sidecars_schedule_warnings_are_logged(real, name, caplog):
    async with tenure.connect(real.address) as client:
        await client.apply_job(name, after="700d", **JOB)
        await client.edit_job(name, zone="Asia/Tokyo")
        assert "zone: schedule stays at" in caplog.text
        await client.edit_job(name, after="1h")
        assert not any(each.startswith("schedule") for each in (await client.get_job(name)).warnings)
