"""A leader that also serves a job. Its arguments are an address, and the command of support/break_socket.py.

It prints its fencing token, and runs that command after a line of input.
"""

import asyncio
import subprocess
import sys
from pathlib import Path

import tenure

agent = tenure.Agent("leader", address=sys.argv[1], ttl_ms=600_000)


def list_sockets() -> list[int]:
    return [int(each.name) for each in Path("/proc/self/fd").iterdir() if each.is_socket()]


@agent.job("work")
async def work(run: tenure.Run) -> None:
    pass


@agent.leader("poller")
async def lead(lease: tenure.Lease) -> None:
    print(lease.token, flush=True)
    await asyncio.to_thread(sys.stdin.readline)
    await asyncio.to_thread(subprocess.run, sys.argv[2:], pass_fds=list_sockets(), check=True)
    await asyncio.Future()


if __name__ == "__main__":
    agent.run()
