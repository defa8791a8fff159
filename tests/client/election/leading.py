"""A replica with one leader, for test_leaders_sidecar.py. Its arguments are the address and a function's name."""

import asyncio
import logging
import os
import sys
import threading
from contextlib import suppress

import tenure
from tenure._session.serving import serving


async def coroutine(lease):
    try:
        print("leads")
        await asyncio.Event().wait()
    finally:
        print("stopped")


def plain(lease):
    print("leads")
    lease.wait_cancelled(None)
    print("stopped")


async def forking(lease):
    if (child := os.fork()) == 0:
        sys.exit(int(lease.valid))
    assert (await asyncio.to_thread(os.waitpid, child, 0))[1] == 0
    assert await lease.check()
    await coroutine(lease)


async def stuck_coroutine(lease):
    print("leads")
    while True:
        with suppress(asyncio.CancelledError):
            await asyncio.Event().wait()


def stuck_plain(lease):
    print("leads")
    threading.Event().wait()


if __name__ == "__main__":
    address, name = sys.argv[1:]
    agent = tenure.Agent("replica", address)
    agent.leader("poller")(globals()[name])
    if name.startswith("stuck"):
        logging.basicConfig(stream=sys.stdout, level=logging.ERROR)
        serving.CANCEL_TIMEOUT_S = 0.1
        agent.run(finish_timeout=0)
    else:
        agent.run()
