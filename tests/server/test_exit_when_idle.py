"""A batch pod ends although it has a sidecar, and takes no vote from agents that are still at work."""

from __future__ import annotations

import asyncio
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest
import tenure

from sidecar.server.exit_when_idle import FIRST_AGENT_S, LEADERLESS_S, ExitWhenIdle
from sidecar.server.process import Status
from tests.support.sidecars import Process, all_ready, three

EXIT_AFTER_MS = 300


@pytest.fixture
def nodes() -> Iterator[dict[str, Process]]:
    with tempfile.TemporaryDirectory(prefix="t-") as folder:
        processes = three(Path(folder), exit_after_clients_ms=EXIT_AFTER_MS)
        yield processes
        for process in processes.values():
            process.kill()


@pytest.mark.process
async def test_the_sidecars_of_a_batch_end_when_its_last_agent_has_left(nodes: dict[str, Process]) -> None:
    for node in nodes.values():
        node.start()
    await all_ready(list(nodes.values()))  # and nobody ends before there has been an agent
    first, second, third = [await tenure.connect(f"unix:{node.socket}") for node in nodes.values()]
    await first.close()
    await second.close()
    # Two of three have no agent any more, and without their votes the third could not finish its work.
    until = tenure.now() + 4 * EXIT_AFTER_MS / 1000
    while tenure.now() < until:
        async with third.lease("job"):
            assert [node.process.poll() for node in nodes.values() if node.process] == [None] * 3
    await third.close()
    assert [await node.ended() for node in nodes.values()] == [Status.STOPPED] * 3


@pytest.mark.process
async def test_idle_exit_waits_for_late_agent(
    nodes: dict[str, Process],
) -> None:
    for node in nodes.values():
        node.start()
    await all_ready(list(nodes.values()))
    for name in ("n1", "n2"):
        async with tenure.connect(f"unix:{nodes[name].socket}") as client:
            await client.acquire(name)
    nodes["n1"].kill()
    nodes["n1"].start()
    await nodes["n1"].ready()
    until = tenure.now() + 4 * EXIT_AFTER_MS / 1000
    while tenure.now() < until:
        await asyncio.sleep(0.05)
        assert [node.process.poll() for node in nodes.values() if node.process] == [None] * 3
    async with tenure.connect(f"unix:{nodes['n3'].socket}") as late:
        await late.acquire("n3")
    assert [await node.ended() for node in nodes.values()] == [Status.STOPPED] * 3


def test_idle_exit_waits_for_timeout_and_expected_agents() -> None:
    idle_exit = ExitWhenIdle(5_000)

    def due(now_s: float, *, idle: bool = True, awaited: bool = False) -> bool:
        return idle_exit.due(now_s, idle=idle, awaited=awaited, useless=False)

    assert not due(0)
    assert not due(4)
    assert not due(5, idle=False)  # another agent came
    assert not due(6)
    assert not due(10)
    assert not due(11, awaited=True)  # a node has never had an agent
    assert due(11)
    assert not due(5 + FIRST_AGENT_S, awaited=True)
    assert due(6 + FIRST_AGENT_S, awaited=True)


def test_idle_exit_does_not_wait_forever_for_lost_majority() -> None:
    idle_exit = ExitWhenIdle(5_000)

    def due(now_s: float, *, useless: bool = True, awaited: bool = False) -> bool:
        return idle_exit.due(now_s, idle=False, awaited=awaited, useless=useless)

    assert not due(0)
    assert not due(LEADERLESS_S - 1)
    assert not due(LEADERLESS_S, useless=False)  # a leader again
    assert not due(LEADERLESS_S + 1)
    assert not due(2 * LEADERLESS_S + 1, awaited=True)
    assert due(2 * LEADERLESS_S + 1)
