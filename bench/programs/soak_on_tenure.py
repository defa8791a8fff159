"""An agent of the soak. Each turn of its loops asks a fake model in a step, and calls the receiver in an effect."""

from __future__ import annotations

import asyncio
import contextlib
import http.client
import json
import os
import time

import tenure

from bench.programs import loops, work

plan = json.loads(os.environ[work.OPTION])
worker = os.environ[work.WORKER]
agent = tenure.Agent(worker, os.environ[work.ADDRESS], slots=plan["slots"])


@tenure.step
async def ask(conversation: list[dict[str, str]], turn_ms: int) -> dict[str, str]:
    # All loops get their answers at the same moment. They then share commits, so a given CPU time buys more turns.
    turn_s = turn_ms / 1_000
    await asyncio.sleep(turn_s - time.time() % turn_s)
    return await loops.ask(conversation)


def post(path: str) -> None:
    with contextlib.closing(http.client.HTTPConnection("127.0.0.1", plan["port"])) as connection:
        connection.request("POST", path)
        connection.getresponse().read()


@tenure.effect
async def send(occurrence: str, turn: int) -> None:
    await asyncio.to_thread(post, f"/{worker}/{occurrence}/{turn}")


@agent.job("python-*")
async def converse(run: tenure.Run) -> None:
    conversation = [{"role": "user", "content": f"Help {run.idempotency_key}."}]
    for turn in range(plan["turns"]):
        conversation.append(await ask(conversation, json.loads(run.payload)["turn_ms"]))
        await send(run.idempotency_key, turn)


async def connect() -> None:
    while True:
        with contextlib.suppress(tenure.TenureError):  # on a saturated machine, the call can time out
            await agent.connect()
            return
        await asyncio.sleep(1)


async def main() -> None:
    await connect()
    work.report_ready(tenure.__version__)
    await agent.work(finish_timeout=15)  # This hands over without a wait, which short loops would not outlast.


if __name__ == "__main__":
    asyncio.run(main())
