"""A DBOS application that runs each agent loop as a workflow. It starts them itself, so no queue is polled for them."""

import asyncio
import os
from importlib.metadata import version

from dbos import DBOS, _scheduler

from bench.programs import loops, work


def list_capabilities() -> list[object]:
    from pydantic_ai.durable_exec.dbos import DBOSDurability

    return [DBOSDurability()]


worker = os.environ[work.WORKER]
DBOS(config={"name": "bench", "system_database_url": os.environ[work.ADDRESS], "executor_id": worker})
converse = loops.build(DBOS.step(), list_capabilities)


@DBOS.workflow()
async def job(name: str) -> None:
    await loops.run(name, converse)


async def main() -> None:
    _scheduler._STARTUP_FAST_POLL_INTERVAL_SEC = 30.0  # as in on_dbos.py
    DBOS.launch()
    work.report_ready(version("dbos"))
    handles = [await DBOS.start_workflow_async(job, name) for name in loops.Plan.read().names(worker)]
    await asyncio.gather(*(handle.get_result() for handle in handles))


if __name__ == "__main__":
    asyncio.run(main())
