"""A node of this version beside two older ones, while a run has spent from a budget.

At level 3, releases 0.4.0 to 0.6.0 encode that state differently from 0.3.0.
"""

from __future__ import annotations

import asyncio
from contextlib import AsyncExitStack
from pathlib import Path

import pytest
import tenure

from chaos.sim import releases
from tests.support.waiting import eventually
from tests.upgrade.cluster import NOW, SETTINGS, SETTINGS_NOW, STOP_S, cluster
from tests.upgrade.fleet import JOB, Fleet
from tests.upgrade.test_changed_budgets import apply_budget, use

pytestmark = pytest.mark.process

RELEASES = [("0.3.0", "0.3.0"), ("0.4.0", "0.4.0"), ("0.6.0", "0.6.0"), ("0.3.0", "0.4.0"), ("0.3.0", "0.6.0")]


async def spend(run: tenure.Run) -> None:
    run.spend(tokens=10)
    await asyncio.Event().wait()


@pytest.mark.parametrize(("first", "peers"), RELEASES)
async def test_open_budgeted_run_is_no_divergence(
    first: str, peers: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The cluster stays at the feature level of ``first``."""
    monkeypatch.setattr("tests.upgrade.cluster.SETTINGS", SETTINGS | SETTINGS_NOW)
    async with cluster(tmp_path / "c") as nodes, AsyncExitStack() as stack:
        await nodes.start_all(releases.get(first))
        await asyncio.wait_for(nodes.sidecars["n1"].until_ready(releases.level_of(first)), STOP_S)
        for node, release in {"n1": releases.get(peers), "n2": releases.get(peers), "n3": NOW}.items():
            if release.name != first:
                await nodes.stop(node)
                await nodes.start(node, release)
        client = await stack.enter_async_context(tenure.connect(nodes.address("n1")))
        fleet = Fleet(nodes, nodes.address("n1"), client, stack)
        await apply_budget(fleet, tmp_path / "jobs.yaml", 5_000)
        client.job(JOB)(spend)
        await fleet.trigger()
        stack.callback(asyncio.create_task(client.work()).cancel)

        async def has_spent() -> bool:
            return (await use(fleet))[0] == 10

        await eventually(has_spent, STOP_S)
        spent_at = (await nodes.status("n1")).applied_index

        async def has_compared() -> bool:
            """Only the worker's renewals add entries now, and each falls into another period of comparison."""
            return (await nodes.status("n1")).applied_index >= spent_at + 4

        await eventually(has_compared, STOP_S)
        assert not [node for node in nodes.nodes if "differ" in nodes.folder.log(node).read_text()]
        status = await nodes.status("n3")
        assert status.ready and status.feature_level.level == releases.level_of(first)
        if first == peers:
            await nodes.agree()
