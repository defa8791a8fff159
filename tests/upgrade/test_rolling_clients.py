"""One client begins an occurrence and another continues it, as in a rolling deploy of the agents or its reversal."""

import pytest
import tenure
from tenure._durable.facts import SEPARATE_CALLS
from tenure.v1 import dedup_pb2, job_pb2

from scripts import releases
from scripts.releases import LATEST
from tests.client.durable.support import serving
from tests.upgrade.cluster import NOW, cluster
from tests.upgrade.deploys import DEPLOYS
from tests.upgrade.fleet import start
from tests.upgrade.test_replay import BILLER, SHOPPER, Worker, continue_all, list_occurrences, trigger_all, work

pytestmark = pytest.mark.process

KEEPER = Worker(
    "biller.py",
    ("keys", "classes", "pickled", "rejected"),
    ["cost", "key-al", "pickle", "post-NotNow", "post-ok", "post-tried"],
    ["key-bo", "post-Cost-LeaseHeld-RecordState-SwitchState", "post-Cost-NotNow", "post-ended", "post-later"],
)
THREADED = Worker("threaded.py", ("keys",), ["key-al", "post-first"], ["key-bo", "post-second"])


def find(name):
    return NOW if name == "today" else releases.get(name)


async def list_unfinished(nodes):
    rows = await list_occurrences(nodes)
    return [(each.job, each.held) for each in rows if each.state != job_pb2.OCCURRENCE_STATE_SUCCEEDED]


@pytest.mark.parametrize("worker", [BILLER, SHOPPER, KEEPER, THREADED], ids=["calls", "loops", "names", "threads"])
@pytest.mark.parametrize("sidecar", [LATEST, "today"])
@pytest.mark.parametrize(("first", "second"), DEPLOYS)
async def test_occurrence_continues_without_a_hold(first, second, sidecar, worker, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, find(sidecar))
        await trigger_all(nodes, worker.jobs)
        assert await work(nodes, worker, find(first), "first") == worker.first_half
        await continue_all(nodes)
        assert await work(nodes, worker, find(second), "second") == worker.second_half
        assert await list_unfinished(nodes) == []


@pytest.mark.parametrize(
    ("first", "job", "done"),
    [
        ("0.6.0", "shrunk", ["mail-di"]),
        ("0.9.0", "shrunk", ["mail-di"]),
        ("0.9.0", "booked", []),
        (LATEST, "shrunk", ["mail-di"]),
        ("0.6.0", "hidden", []),
        ("0.4.0", "caught", ["mail-gus"]),
    ],
)
async def test_inherited_occurrence_is_held_for_a_real_difference(first, job, done, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, NOW)
        await trigger_all(nodes, (job,))
        assert await work(nodes, BILLER, find(first), "first") == done
        await continue_all(nodes)
        assert await work(nodes, BILLER, NOW, "second") == []
        assert await list_unfinished(nodes) == [(job, True)]


@pytest.mark.parametrize("second", ["0.9.0", LATEST, "today"])
async def test_accepted_merge_clears_no_path(second, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, NOW)
        await trigger_all(nodes, ("merged",))
        async with tenure.connect(nodes.address("n1")) as client:
            # The first effect is from an attempt before the accepted hold, so a cleared path would excuse it.
            assert await work(nodes, BILLER, find("0.6.0"), "first") == ["post-Twice"]
            await continue_all(nodes)
            assert await work(nodes, BILLER, NOW, "first") == []
            (hold,) = await client.effects_in_doubt("merged")
            await client.settle_effect(hold, happened=True, reason="once is right")
        assert await work(nodes, BILLER, find(second), "second") == []
        assert await list_unfinished(nodes) == [("merged", True)]


@pytest.mark.parametrize("sidecar", [LATEST, "today"])
async def test_released_client_holds_an_allowed_call(sidecar, tmp_path):
    async with cluster(tmp_path / "c", ["n1"]) as nodes:
        await start(nodes, find(sidecar))
        await trigger_all(nodes, ("repeated",))
        async with serving(nodes.address("n1"), "repeated") as job:
            for done in (["post-Twice"], []):
                assert await work(nodes, BILLER, find(LATEST), "second") == done
                await job.answer(resolution=dedup_pb2.RESOLUTION_FAILED, error=SEPARATE_CALLS)
        assert await work(nodes, BILLER, NOW, "second") == ["post-Twice"]
        assert await list_unfinished(nodes) == []
