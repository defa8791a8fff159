"""A worker for every customer's task. The option is its number of slots."""

from __future__ import annotations

import asyncio
import os

import tenure

from bench.programs import work

options = work.match_client(tenure.__version__)
agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], slots=int(os.environ[work.OPTION]), **options)


async def write(run: tenure.Run) -> str:
    async with run.reserve(usd=0.02) as call:
        call.settle(usd=0.01)
    return f"News for {run.job}"


@tenure.step(name="write")
async def draft(run: tenure.Run) -> str:
    return await write(run)


@tenure.effect(one_write=True, approval=True)
async def send(job: str, text: str) -> None:
    work.do(job)


@agent.job("task:*")
async def task(run: tenure.Run) -> None:
    if run.json()["asks"]:
        await send(run.job, await draft(run))
    else:
        await write(run)
        work.do(run.job)


async def main() -> None:
    await agent.connect()
    work.report_ready(tenure.__version__)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
