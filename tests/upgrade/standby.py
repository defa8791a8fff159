"""A replica that leads `own`, stands by for `taken`, and waits for the key `mail`. It runs with any release's client.

For each line of input, it writes that many checkpoints. It prints what happens.
"""

import asyncio
import os
import sys
from pathlib import Path

import tenure


def say(word: str) -> None:
    os.write(1, f"{word}\n".encode())


async def write(lease: tenure.Lease) -> None:
    while line := await asyncio.to_thread(sys.stdin.readline):
        for number in range(int(line)):
            await lease.checkpoint(number, timeout=30)
        say("written")


def write_in_thread(lease: tenure.SyncLease) -> None:
    for line in sys.stdin:
        for number in range(int(line)):
            lease.checkpoint(number, timeout=30)
        say("written")


async def main(address: str, style: str) -> None:
    agent = tenure.Agent("shop", address, ttl_ms=120_000, disconnect_grace_ms=120_000)
    agent.leader("own")(write if style == "async" else write_in_thread)

    @agent.leader("taken")
    async def take_over(_: tenure.Lease) -> None:
        say("elected")
        await asyncio.Event().wait()

    async with agent.lifespan():
        client = await agent.connect()
        async with client.lease("mailer"):
            attempt = await client.begin("mail", wait=3_600)
            assert isinstance(attempt, tenure.Attempt)
            await attempt.complete(b"sent")
        say("released")
        await asyncio.Event().wait()


if __name__ == "__main__":
    assert str(Path(tenure.__file__).parent) == os.environ["CLIENT_FOLDER"], tenure.__file__
    asyncio.run(main(*sys.argv[1:]))
