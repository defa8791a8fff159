"""The functions in examples/import_schedules.py. The old scheduler's own due times judge those of a real sidecar."""

import json
import os
import sqlite3
import subprocess
from contextlib import closing
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from pathlib import Path
from types import SimpleNamespace
from uuid import UUID

import pytest
import tenure
from tenure import testing

from examples.import_schedules import from_apscheduler, from_celery, from_langgraph, from_table, import_jobs
from tests.docs.page import block

celery = pytest.importorskip("celery", reason="make test-frameworks")

FROM = datetime(2041, 4, 2, 0, 0, 30, tzinfo=UTC)


@pytest.fixture(scope="module")
def sidecar():
    with testing.sidecar() as running:
        yield running


@pytest.fixture(scope="module")
def client(sidecar):
    with tenure.connect_sync(sidecar.address, timeout=60) as client:
        yield client


def gap(client, name):
    first, second = client.preview_job(name, count=2)
    return (second - first).total_seconds()


def assert_same_times(client, name, next_after):
    ours = client.preview_job(name, count=6, after=FROM)
    assert len(ours) == 6 and ours == [next_after(each) for each in (FROM, *ours[:-1])], name


def test_celery_beat_schedules_are_imported(client):
    from celery.schedules import crontab, schedule

    app = celery.Celery(set_as_current=False)
    app.conf.timezone = "Europe/Berlin"
    crons = {"a": crontab(30, 7, day_of_week="sun,tue-thu", app=app), "b": crontab("*/20", 3, day_of_month=2, app=app)}
    every = {"seconds": 90.0, "delta": timedelta(seconds=90), "object": schedule(90)}
    app.conf.beat_schedule = {
        name: {"task": "t", "schedule": when, "args": (1,)} for name, when in (crons | every).items()
    }
    import_jobs(client, from_celery(app))
    assert [gap(client, name) for name in every] == [90] * 3
    for name, cron in crons.items():

        def next_after(moment, cron=cron):
            cron.nowfun = lambda: moment.astimezone(app.timezone)
            return moment + cron.remaining_estimate(cron.nowfun())

        assert_same_times(client, name, next_after)
    app.conf.beat_schedule = {"both": {"task": "t", "schedule": crontab(day_of_week=5, day_of_month=13)}}
    with pytest.raises(AssertionError, match="both: write this schedule by hand"):
        import_jobs(client, from_celery(app))


def test_beat_import_drops_no_option_silently(client):
    from celery.schedules import crontab, schedule

    app = celery.Celery(set_as_current=False)
    for extra, message in (
        ({"relative": True}, "relative"),
        ({"queue": "misplaced"}, "queue"),
        ({"schedule": schedule(60, relative=True)}, "relative"),
        ({"schedule": crontab(nowfun=lambda: FROM)}, "nowfun"),
        ({"options": {"expires": FROM}}, "datetime is not JSON"),
    ):
        app.conf.beat_schedule = {"odd": {"task": "t", "schedule": 60} | extra}
        with pytest.raises((AssertionError, TypeError), match=message):
            import_jobs(client, from_celery(app))


@pytest.mark.parametrize("value", [FROM, timedelta(days=1), Decimal("9.99"), UUID(int=1)], ids=repr)
def test_import_changes_no_argument_into_a_string(client, value):
    from apscheduler.schedulers.background import BackgroundScheduler

    app = celery.Celery(set_as_current=False)
    app.conf.beat_schedule = {"typed": {"task": "t", "schedule": 60, "kwargs": {"values": [value]}}}
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.add_job(json.dumps, "cron", args=[value], id="typed", hour=8)
    for jobs in (from_celery(app), from_apscheduler(scheduler)):
        with pytest.raises(TypeError, match=f"typed: convert .* {type(value).__name__} is not JSON"):
            import_jobs(client, jobs)


def test_apscheduler_interval_keeps_anchor_and_jitter(client):
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.add_job(json.dumps, "interval", args=[1], id="anchored", hours=8, start_date=FROM)
    scheduler.add_job(json.dumps, "cron", args=[1], id="jittered", hour=8, jitter=3)
    jobs = dict(from_apscheduler(scheduler))
    import_jobs(client, jobs.items())
    assert client.preview_job("anchored", count=2) == [FROM, FROM + timedelta(hours=8)]
    assert "counted from 2041-04-02" in client.get_job("anchored").schedule_text
    assert jobs["jittered"]["jitter"] == 3


@pytest.mark.parametrize("started", [False, True])
def test_apscheduler_options_become_policies(client, started):
    from apscheduler.executors.debug import DebugExecutor
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(
        timezone="UTC", job_defaults={"max_instances": 3}, executors={"debug": DebugExecutor()}
    )
    if started:
        scheduler.start(paused=True)
    daily = {"trigger": "cron", "args": [1], "hour": 8}
    scheduler.add_job(json.dumps, id="plain", max_instances=1, **daily)
    scheduler.add_job(json.dumps, id="every", coalesce=False, misfire_grace_time=None, executor="debug", **daily)
    scheduler.add_job(json.dumps, id="prompt", misfire_grace_time=60, jitter=120, **daily)
    jobs = dict(from_apscheduler(scheduler))
    if started:
        scheduler.shutdown()
    import_jobs(client, jobs.items(), f"started-{started}-")
    names = ("concurrent_max", "misfire_policy", "catch_up_window", "starting_deadline")
    assert {job: [options.get(name) for name in names] for job, options in jobs.items()} == {
        "plain": [None] * 4,
        "every": [3, "all", 31 * 86_400, 31 * 86_400],
        "prompt": [3, None, 180, 180],
    }
    assert jobs["every"]["payload"]["executor"] == "debug"


def test_apscheduler_schedules_are_imported(client):
    from apscheduler.schedulers.background import BackgroundScheduler

    scheduler = BackgroundScheduler(timezone="America/New_York")
    crons = [
        {"day_of_week": "0-2", "hour": 9},
        {"day_of_week": "fri-sun"},
        {"day": "last"},
        {"day": "*/9", "hour": "*/8"},
    ]
    crons.append({"month": "jun-aug", "start_date": FROM + timedelta(days=400)})
    jobs = [scheduler.add_job(json.dumps, "cron", args=[1], **fields) for fields in crons]
    scheduler.add_job(json.dumps, "interval", args=[1], id="interval", minutes=5)
    scheduler.add_job(json.dumps, "date", args=[1], id="date", run_date=FROM)
    import_jobs(client, from_apscheduler(scheduler))
    assert (gap(client, "interval"), client.preview_job("date")) == (300, [FROM])
    for job in jobs:
        assert_same_times(
            client, job.id, lambda at, job=job: job.trigger.get_next_fire_time(None, at + timedelta(0, 1))
        )
    scheduler.add_job(json.dumps, "cron", args=[1], id="seconds", second="*/5")
    with pytest.raises(AssertionError, match="seconds: write this schedule by hand"):
        list(from_apscheduler(scheduler))


def test_langgraph_crons_are_imported(client):
    """The real SDK, and a stand-in for the server that gives one cron on each page."""
    from langgraph_sdk.client import SyncCronClient

    common = {"assistant_id": "a", "thread_id": None, "schedule": "0 9 * * *", "payload": {"input": {"topic": "news"}}}
    crons = [
        common | {"cron_id": "off", "enabled": False, "timezone": None, "end_time": None},
        common | {"cron_id": "utc", "enabled": True, "timezone": None, "end_time": None},
        common | {"cron_id": "delhi", "enabled": True, "timezone": "Asia/Kolkata", "end_time": "2041-04-03T00:00:00Z"},
    ]
    crons[1]["payload"] = common["payload"] | {"interrupt_before": ["pay"]}
    http = SimpleNamespace(post=lambda _path, json, **_: crons[json["offset"] :][:1])
    jobs = dict(from_langgraph(SimpleNamespace(crons=SyncCronClient(http))))
    import_jobs(client, jobs.items())
    assert list(jobs) == ["utc", "delhi"] and jobs["utc"]["payload"]["input"] == {"topic": "news"}
    assert jobs["utc"]["payload"]["interrupt_before"] == ["pay"]
    assert client.preview_job("delhi", after=FROM) == [datetime(2041, 4, 2, 3, 30, tzinfo=UTC)]


def test_sql_table_schedules_are_imported(client):
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.execute("create table schedules (name, cron, zone, arguments, enabled)")
        rows = [("row", "0 6 * * *", "Europe/Berlin", "{}", True), ("disabled", "@daily", None, None, False)]
        connection.executemany("insert into schedules values (?, ?, ?, ?, ?)", rows)
        import_jobs(client, from_table(connection))
        connection.execute("update schedules set enabled = true")
        with pytest.raises(AssertionError, match="disabled: add the time zone"):
            list(from_table(connection))
    assert client.preview_job("row", count=1, after=FROM) == [datetime(2041, 4, 2, 4, tzinfo=UTC)]
    with pytest.raises(tenure.NotFound):
        client.get_job("disabled")


def test_scripted_import_switches_over_without_disabled_jobs(sidecar, client, tmp_path):
    from apscheduler.schedulers.background import BackgroundScheduler

    app = celery.Celery(set_as_current=False)
    entry = {"task": "t", "schedule": 3600}
    app.conf.beat_schedule = {"beat": entry, "disabled": entry | {"enabled": False}}
    scheduler = BackgroundScheduler(timezone="UTC")
    scheduler.start(paused=True)
    scheduler.add_job(json.dumps, "cron", args=[1], id="daily", hour=9)
    scheduler.add_job(json.dumps, "cron", args=[1], id="paused", hour=9).pause()
    jobs = [*from_celery(app), *from_apscheduler(scheduler)]
    scheduler.shutdown()
    import_jobs(client, jobs, "ops-")
    switch_over = block("guide/migrate.md", "mode: shadow$")
    environment = os.environ | {"TENURE_ADDRESS": sidecar.address}
    subprocess.run(["sh", "-ec", switch_over], cwd=tmp_path, env=environment, check=True, timeout=120)
    assert (tmp_path / "jobs.yaml").read_text().count("mode: live") == 2
    import_jobs(client, jobs, "ops-")
    assert {job.name: job.revision for job in client.list_jobs("ops-*")} == {"ops-beat": 2, "ops-daily": 2}


def test_guides_script_imports_beat_entry(sidecar, client, monkeypatch):
    monkeypatch.syspath_prepend(Path(__file__).parents[2] / "examples")
    monkeypatch.setenv("TENURE_ADDRESS", sidecar.address)
    app = celery.Celery(set_as_current=False)
    app.conf.beat_schedule = {"guide": {"task": "bill", "schedule": 90}}
    exec(block("guide/migrate.md", "from import_schedules"), {"app": app})
    assert gap(client, "ops-guide") == 90
    client.delete_job("ops-guide")
