"""Import another scheduler's entries as shadow jobs. Copy this file, and follow docs/guide/migrate.md.

Disabled and paused entries are left out. A failed assertion names a schedule that you must convert by hand.
"""

import json
from collections.abc import Iterable
from datetime import date, datetime
from typing import Any

import tenure

OWNER = "team-a"
RUNBOOK_URL = "https://wiki.example/jobs"
LATEST_S = 31 * 86_400  # the longest starting deadline

Jobs = Iterable[tuple[str, dict[str, Any]]]


def import_jobs(client: tenure.SyncClient, jobs: Jobs, prefix: str = "") -> None:
    """Create a shadow job from each name and its options. Existing jobs stay as they are."""
    for name, options in jobs:
        try:
            client.apply_job(
                prefix + name, mode="shadow", expected_revision=0, owner=OWNER, runbook_url=RUNBOOK_URL, **options
            )
        except tenure.JobConflict as conflict:
            print("not imported:", conflict)


def check_json(name: str, payload: object) -> None:
    """Reject an argument such as a date or a decimal. Tenure would store it, but the old task would get a string."""
    try:
        json.dumps(payload)
    except TypeError as error:
        raise TypeError(f"{name}: convert its arguments or options by hand: {error}") from None


def from_celery(app: Any) -> Jobs:
    """Convert ``beat_schedule``. If beat keeps its entries in a database, where they can be disabled, use `from_table`.

    The payload keeps each entry's arguments and options, such as its queue, so they must be JSON. If your result
    backend relies on beat's built-in ``celery.backend_cleanup``, add an entry for it.
    """
    for name, entry in app.conf.beat_schedule.items():
        if not entry.get("enabled", True):
            continue
        unknown = entry.keys() - {"task", "schedule", "args", "kwargs", "options", "enabled"}
        left = [key for key in unknown if entry[key]]
        left += [key for key in ("relative", "nowfun") if getattr(entry["schedule"], key, None)]
        assert not left, f"{name}: convert {left} by hand"
        when = getattr(entry["schedule"], "run_every", entry["schedule"])
        if hasattr(when, "day_of_week"):
            sets = (when.minute, when.hour, when.day_of_month, when.month_of_year, when.day_of_week)
            sizes = (60, 24, 31, 12, 7)
            fields = ["*" if len(s) == n else ",".join(map(str, sorted(s))) for s, n in zip(sets, sizes, strict=True)]
            assert "*" in (fields[2], fields[4]), f"{name}: write this schedule by hand"
            when = " ".join(fields)
        payload = {"task": entry["task"], "args": entry.get("args", []), "kwargs": entry.get("kwargs", {})}
        payload["options"] = entry.get("options") or {}
        check_json(name, payload)
        schedule = f"every {round(when * 1000)}ms" if isinstance(when, (int, float)) else when
        yield name, {"schedule": schedule, "zone": str(app.timezone), "payload": payload}


def from_apscheduler(scheduler: Any) -> Jobs:
    """Convert the jobs of APScheduler 3. Call ``scheduler.start(paused=True)`` first, to load its job stores.

    Weekdays are renumbered, because APScheduler's day 0 is Monday. The payload names any special executor.
    """
    for job in scheduler.get_jobs():
        if getattr(job, "next_run_time", True) is None:  # paused
            continue
        when = getattr(job.trigger, "interval", None) or getattr(job.trigger, "run_date", None)
        if when is None:
            year, month, day, week, weekday, hour, minute, second = job.trigger.fields
            fits_cron = f"{year}{week}{second}" == "**0" and "*" in (str(day), str(weekday))
            assert fits_cron, f"{job.id}: write this schedule by hand"
            days = [str(n) for n in range(1, 8) if weekday.get_next_value(date(2024, 1, n)) == n - 1]
            when = f"{minute} {hour} {str(day).replace('last', 'L')} {month} {','.join(days) if len(days) < 7 else '*'}"
        window = {side: getattr(job.trigger, f"{side}_date", None) for side in ("start", "end")}
        window["anchor"] = window["start"] if hasattr(job.trigger, "interval") else None
        jitter = getattr(job.trigger, "jitter", None)
        payload = {"function": job.func_ref, "args": job.args, "kwargs": job.kwargs}
        if job.executor != "default":
            payload["executor"] = job.executor
        check_json(job.id, payload)
        zone = str(getattr(job.trigger, "timezone", "UTC"))
        options = {"schedule": when, "zone": zone, "jitter": jitter, "payload": payload, **window}
        yield job.id, options | policies_of(job, scheduler, jitter or 0)


def policies_of(job: Any, scheduler: Any, jitter: float) -> dict[str, Any]:
    """Convert the overlap and misfire options that differ from APScheduler's defaults."""
    # A job gets the scheduler's defaults only when the scheduler starts.
    old = {name: getattr(job, name, default) for name, default in scheduler._job_defaults.items()}
    policies: dict[str, Any] = {}
    if old["max_instances"] > 1:
        policies |= {"overlap_policy": "allow", "concurrent_max": old["max_instances"]}
    if not old["coalesce"]:
        policies |= {"misfire_policy": "all", "catch_up_max": 1000}
    grace = old["misfire_grace_time"]
    if grace != 1:  # The default of a second is too short for a failover.
        late = LATEST_S if grace is None else min(grace + jitter, LATEST_S)
        policies |= {"catch_up_window": late, "starting_deadline": late}
    return policies


def from_langgraph(langgraph: Any) -> Jobs:
    """Convert the crons of ``langgraph_sdk.get_sync_client(url=...)``. The payload keeps their run options."""
    offset = 0
    while page := langgraph.crons.search(limit=100, offset=offset):
        offset += len(page)
        for cron in (each for each in page if each.get("enabled", True)):
            end = cron["end_time"] and datetime.fromisoformat(cron["end_time"])
            payload = {"input": None} | cron["payload"] | {k: cron[k] for k in ("assistant_id", "thread_id")}
            when = {"schedule": cron["schedule"], "zone": cron.get("timezone"), "end": end}
            yield cron["cron_id"], {**when, "payload": payload}


def from_table(connection: Any) -> Jobs:
    """Convert the rows of a table, through any DB-API driver. Adapt the query to your schema."""
    cursor = connection.cursor()
    cursor.execute("select name, cron, zone, arguments from schedules where enabled")
    for name, cron, zone, arguments in cursor.fetchall():
        assert zone, f"{name}: add the time zone that the old scheduler used"
        yield name, {"schedule": cron, "zone": zone, "payload": arguments}
