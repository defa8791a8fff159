"""A replica's wait before its hand-overs starts when it handles SIGTERM, and not when the signal is sent."""

from __future__ import annotations

import asyncio
import signal
import sys

import pytest

from chaos.emails.night.deployment import until_stopping
from sidecar.dev.processes import Process
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

# Handles SIGTERM only after SIGUSR1, and then prints its argument.
REPLICA = """
import signal, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM, signal.SIGUSR1])
print("serving", flush=True)
signal.sigwait([signal.SIGTERM])
print("busy", flush=True)
signal.sigwait([signal.SIGUSR1])
print(sys.argv[1], flush=True)
"""


@pytest.mark.parametrize(("line", "is_seen"), [("tenure: stopping: 4 runs have 16 s", True), ("idle", False)])
async def test_wait_starts_when_the_signal_is_handled(tmp_path, line, is_seen):
    replica = Process("replica", [sys.executable, "-c", REPLICA, line], {}, tmp_path / "log")
    await replica.start()
    stopping = asyncio.create_task(until_stopping(replica))
    try:
        await eventually(lambda: "serving" in replica.log_tail())
        replica.signal(signal.SIGTERM)
        await eventually(lambda: "busy" in replica.log_tail())
        assert not stopping.done()
        replica.signal(signal.SIGUSR1)
        await eventually(stopping.done)
        assert stopping.result() is is_seen
    finally:
        await replica.kill()
        await replica.until_ended()
