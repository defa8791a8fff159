"""Restarts and redeploys of real processes."""

import asyncio
import contextlib
import random
import sys

import pytest

from sidecar.dev import supervisor
from sidecar.dev.errors import DevError
from sidecar.dev.replicas import Replica
from sidecar.dev.supervisor import Supervisor
from tests.support.processes import alive
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

STUBBORN = """
import signal
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
print("up")
while signal.sigwait([signal.SIGTERM]):
    print("signalled")
"""


@contextlib.asynccontextmanager
async def supervising(folder, script, count=1):
    notes = []
    command = [sys.executable, "-IuS", "-c", script]
    agents = [Replica(f"agent-{number + 1}", command, "", "", folder / "log") for number in range(count)]
    (folder / "log").touch()

    async def until_ready():
        pass

    running = Supervisor(agents, notes.append)
    running.start(until_ready)
    try:
        yield running, agents, notes
    finally:
        await running.stop(0)
        for agent in agents:
            await agent.until_ended()


async def test_repeated_request_sends_no_second_signal(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "SLOW_STOP_S", 0)
    async with supervising(tmp_path, STUBBORN) as (running, (agent,), notes):
        await eventually(agent.log_tail)
        first = asyncio.create_task(running.redeploy())
        await eventually(lambda: "signalled" in agent.log_tail() and "tenure dev kill agent-1" in notes[-1])
        assert await asyncio.gather(first, running.redeploy(), agent.kill()) == [[], [], None]
        await eventually(lambda: agent.log_tail().split() == ["up", "signalled", "up"])
        assert sum(note.startswith("redeploying") for note in notes) == 1


async def test_redeploy_names_the_replica_it_killed(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "REDEPLOY_STOP_S", 0)
    async with supervising(tmp_path, STUBBORN) as (running, (agent,), _):
        await eventually(agent.log_tail)
        assert await running.redeploy() == ["agent-1"]
        assert agent.running


async def test_stop_during_redeploy_starts_nothing(tmp_path):
    async with supervising(tmp_path, STUBBORN) as (running, (agent,), _):
        await eventually(agent.log_tail)
        redeploy = asyncio.create_task(running.redeploy())
        await eventually(lambda: "signalled" in agent.log_tail())
    for request in (redeploy, running.redeploy()):
        with pytest.raises(DevError, match="is stopping"):
            await request
    assert (agent.running, agent.log_tail().count("up")) == (False, 1)


async def test_redeploy_ends_the_backoff(tmp_path, monkeypatch):
    monkeypatch.setattr(supervisor, "RESTART_S", 600)
    monkeypatch.setattr(supervisor, "RESTART_MAX_S", 600)
    async with supervising(tmp_path, "print('up')") as (running, (agent,), notes):
        await eventually(lambda: notes)
        await running.redeploy()
        await eventually(lambda: agent.log_tail().split() == ["up", "up"])


@pytest.mark.parametrize("seed", range(3))
async def test_no_old_process_outlives_a_redeploy(tmp_path, monkeypatch, seed):
    monkeypatch.setattr(supervisor, "RESTART_S", 0)
    rng = random.Random(seed)
    async with supervising(tmp_path, "import signal; signal.pause()", 2) as (running, agents, notes):
        await running.redeploy()
        for _ in range(4):
            old = [agent.pid for agent in agents]
            for agent in rng.sample(agents, rng.randrange(3)):
                await agent.kill()
            await asyncio.gather(*(running.redeploy() for _ in range(rng.randint(1, 3))))
            assert all(agent.running for agent in agents)
            assert not any(map(alive, old))
    assert not any("exited" in note for note in notes)
