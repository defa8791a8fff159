"""Switching to ``strict`` and back while occurrences are unfinished, beside clients and sidecars of release 0.6.0."""

import sys
from pathlib import Path

import pytest
import tenure
from tenure.v1 import job_pb2

from chaos.sim import releases
from tests.upgrade.cluster import NOW, cluster, program_environment
from tests.upgrade.fleet import start
from tests.upgrade.test_replay import BILLER, continue_all, list_occurrences, run_until_idle, trigger_all

pytestmark = pytest.mark.process


async def work(nodes, client, half):
    program = [sys.executable, str(Path(__file__).with_name(BILLER.file)), nodes.address("n1"), client, half]
    return await run_until_idle(nodes, program, program_environment(release(client)))


def release(name):
    return releases.get("0.6.0") if name == "old" else NOW


async def list_unfinished(nodes):
    rows = await list_occurrences(nodes)
    return [(each.job, each.held) for each in rows if each.state != job_pb2.OCCURRENCE_STATE_SUCCEEDED]


@pytest.mark.parametrize("sidecar", ["old", "new"])
@pytest.mark.parametrize(("first", "second"), [("old", "strict"), ("strict", "old")])
async def test_switch_holds_only_the_shrunken_list(sidecar, first, second, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, release(sidecar))
        await trigger_all(nodes, BILLER.jobs)
        assert await work(nodes, first, "first") == BILLER.first_half
        await continue_all(nodes)
        withheld = ["mail-ed"] if second == "strict" else []
        assert sorted(await work(nodes, second, "second") + withheld) == BILLER.second_half
        assert await list_unfinished(nodes) == [("shrunk", True)] * len(withheld)


@pytest.mark.parametrize(("sidecar", "second"), [("old", "strict"), ("old", "new"), ("new", "old")])
async def test_accepted_merge_clears_no_path(sidecar, second, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, release(sidecar))
        await trigger_all(nodes, ("merged",))
        async with tenure.connect(nodes.address("n1")) as client:
            # The first effect is from an attempt before the accepted hold, so a cleared path would excuse it.
            assert await work(nodes, "old", "first") == ["post-Twice"]
            await continue_all(nodes)
            assert await work(nodes, "strict", "first") == []
            (hold,) = await client.effects_in_doubt("merged")
            await client.settle_effect(hold, happened=True, reason="once is right")
        assert await work(nodes, second, "second") == []
        assert await list_unfinished(nodes) == [("merged", True)]


@pytest.mark.parametrize(("second", "sent"), [("old", ["post-None"]), ("strict", [])])
async def test_recorded_change_holds_only_a_strict_replica(second, sent, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, release("old"))
        await trigger_all(nodes, ("booked",))
        await work(nodes, "strict", "first")
        await continue_all(nodes)
        assert await work(nodes, second, "second") == sent
        assert await list_unfinished(nodes) == ([] if sent else [("booked", True)])
