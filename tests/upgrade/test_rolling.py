"""A cluster is upgraded one node after the other, and goes back, while agents of both versions work."""

from __future__ import annotations

from pathlib import Path

import pytest

from chaos.checking import check_history
from chaos.history import History
from chaos.sim import releases
from tests.upgrade.cluster import NOW, Cluster, Load, cluster, results

pytestmark = pytest.mark.process


@pytest.mark.parametrize("name", releases.RELEASES)
async def test_rolling_upgrade_and_rollback_disturb_no_agent(name: str, tmp_path: Path) -> None:
    old = releases.get(name)
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        load = Load(nodes, [old, NOW])
        try:
            await load.start()
            for release in (NOW, old, NOW):
                for node in nodes.nodes:
                    await nodes.lead(node)  # each leads before it is exchanged, so both versions lead both
                    await nodes.stop(node)
                    await load.goes_on()
                    await nodes.start(node, release)
                    await load.goes_on()
                await nodes.agree()
            history = await load.finish()
        finally:
            await load.kill()
        await nodes.agree()
        await every_result_is_there(nodes, history)
    verdict = check_history(history)
    assert verdict.clean, verdict.findings
    assert not verdict.undecided
    # Not one had to be tried again, and none came in a second too many.
    assert {(each.outcomes, each.attempts) for each in history.due_times} == {(("succeeded",), 1)}
    assert len({each.client for each in history.effects}) == 2  # agents of both versions have worked


async def every_result_is_there(nodes: Cluster, history: History) -> None:
    acknowledged = {
        each.subject.removeprefix("record/"): each.value for each in history.operations if each.action == "complete"
    }
    assert acknowledged
    assert await results(nodes.address(nodes.nodes[0]), list(acknowledged)) == acknowledged
