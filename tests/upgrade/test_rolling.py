"""A rolling upgrade from the previous release, with a rollback and the raise, while agents of both releases work."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
import tenure
from tenure.v1 import cluster_pb2, dedup_pb2

from chaos.checking import check_history
from chaos.history import History
from scripts import releases
from scripts.releases import Release
from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import agent
from tests.support.waiting import eventually
from tests.upgrade.cluster import NODES, NOW, STOP_S, Cluster, Load, cluster, results
from tests.upgrade.family import LAST, campaigning
from tests.upgrade.test_finish import FINISH, command

pytestmark = pytest.mark.process


@pytest.mark.parametrize("going_back", [NODES[:1], NODES], ids=["one", "all"])
async def test_rolling_upgrade_loses_no_lease_and_no_due_time(going_back: tuple[str, ...], tmp_path: Path) -> None:
    old = releases.get(releases.LATEST)
    async with cluster(tmp_path / "c") as nodes:
        await nodes.start_all(old)
        await until_level(nodes, releases.level_of(old.name))
        load = Load(nodes, [old, NOW])
        try:
            await load.start()
            tokens = await read_kept_tokens(nodes)
            for release, replaced in ((NOW, NODES), (old, going_back), (NOW, going_back)):
                for node in replaced:
                    await replace(nodes, node, release, load)
                await nodes.agree()
            await raise_level(nodes, load)
            assert await read_kept_tokens(nodes) == tokens
            history = await load.finish()
        finally:
            await load.kill()
        await check_nothing_is_lost(nodes, history)
    assert len({each.client for each in history.effects}) == 2  # agents of both releases have worked


async def replace(nodes: Cluster, node: str, release: Release, load: Load) -> None:
    """Replace a node while it leads, so that each release leads the other. It then starts from the other's snapshot."""
    await nodes.lead(node)
    async with nodes.asking(node) as stub:
        await stub.TakeSnapshot(cluster_pb2.TakeSnapshotRequest(), timeout=STOP_S)
    await load.goes_on()
    await nodes.stop(node)
    await load.goes_on()
    await nodes.start(node, release)
    await load.goes_on()


async def raise_level(nodes: Cluster, load: Load) -> None:
    """Finish the upgrade under load. Each feature of the new level adds its checks at the two comments."""
    assert {(await nodes.status(node)).feature_level.level for node in NODES} == {releases.level_of(releases.LATEST)}
    # Features of the new level, before the raise: each is rejected with NOT_ENABLED_YET, or ignored.
    assert await try_twice(nodes, "before") == dedup_pb2.Placement(arguments="second")
    assert not await can_give_up(nodes, "failed-before")
    assert await edit_with_blank(nodes, "edited-before") == ("UTC", "pending")
    assert await order_starts(nodes, "turns-before") == ["a1", "a2", "b1"]

    async with campaigning(nodes) as family:
        assert await family.find_heir("customer:0") == "busy"
        assert not await family.is_election(LAST)

        status, output = await command(nodes, *FINISH)
        assert status == 0, output
        await until_level(nodes, LEVEL)

        assert await family.find_heir("customer:1") == "idle"
        assert await family.is_election(LAST)

    # Features of the new level, after the raise: each works.
    assert await try_twice(nodes, "after") == dedup_pb2.Placement(arguments="first", inputs="first")
    assert await can_give_up(nodes, "failed-after")
    assert await edit_with_blank(nodes, "edited-after") == ("Asia/Tokyo", "cancelled")
    assert await order_starts(nodes, "turns-after") == ["a1", "b1", "a2"]
    await load.goes_on()


async def edit_with_blank(nodes: Cluster, job: str) -> tuple[str, str]:
    """Give a due reminder a blank zone, and then move it. Return its zone, and the state of its occurrence."""
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        await client.apply_job(
            job, after=0, zone="Asia/Tokyo", max_tokens=0, limits=[], owner="a", runbook_url="https://a.test"
        )
        await eventually(lambda: client.occurrences(job))
        with suppress(tenure.InvalidArgument):
            await client.edit_job(job, zone="")
        await client.edit_job(job, after="1d", reset=["budget"])
        options: Any = (await client.get_job(job)).options
        found = options["zone"], (await client.occurrences(job))[0].state
        await client.delete_job(job)
    return found


async def order_starts(nodes: Cluster, prefix: str) -> list[str]:
    """Queue two jobs of one budget and then one of another, and return the order of their starts."""
    started: list[str] = []
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        for name in ("a1", "a2", "b1"):
            await client.set_budget(name[0], usd="5/day")
            await client.apply_job(f"{prefix}:{name}", budget=name[0], owner="a", runbook_url="https://a.test")
            await client.trigger_job(f"{prefix}:{name}")
    worker = tenure.Agent("turns", nodes.address("n1"))

    @worker.job(f"{prefix}:*")
    async def note(run: tenure.Run) -> None:
        started.append(run.job.partition(":")[2])

    async with worker.lifespan():
        await eventually(lambda: len(started) == 3, STOP_S)
    return started


async def can_give_up(nodes: Cluster, job: str) -> bool:
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        await client.apply_job(job, schedule="manual", owner="a", runbook_url="https://a.test")
        await client.trigger_job(job, payload="order")
    async with agent(nodes.address("n1")) as one:
        await one.fail(await one.claim(job), "broken", retryable=False)
    status, _ = await command(nodes, "job", "resolve", job, "--all", "--as", "failed", "--reason", "test", "--yes")
    return status == 0


async def try_twice(nodes: Cluster, job: str) -> dedup_pb2.Placement:
    """Let two tries of an effect with different digests time out. Return the placement that the second one gets."""
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        await client.apply_job(job, schedule="manual", owner="a", runbook_url="https://a.test")
        await client.trigger_job(job, reason="test")
    async with agent(nodes.address("n1")) as one:
        run = await one.claim(job)
        effect: dict[str, Any] = {"tenant": one.tenant, "session_id": one.session, "key": f"{run.idempotency_key}-pay"}
        for digest in ("first", "second"):
            begin = dedup_pb2.BeginRecordRequest(
                **effect, placement=dedup_pb2.Placement(arguments=digest, inputs=digest)
            )
            record: dedup_pb2.Record = (await one.dedup.BeginRecord(begin, timeout=STOP_S)).record
            fail = dedup_pb2.FailRecordRequest(**effect, attempt=record.attempt, retryable=True)
            await one.dedup.FailRecord(fail, timeout=STOP_S)
        await one.complete(run)
    return record.placement


async def until_level(nodes: Cluster, level: int) -> None:
    async with asyncio.timeout(STOP_S):
        for sidecar in nodes.sidecars.values():
            await sidecar.until_ready(level)


async def read_kept_tokens(nodes: Cluster) -> list[int]:
    """Return the fencing tokens of the leases that the two agents hold throughout."""
    async with tenure.connect(nodes.address("n1"), timeout=STOP_S, connect_timeout=STOP_S) as client:
        return [(await client.get_lease(f"own/{agent}")).holders[0].token for agent in ("a1", "a2")]


async def check_nothing_is_lost(nodes: Cluster, history: History) -> None:
    """Check the guarantees, that each acknowledged result is stored, and that each due time succeeded exactly once."""
    await nodes.agree()
    acknowledged = {
        each.subject.removeprefix("record/"): each.value for each in history.operations if each.action == "complete"
    }
    assert acknowledged
    assert await results(nodes.address("n1"), list(acknowledged)) == acknowledged
    verdict = check_history(history)
    assert verdict.clean, verdict.findings
    assert not verdict.undecided
    assert {(each.outcomes, each.attempts) for each in history.due_times} == {(("succeeded",), 1)}
