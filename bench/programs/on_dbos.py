"""A DBOS application with one cron schedule for each job. Run it with ``work`` or ``define``.

The option limits the workflows that each worker runs at once. Without it, the first worker to poll takes all it finds.
"""

import os
import sys
import time
from datetime import datetime
from importlib.metadata import version

from dbos import DBOS, DBOSClient, _scheduler

from bench.programs import work

APPLICATION = "bench"
QUEUE = "jobs" if work.OPTION in os.environ else None
# A worker refills its slots only when it polls, so the default of a second would leave it idle.
QUEUE_POLL_S = 0.1
echo = DBOS.step()(work.echo)
echo_async = DBOS.step()(work.echo_async)


@DBOS.workflow(name="job")
def job(due: datetime, name: str) -> None:
    if name == work.STEPS:
        for number in work.time_steps("step sync"):
            echo(number)
    work.do(name)


@DBOS.workflow(name="job_async")
async def job_async(due: datetime, name: str) -> None:
    for number in work.time_steps("step async"):
        await echo_async(number)
    work.do(name)


def define() -> None:
    schedules = [
        {
            "schedule_name": name,
            "workflow_name": "job_async" if name == work.STEPS_ASYNC else "job",
            "schedule": f"{due_s % 60} {work.daily_cron(due_s)}",
            "context": name,
            "queue_name": QUEUE,
        }
        for name, due_s in work.read_plan().items()
    ]
    client = DBOSClient(system_database_url=os.environ[work.ADDRESS], application_name=APPLICATION)
    client.apply_schedules(schedules)
    client.destroy()


def serve() -> None:
    worker = os.environ[work.WORKER]
    url = os.environ[work.ADDRESS]
    DBOS(config={"name": APPLICATION, "system_database_url": url, "executor_id": worker})
    DBOS.launch()
    if QUEUE:
        DBOS.register_queue(QUEUE, worker_concurrency=int(os.environ[work.OPTION]), polling_interval_sec=QUEUE_POLL_S)
    work.report_ready(version("dbos"))
    # In its first minute, a process reloads all schedules every second instead of every 30 s. End that phase once the
    # schedules are loaded, so that DBOS is not charged for work that a long-running application does not do.
    while not work.path(work.DEFINED).exists():
        time.sleep(0.1)
    time.sleep(1.5 * _scheduler._STARTUP_FAST_POLL_INTERVAL_SEC)
    _scheduler._STARTUP_FAST_POLL_INTERVAL_SEC = 30.0
    time.sleep(work.DAY_S)


if __name__ == "__main__":
    {"work": serve, "define": define}[sys.argv[1]]()
