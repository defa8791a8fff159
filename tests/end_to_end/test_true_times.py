"""A schedule, delay or retry comes when it was asked for, or the definition is rejected."""

from __future__ import annotations

import math
import re
from datetime import UTC, datetime, timedelta
from zoneinfo import ZoneInfo

import pytest
import tenure
from tenure.v1 import job_pb2, job_pb2_grpc

from scripts import releases
from tests.client.conftest import folder as folder
from tests.client.sidecar_helpers import working
from tests.end_to_end.test_catch_up import cli, run_python
from tests.support import sidecars
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

JOB = {"owner": "a", "runbook_url": "https://a.example"}
BERLIN = ZoneInfo("Europe/Berlin")
MONDAY = datetime(2041, 1, 7, 9, tzinfo=BERLIN)
FORTNIGHTLY = {"schedule": "every 14d", "zone": BERLIN.key, "start": "2041-01-07 09:00", **JOB}
WEEK = {"schedule": "@daily", "misfire_policy": "all", "catch_up_max": 7, **JOB}
DAY_S = 86_400
FILE = """jobs:
  - {name: filed, owner: a, runbook_url: "https://a.example", schedule: every 14d, start: 2041-01-07T09:00:00Z,
     retry_initial: 10m, misfire_policy: all, catch_up_max: 2}
"""
OLD_JOBS = {
    "fortnightly": FORTNIGHTLY,
    "week": WEEK | {"retry_initial": "10m"},
    "capped": JOB | {"retry_initial": "10m", "retry_max": "2m"},
}
DEFINER = f"""
import asyncio, sys, tenure

async def main():
    async with tenure.connect(sys.argv[1]) as client:
        for name, options in {OLD_JOBS}.items():
            client.job(name, **options)(print)
        working = asyncio.create_task(client.work())
        while sum([job.workers async for job in client.list_jobs()]) < 3:
            await asyncio.sleep(0.01)
        client.stop_work()
        await working

asyncio.run(asyncio.wait_for(main(), 60))
"""


@pytest.fixture
async def nodes(folder):
    found = list(sidecars.three(folder).values())
    try:
        await restart(found)
        yield found
    finally:
        for node in found:
            node.kill()


async def restart(nodes, environment=None):
    for node in nodes:
        node.kill()
    for node in nodes:
        node.start(environment=environment)
    await sidecars.all_ready(nodes)


async def boot(node, **jobs):
    """Define jobs from code, as a replica does when it starts."""
    async with tenure.connect(node.address) as client:
        for name, options in jobs.items():
            client.job(name, **options)(print)

        async def is_served():
            return sum([job.workers async for job in client.list_jobs() if job.name in jobs]) == len(jobs)

        async with working(client):
            await eventually(is_served)


async def list_due(client):
    return {job.name: await client.preview_job(job.name, count=2) async for job in client.list_jobs()}


async def test_intervals_count_from_their_start(nodes, folder, caplog):
    node = nodes[0]
    file = folder / "jobs.yaml"
    file.write_text(FILE)
    assert "2041-01-21 09:00" in await cli(node, "job", "preview", "-f", file)
    assert "Every 14 days at 09:00" in await cli(node, "job", "apply", "-f", file, "--dry-run", "--json")
    await cli(node, "job", "apply", "-f", file)
    first = datetime.now(UTC).replace(microsecond=0) - timedelta(seconds=1)
    await boot(node, booted=JOB | {"schedule": "every 14d", "start": first}, coded=FORTNIGHTLY)
    async with tenure.connect(node.address) as client:
        await client.apply_job("applied", **FORTNIGHTLY)
        await client.apply_job("brief", **FORTNIGHTLY | {"end": "2041-01-08 09:00"})
        await client.apply_job("midnight", schedule="every 3d", zone=BERLIN.key, **JOB)
        await client.apply_job("reminder", after="730d", **JOB)
        due = await list_due(client)
    assert due["applied"] == due["coded"] == [MONDAY, MONDAY + timedelta(days=14)]
    assert (due["brief"], due["filed"][0]) == ([MONDAY], MONDAY.replace(tzinfo=UTC))
    assert due["booted"][0] == first + timedelta(days=14)
    assert f"{due['midnight'][0].astimezone(BERLIN):%H:%M}" == "00:00"
    assert (due["reminder"][0] - first).days == 730

    await restart(nodes)
    await boot(nodes[1], booted=JOB | {"schedule": "every 14d", "start": datetime.now(UTC)}, coded=FORTNIGHTLY)
    assert "is not as this program defines it" not in caplog.text
    assert "1 unchanged" in await cli(node, "job", "apply", "-f", file)
    file.write_text(await cli(node, "job", "export"))
    assert "7 unchanged" in await cli(node, "job", "apply", "-f", file)
    async with tenure.connect(node.address) as client:
        assert await list_due(client) == due
        assert await client.occurrences("booted") == []
        await client.delete_job("booted")
        await cli(node, "job", "apply", "-f", file)
        assert await list_due(client) == due
        await client.apply_job("anchored", anchor=MONDAY, **FORTNIGHTLY)
        for name in ("applied", "anchored"):
            await client.edit_job(name, start="2041-01-08 10:00")
            assert await client.preview_job(name, count=1) == [MONDAY + timedelta(hours=25)]


async def test_limits_follow_the_options_that_they_bound(nodes):
    async def limits():
        options = (await client.get_job("week")).options
        return options["retry_max"], options["catch_up_window"] / DAY_S, options["starting_deadline"] / DAY_S

    async with tenure.connect(nodes[0].address) as client:
        await client.apply_job("week", retry_initial="10m", **WEEK)
    await restart(nodes)
    async with tenure.connect(nodes[1].address) as client:
        assert await limits() == (600, 7, 7)
        for changes, expected in (
            ({"retry_initial": "20m", "catch_up_max": 3}, (1_200, 3, 3)),
            ({"retry_initial": "2s", "schedule": "0 9 * * MON-FRI"}, (60, 5, 5)),
            ({"retry_max": "1h", "starting_deadline": "9d"}, (3_600, 5, 9)),
            ({"retry_initial": "5m", "schedule": "every 2d"}, (3_600, 6, 9)),
            ({"catch_up_window": "8d"}, (3_600, 8, 9)),
            ({"catch_up_max": 2}, (3_600, 8, 9)),
        ):
            await client.edit_job("week", **changes)
            assert await limits() == expected, changes

        for option, options in (
            ("retry_max", JOB | {"retry_initial": "10m", "retry_max": "1m"}),
            ("catch_up_window", WEEK | {"catch_up_window": "1h"}),
            ("canary.value", JOB | {"canary": {"percent": 5, "label": "a", "value": "b"}, "selector": {"a": ["c"]}}),
            ("schedule", JOB | {"schedule": "every 400d"}),
            ("after", JOB | {"after": "4000d"}),
            ("after", JOB | {"after": math.inf}),
            ("history_age", JOB | {"history_age": "730d"}),
            ("retry_initial", JOB | {"retry_initial": "730d"}),
        ):
            with pytest.raises(tenure.InvalidArgument, match=f"'new': {option} "):
                await client.apply_job("new", **options)
        await client.apply_job("new", run_timeout="730d", retry_max=1e9, **JOB)


async def test_requested_delay_can_take_days(folder):
    async def defer(run):
        raise tenure.NotNow(after="3d")

    async def is_deferred():
        return (await client.get_occurrence(occurrence)).state == "retrying"

    node = sidecars.one(folder)
    try:
        await restart([node])
        async with tenure.connect(node.address) as client:
            client.job("later")(defer)
            await client.apply_job("later", **JOB)
            async with working(client):
                occurrence = await client.trigger_job("later")
                await eventually(is_deferred)
        await restart([node])
        start = re.search(r"starts again at (\S+ \S+Z)", await cli(node, "explain", "later", "--json"))[1]
        assert round((datetime.fromisoformat(start).timestamp() - occurrence.due_wall_ms / 1_000) / DAY_S) == 3
    finally:
        node.kill()
    with pytest.raises(tenure.InvalidArgument, match="at most 30 days"):
        tenure.Retry(after="31d")


async def preview_all(node):
    """Return the next due times of each job. This uses the stubs, because the client rejects an old cluster."""
    async with node.channel() as channel:
        stub = job_pb2_grpc.JobServiceStub(channel)
        due = {}
        for name in (*OLD_JOBS, "filed"):
            request = job_pb2.PreviewJobRequest(tenant="default", name=name, count=2)
            due[name] = [each.due_wall_ms for each in (await stub.PreviewJob(request, timeout=sidecars.START_S)).due]
        return due


async def test_jobs_of_level_9_stay_unchanged(folder, caplog):
    node = sidecars.one(folder)
    old = sidecars.base_environment() | releases.get("0.9.0").environment
    file = folder / "jobs.yaml"
    file.write_text(FILE)
    try:
        await restart([node], old)
        await run_python(old, "-c", DEFINER, node.address)
        await run_python(old, "-m", "sidecar", "job", "apply", "-f", file, "--address", node.address)
        due = await preview_all(node)
        await restart([node])
        assert "anchor:" in await cli(node, "job", "export")
        await boot(node, **OLD_JOBS)
        assert "is not as this program defines it" not in caplog.text
        for flags in (["--dry-run"], []):
            assert "1 unchanged" in await cli(node, "job", "apply", "-f", file, *flags)
        first = datetime.fromtimestamp(due["filed"][0] / 1_000, UTC)
        assert f"{first:%Y-%m-%d %H:%M}" in await cli(node, "job", "preview", "-f", file)
        file.write_text(await cli(node, "job", "export"))
        assert "4 unchanged" in await cli(node, "job", "apply", "-f", file)
        async with tenure.connect(node.address) as client:
            assert [job.revision async for job in client.list_jobs()] == [1] * 4
            await client.edit_job("capped", owner="b")
            assert await preview_all(node) == due
            await client.edit_job("week", retry_initial="20m", catch_up_max=3)
            options = (await client.get_job("week")).options
            assert (options["retry_max"], options["catch_up_window"]) == (1_200, 3 * DAY_S)
    finally:
        node.kill()


async def test_delay_that_can_never_run_is_rejected(nodes):
    now = datetime.now(UTC)
    windows = ({"end": now + timedelta(days=1)}, {"start": now + timedelta(days=3)})
    excluded = {"exclude": [str((now + timedelta(days=each)).date()) for each in (1, 2, 3)]}
    async with tenure.connect(nodes[0].address) as client:
        for options in (*windows, excluded):
            with pytest.raises(tenure.InvalidArgument, match="never fires"):
                await client.apply_job("reminder", after="2d", **JOB, **options)
        await client.apply_job("reminder", after="1h", **JOB, **windows[0])
        with pytest.raises(tenure.InvalidArgument, match="never fires"):
            await client.edit_job("reminder", after="2d", reset=None)
        assert (await client.get_job("reminder")).revision == 1
