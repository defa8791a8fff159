"""Runs in the guest. `write PREFIX` prints each acknowledged key, and `count KEY...` prints how many have no result."""

import asyncio
import contextlib
import itertools
import sys

import tenure


async def write(client, prefix):
    for number in itertools.count():
        key = f"{prefix}-{number}"
        with contextlib.suppress(tenure.Unavailable):
            attempt = await client.begin(key, on_owner_loss="retry")
            await attempt.complete(key.encode())
            print(key, flush=True)


async def is_stored(client, key):
    found = await client.begin(key, on_owner_loss="retry")
    return isinstance(found, tenure.Completed) and found.result == key.encode()


async def main(command, *words):
    async with tenure.connect(connect_timeout=300, timeout=120) as client:
        if command == "write":
            await asyncio.gather(*(write(client, words[0] + lane) for lane in "abcd"))
        else:
            print("missing:", sum([not await is_stored(client, key) for key in words]))


if __name__ == "__main__":
    asyncio.run(main(*sys.argv[1:]))
