"""A heartbeat without a timeout is reported once, however many elections send one."""

import threading

import pytest
import tenure
import tenure.testing
from tenure._session.leases import state

from tests.support.waiting import eventually


@pytest.fixture(autouse=True)
def new_process(monkeypatch):
    monkeypatch.setattr(state, "_heartbeat_warning", threading.Lock())


def warnings(caplog):
    return [each for each in caplog.messages if "lease.heartbeat() does nothing" in each]


@pytest.mark.parametrize("is_async", [True, False])
@pytest.mark.parametrize(("timeout", "beats", "count"), [(None, 2, 1), (None, 0, 0), (600, 2, 0)])
async def test_family_warns_once(server, caplog, is_async, timeout, beats, count):
    agent = tenure.Agent("shop", server.address)
    led = set()

    def lead(lease):
        for _ in range(beats):
            lease.heartbeat()
        led.add(lease.name)

    async def lead_async(lease):
        lead(lease)

    for number in range(3):
        agent.leader(f"feed:{number}", heartbeat_timeout=timeout)(lead_async if is_async else lead)
    async with agent.lifespan():
        await eventually(lambda: len(led) == 3)
    assert ["'feed:" in each and "heartbeat_timeout=" in each for each in warnings(caplog)] == [True] * count


def test_run_leader_warns_too(caplog):
    tenure.testing.run_leader(tenure.Agent("shop").leader("poller")(lambda lease: lease.heartbeat()))
    assert len(warnings(caplog)) == 1
