"""A sidecar or command takes a signal and its copies for one request."""

import asyncio
import signal
import time

import pytest
import tenure
import uvloop

from sidecar.host import stop_signals
from sidecar.host.stop_signals import StopSignals
from tests.support.sidecars import one
from tests.support.stops import ENDLESS_WINDOW
from tests.support.waiting import eventually, wait_until


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_copy_behind_a_blocked_loop_is_dropped(run, monkeypatch):
    monkeypatch.setattr(stop_signals, "SAME_STOP_S", 0.01)
    requests = []

    def block():
        signal.raise_signal(signal.SIGUSR1)
        until = time.monotonic() + 0.05
        wait_until(lambda: time.monotonic() > until)

    def on_request(number):
        requests.append(number)
        if len(requests) == 1:
            asyncio.get_running_loop().call_soon(block)

    async def serve():
        with StopSignals(before, on_request):
            signal.raise_signal(signal.SIGUSR1)
            await eventually(lambda: requests)
            await eventually(lambda: len(requests) > 1 or signal.raise_signal(signal.SIGUSR2))

    before = {number: signal.getsignal(number) for number in (signal.SIGUSR1, signal.SIGUSR2)}
    try:
        run(serve())
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)
    assert requests[:2] == [signal.SIGUSR1, signal.SIGUSR2]


@pytest.mark.process
async def test_copies_change_neither_the_drain_nor_the_status(tmp_path_factory):
    node = one(tmp_path_factory.mktemp("s"), drain_timeout_ms=600_000)
    node.use_prelude(f"{ENDLESS_WINDOW}; import atexit, signal; atexit.register(signal.raise_signal, signal.SIGTERM)")
    node.start()
    try:
        await node.ready()
        async with tenure.connect(node.address) as client, client.lease("kept") as lease:
            for _ in range(3):
                node.terminate()
                assert await lease.check()
        assert await node.ended() == 0
        assert "stopping immediately" not in node.log.read_text()
    finally:
        node.kill()
