"""A Celery application with one beat entry for each job. Run it with ``work`` or ``beat``."""

import os
import sys
from datetime import UTC, datetime, timedelta

import celery
from celery import schedules, signals

from bench.programs import work

app = celery.Celery("bench", broker=os.environ[work.ADDRESS])
job = app.task(name="job")(work.do)


def report_ready(**_: object) -> None:
    work.report_ready(celery.__version__)


def entry(name: str, due_s: int) -> dict[str, object]:
    """Return a daily entry. A crontab has no seconds, so any other due time needs an interval."""
    due = datetime.fromtimestamp(due_s, UTC)
    day = timedelta(days=1)
    schedule = day if due.second else schedules.crontab(minute=due.minute, hour=due.hour)
    return {"task": job.name, "args": [name], "schedule": schedule, "last_run_at": due - day}


if __name__ == "__main__":
    signals.worker_ready.connect(report_ready)
    signals.beat_init.connect(report_ready)
    if sys.argv[1] == "beat":
        app.conf.beat_schedule = {name: entry(name, due_s) for name, due_s in work.read_plan().items()}
        app.start(["beat", "--schedule", str(work.path("beat-state"))])
    else:
        app.start(["worker", "--hostname", f"{os.environ[work.WORKER]}@localhost"])
