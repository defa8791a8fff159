"""A worker that sends each step and effect to a server, as a line, and waits for the reply.

It runs as a file, with the client of the release in its path. Its arguments are the sidecar's address, the server's
port, and the feature level of the release that started the occurrences, which decides how the handler is written.
"""

import asyncio
import os
import sys
from pathlib import Path

import tenure

ADDRESS, PORT, LEVEL = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
# Release 0.9.0 has today's rules only with this option.
OPTIONS = {"strict": True} if getattr(tenure, "__version__", "") == "0.9.0" else {}


async def request(line: str) -> str:
    reader, writer = await asyncio.open_connection("127.0.0.1", PORT)
    writer.write(f"{line}\n".encode())
    reply = await reader.readline()
    writer.close()
    return reply.decode().strip()


async def draft(job: str) -> str:
    return await request(f"{job} draft")


async def mail(job: str) -> str:
    return await request(f"{job} mail")


async def run_step(run: tenure.Run) -> None:
    if LEVEL >= 4:
        await tenure.step(draft)(run.job)
    elif LEVEL == 3 and hasattr(run, "step"):
        await run.step("draft", draft, run.job)


async def run_effect(client: tenure.Client, run: tenure.Run) -> str:
    if LEVEL == 1:
        return await client.idempotent(key=lambda job: run.key("mail"), on_owner_loss="unknown")(mail)(run.job)
    if hasattr(tenure, "effect"):
        return await tenure.effect(mail, key="job")(run.job)
    return await run.once("mail", {"job": run.job}, mail, key=run.job)


async def main() -> None:
    async with tenure.connect(ADDRESS, ttl_ms=600_000, disconnect_grace_ms=600_000, timeout=30, **OPTIONS) as client:

        async def handle(run: tenure.Run) -> None:
            await run_step(run)
            receipt = await run_effect(client, run)
            await request(f"{run.job} end {run.attempt} with {receipt}")

        client.job("mail-*")(handle)
        await client.work(slots=2)


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(main())
