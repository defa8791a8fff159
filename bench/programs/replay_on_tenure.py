"""An agent that records or replays one job. Its clock starts before it asks for work, so all loading is timed."""

from __future__ import annotations

import asyncio
import os

import tenure

from bench.programs import replay, work

options = work.match_client(tenure.__version__)
agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], **options)
workflow = replay.Workflow(tenure.step, tenure.effect)


def job(run: tenure.SyncRun) -> None:
    workflow.run()


async def job_async(run: tenure.Run) -> None:
    await workflow.run_async()


async def main() -> None:
    agent.job(workflow.plan.job)(job if workflow.plan.form == replay.SYNC else job_async)
    await agent.connect()
    await asyncio.to_thread(workflow.wait_for_release, tenure.__version__)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
