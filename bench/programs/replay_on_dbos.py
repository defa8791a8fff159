"""A DBOS application that starts one workflow, or recovers it at its launch.

DBOS loads each result at its call. The clock can thus start inside the workflow, after the queue has been polled.
"""

import asyncio
import os
from importlib.metadata import version

from dbos import DBOS, _scheduler

from bench.programs import replay, work

workflow = replay.Workflow(DBOS.step(), DBOS.step())


def job() -> None:
    workflow.wait_for_release(version("dbos"))
    workflow.run()


async def job_async() -> None:
    await asyncio.to_thread(workflow.wait_for_release, version("dbos"))
    await workflow.run_async()


async def main() -> None:
    plan = workflow.plan
    # All rows share a database, and a process dequeues only the workflows of its own version.
    identity = {"executor_id": plan.job, "application_version": plan.job}
    DBOS(config={"name": "bench", "system_database_url": os.environ[work.ADDRESS], **identity})
    durable_job = DBOS.workflow()(job)
    durable_job_async = DBOS.workflow()(job_async)
    _scheduler._STARTUP_FAST_POLL_INTERVAL_SEC = 30.0  # as in on_dbos.py
    DBOS.launch()
    if plan.attempt > 1:
        await asyncio.sleep(work.DAY_S)
    elif plan.form == replay.SYNC:
        await asyncio.to_thread(durable_job)
    else:
        await durable_job_async()


if __name__ == "__main__":
    asyncio.run(main())
