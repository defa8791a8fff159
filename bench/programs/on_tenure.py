"""An agent that serves every job. The option is its number of slots."""

from __future__ import annotations

import asyncio
import os

import tenure

from bench.programs import work

options = work.match_client(tenure.__version__)
agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], slots=int(os.environ[work.OPTION]), **options)
# A checkout from before the decorators can still run the other cases.
DECORATORS = {name: getattr(tenure, name) for name in ("step", "effect") if hasattr(tenure, name)}


@agent.job("*")
def job(run: tenure.Run) -> None:
    work.do(run.job)


@agent.job(work.STEPS)
def steps(run: tenure.SyncRun) -> None:
    for name, decorate in DECORATORS.items():
        echo = decorate(work.echo, name=f"{name}-sync")
        for number in work.time_steps(f"{name} sync"):
            echo(number)
    work.do(run.job)


@agent.job(work.STEPS_ASYNC)
async def steps_async(run: tenure.Run) -> None:
    for name, decorate in DECORATORS.items():
        echo = decorate(work.echo_async, name=f"{name}-async")
        for number in work.time_steps(f"{name} async"):
            await echo(number)
    work.do(run.job)


async def main() -> None:
    await agent.connect()
    work.report_ready(tenure.__version__)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
