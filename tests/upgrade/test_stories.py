"""The story of an occurrence whose replica is killed, with sidecars and clients of earlier releases."""

from contextlib import AsyncExitStack

import pytest

from scripts import releases
from tests.upgrade.cluster import NOW, cluster
from tests.upgrade.fleet import JOB, fleet_of, start, start_worker
from tests.upgrade.test_finish import command, exchange
from tests.upgrade.test_replay import trigger_all

pytestmark = pytest.mark.process


async def test_explain_lists_stored_calls_without_reports(tmp_path):
    old = releases.get("0.3.0")
    async with cluster(tmp_path / "c", ["n1"]) as nodes, AsyncExitStack() as stack:
        await start(nodes, old)
        await trigger_all(nodes, (JOB,))
        first = await start_worker(stack, nodes.address("n1"), old)
        await first.report()
        assert (await first.do("once plain"))["calls"] == 1
        await first.kill()
        await exchange(nodes, "n1")
        second = await start_worker(stack, nodes.address("n1"), NOW)
        assert (await second.report())["attempt"] == 2
        status, told = await command(nodes, "explain", JOB, "-o", "wide")
    timeline = told[told.index("Attempt 1, ") :].splitlines()
    assert status == 0 and told.startswith(f"default/{JOB}: running"), told
    assert "Its replica was lost" in timeline[0], told
    assert timeline[1].split()[:2] == ["effect", "done"] and "Attempt 2, " in told and "so far). Running" in told, told


@pytest.mark.parametrize("sidecar", [releases.LATEST, ""])
async def test_summary_is_brief_with_either_sidecar(sidecar, tmp_path):
    async with fleet_of(releases.get(sidecar) if sidecar else NOW, tmp_path) as fleet:
        worker = await fleet.worker(NOW)
        await fleet.trigger()
        await worker.report()
        await worker.do("effect late")
        worker.send("return")
        await fleet.outcome("unknown")
        _, brief = await command(fleet.nodes, "explain", JOB)
        _, wide = await command(fleet.nodes, "explain", JOB, "-o", "wide")
    assert "It did not happen, so run it again:" in brief, brief
    for repeat in ("triggered by a program", "until every doubt is settled"):
        assert repeat in wide and repeat not in brief, brief + wide
