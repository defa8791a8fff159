"""An agent that runs each job as one agent loop."""

from __future__ import annotations

import asyncio
import os

import tenure

from bench.programs import loops, work


def list_capabilities() -> list[object]:
    from tenure.frameworks.pydantic_ai import TenureDurability

    return [TenureDurability()]


options = work.match_client(tenure.__version__)
agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], slots=loops.Plan.read().per_worker, **options)
converse = loops.build(tenure.step, list_capabilities)


@agent.job("*")
async def job(run: tenure.Run) -> None:
    await loops.run(run.job, converse)


async def main() -> None:
    await agent.connect()
    work.report_ready(tenure.__version__)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
