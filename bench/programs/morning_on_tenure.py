"""A worker for every customer's task. The option is its number of slots."""

from __future__ import annotations

import asyncio
import os

import tenure

from bench.programs import work

agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], strict=True, slots=int(os.environ[work.OPTION]))


async def write(run: tenure.Run) -> str:
    async with run.reserve(usd=0.02) as call:
        call.settle(usd=0.01)
    return f"News for {run.job}"


@tenure.effect(one_write=True, approval=True)
async def send(job: str, text: str) -> None:
    work.do(job)


@agent.job("task:*")
async def task(run: tenure.Run) -> None:
    if run.json()["asks"]:
        await send(run.job, await run.step("write", lambda: write(run)))
    else:
        await write(run)
        work.do(run.job)


async def main() -> None:
    await agent.connect()
    work.report_ready(tenure.__version__)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
