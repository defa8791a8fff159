"""An agent for events. Each waits for a fake model, and then calls the receiver in three effects."""

from __future__ import annotations

import asyncio
import contextlib
import os

import tenure

from bench.programs import work

JOB = "event"
EFFECTS = 3
PAYLOAD_BYTES = 200
SLOTS = 200
MODEL_S = 5.0


@tenure.effect
async def send(event: str, number: int) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", int(os.environ[work.OPTION]))
    with contextlib.closing(writer):
        writer.write(f"POST /{os.environ[work.WORKER]}/{event}/{number} HTTP/1.1\r\n\r\n".encode())
        return (await reader.readline()).decode()


async def handle(run: tenure.Run) -> None:
    await asyncio.sleep(MODEL_S)
    for number in range(EFFECTS):
        await send(run.payload.decode().strip(), number)


async def main() -> None:
    agent = tenure.Agent(os.environ[work.WORKER], os.environ[work.ADDRESS], slots=SLOTS)
    agent.job(JOB)(handle)
    await agent.work()


if __name__ == "__main__":
    asyncio.run(main())
