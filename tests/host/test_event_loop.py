"""The event loop against the real gRPC library, whose way of waking the loop it depends on."""

import asyncio
import contextlib
import socket
import subprocess
import sys
import time
from pathlib import Path

import grpc.aio
import pytest

from sidecar.host.event_loop import EventLoop

CALLS = 100


class WatchedLoop(EventLoop):
    def add_reader(self, fd, callback, *args):
        self.wakeups = fd
        super().add_reader(fd, callback, *args)

    def count_wakeups(self):
        with contextlib.suppress(BlockingIOError):
            return len(self.wakeups.recv(4_096, socket.MSG_PEEK))
        return 0


async def count_wakeups_after_a_long_iteration(address):
    loop = asyncio.get_running_loop()
    async with grpc.aio.insecure_channel(address) as channel:
        calls = [channel.unary_unary("/nobody/Call")(b"") for _ in range(CALLS)]
        await asyncio.sleep(0)
        deadline = time.monotonic() + 30
        while loop.count_wakeups() < CALLS:  # Each call fails with one event.
            assert time.monotonic() < deadline
        for _ in range(2):
            await asyncio.sleep(0)
        left = loop.count_wakeups()
        await asyncio.gather(*calls, return_exceptions=True)
    return left


@pytest.mark.process
def test_one_iteration_reads_all_wakeups(tmp_path):
    # All loops of a process read the same socket, and other tests leave the client's loop running.
    command = [sys.executable, "-m", __name__, f"unix:{tmp_path}/none"]
    assert subprocess.check_output(command, cwd=Path(__file__).parents[2], text=True, timeout=60) == "0\n"


if __name__ == "__main__":
    with asyncio.Runner(loop_factory=WatchedLoop) as runner:
        print(runner.run(count_wakeups_after_a_long_iteration(sys.argv[1])))
