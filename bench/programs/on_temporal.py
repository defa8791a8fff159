"""A Temporal worker, with one schedule for each job. Run it with ``work`` or ``define``.

A schedule starts a workflow, and the workflow's one activity does the work. The option is the activity's heartbeat
timeout in seconds, or 0 for the default, which is none.
"""

import asyncio
import os
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import temporalio
from temporalio import activity, workflow

with workflow.unsafe.imports_passed_through():
    from temporalio.client import Client, Schedule, ScheduleActionStartWorkflow, ScheduleSpec
    from temporalio.worker import Worker

    from bench.programs import work

QUEUE = "bench"
# Temporal requires this timeout, and has no default for it.
START_TO_CLOSE = timedelta(minutes=10)
THREADS = 100  # the worker's default number of concurrent activities
CREATED_AT_ONCE = 10


@activity.defn
def do(name: str) -> None:
    work.note("start", name, time.time())
    while name == work.LONG:
        activity.heartbeat()
        time.sleep(1)


@workflow.defn
class Job:
    @workflow.run
    async def run(self, name: str, heartbeat_s: int) -> None:
        heartbeat = timedelta(seconds=heartbeat_s) or None
        await workflow.execute_activity(do, name, start_to_close_timeout=START_TO_CLOSE, heartbeat_timeout=heartbeat)


async def define() -> None:
    client = await Client.connect(os.environ[work.ADDRESS])
    plan = iter(work.read_plan().items())

    async def create() -> None:
        for name, due_s in plan:
            arguments = [name, int(os.environ[work.OPTION])]
            action = ScheduleActionStartWorkflow(Job.run, args=arguments, id=name, task_queue=QUEUE)
            # With seven fields, the first is the second and the last is the year.
            spec = ScheduleSpec(cron_expressions=[f"{due_s % 60} {work.daily_cron(due_s)} *"])
            await client.create_schedule(name, Schedule(action=action, spec=spec))

    await asyncio.gather(*(create() for _ in range(CREATED_AT_ONCE)))


async def serve() -> None:
    client = await Client.connect(os.environ[work.ADDRESS])
    threads = ThreadPoolExecutor(THREADS)
    async with Worker(client, task_queue=QUEUE, workflows=[Job], activities=[do], activity_executor=threads):
        work.report_ready(temporalio.__version__)
        await asyncio.Future()


if __name__ == "__main__":
    asyncio.run({"work": serve, "define": define}[sys.argv[1]]())
