"""The state of all jobs at one look, compared with what has happened to them."""

from __future__ import annotations

import asyncio
from types import SimpleNamespace
from typing import Any

import pytest
from tenure.v1 import job_pb2, overview_pb2, overview_pb2_grpc, switch_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.services.overview.history import EVERY_MS, _spread
from tests.services.api import DEADLINE_S, Code, acquire, agent, open_session, refused
from tests.services.cluster import Cluster, Stubs
from tests.services.overview.reading import overview
from tests.services.work import (
    apply,
    assigned,
    complete,
    definition,
    ended,
    explain,
    fail,
    get_job,
    set_switch,
    trigger,
    worker,
)
from tests.support.waiting import eventually

HOURLY: dict[str, Any] = {"cron": "0 * * * *"}


def conditions(found: overview_pb2.GetOverviewResponse) -> dict[str, str]:
    word = overview_pb2.JobCondition.Name
    return {f"{job.tenant}/{job.name}": word(job.condition).removeprefix("JOB_CONDITION_") for job in found.jobs}


async def test_jobs_needing_attention_are_listed_by_severity(cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    once: dict[str, Any] = {"on_holder_loss": job_pb2.HOLDER_LOSS_POLICY_HOLD_FOR_PERSON}
    await apply(
        stubs,
        definition("by-hand"),
        definition("nobody", schedule=HOURLY),
        definition("broken", owner="billing"),
        definition("lost", **once),
        definition("busy"),
        definition("off", tenant="other", schedule=HOURLY),
        actor="ann",
    )
    await set_switch(stubs, switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_PAUSE, tenant="other", job="off")
    async with worker(stubs, ["lost"], disconnect_grace_ms=0) as one:
        await trigger(stubs, "lost")
        await assigned(one)
    async with worker(stubs, ["broken", "busy"], slots=2) as one:
        await trigger(stubs, "broken")
        await one.do(2, **fail(await assigned(one), "the ledger <answers> 503", retryable=False))
        await trigger(stubs, "busy")
        await assigned(one, 2)
        await ended(stubs, "lost")
        wanted = {
            "default/broken": "FAILING",
            "default/busy": "RUNNING",
            "default/by-hand": "FINE",
            "default/lost": "HELD",
            "default/nobody": "UNSERVED",
            "other/off": "STOPPED",
        }

        async def seen() -> bool:
            return conditions(await overview(cluster)) == wanted

        await eventually(seen, what="all conditions")
        now = await overview(cluster)
        assert [group.example.name for group in now.groups] == ["lost", "broken", "nobody"]
        assert now.troubled_total == 3 and now.jobs_total == 6
        broken = now.groups[1].example
        assert broken.owner == "billing" and "the ledger <answers> 503" in broken.explanation
        assert broken.since_wall_ms and list(broken.recent) == [job_pb2.OCCURRENCE_STATE_FAILED]
        assert [switch.job for switch in now.switches] == ["off"]
        teams = {
            each.tenant: (each.jobs, each.troubled, each.workers, each.free_slots, each.runs) for each in now.teams
        }
        assert teams == {"default": (5, 3, 1, 1, 1), "other": (1, 0, 0, 0, 0)}
        assert now.status.node_id == "n1"
    assert [job.name for job in (await overview(cluster, tenant="other")).jobs] == ["off"]


async def test_job_is_late_after_its_expected_success_time(cluster: Cluster) -> None:
    await eventually(lambda: cluster[0].runtime.proposer.machine.level == LEVEL)
    stubs = cluster.stubs(local=True)
    often: dict[str, Any] = {"schedule": {"interval": {"every_ms": 1_000}}, "expected_within_ms": 1}
    await apply(stubs, definition("report", **often), actor="ann")

    async def summary() -> overview_pb2.JobSummary:
        return (await overview(cluster)).jobs[0]

    async def is_late() -> bool:
        found = await summary()
        return found.condition == overview_pb2.JOB_CONDITION_LATE and "no session serves" in found.explanation

    await eventually(is_late)
    found = await summary()
    since_ms = (await get_job(stubs, "report")).expected_wall_ms
    assert found.since_wall_ms == since_ms and since_ms % 1_000 == 1
    assert found.explanation.startswith("it should have succeeded by ")
    assert "The job is late: it should have succeeded by " in (await explain(stubs, "report")).explanation
    async with worker(stubs, ["report"]) as one:
        await one.do(2, **complete(await assigned(one)))
        await eventually(lambda: met_after(stubs, since_ms))


async def met_after(stubs: Stubs, since_ms: int) -> bool:
    return (await get_job(stubs, "report")).expected_wall_ms > since_ms


async def test_deferred_job_needs_no_attention(cluster: Cluster) -> None:
    stubs = cluster.stubs()
    await apply(stubs, definition("asks"), actor="ann")
    async with worker(stubs, ["asks"], info={"agent": "research"}) as one:
        await trigger(stubs, "asks")
        await one.do(2, **fail(await assigned(one), "429", not_now=True, retry_after_ms=600_000))

        async def seen() -> bool:
            return len((await overview(cluster)).postponed) == 1

        await eventually(seen, what="the wait")
        now = await overview(cluster)
        (job,) = now.postponed
        assert (job.name, job.postponed_by, now.troubled_total) == ("asks", "research deferred it with '429'", 0)
        assert job.postponed_until_wall_ms >= now.wall_ms + 590_000


async def test_overview_pages_searches_and_rejects_bad_input(cluster: Cluster) -> None:
    stubs = cluster.stubs()
    await apply(stubs, *(definition(f"j{number}", owner=f"team-{number % 2}") for number in range(5)), actor="ann")

    async def all_there() -> bool:
        return (await overview(cluster)).jobs_total == 5

    await eventually(all_there)
    names: list[str] = []
    token = ""
    while not names or token:
        page = await overview(cluster, page_size=2, page_token=token)
        names += [job.name for job in page.jobs]
        token = page.next_page_token
    assert names == ["j0", "j1", "j2", "j3", "j4"]
    assert [job.name for job in (await overview(cluster, search="TEAM-1")).jobs] == ["j1", "j3"]
    assert (await overview(cluster, conditions=[overview_pb2.JOB_CONDITION_HELD])).jobs_total == 0
    stub = overview_pb2_grpc.OverviewServiceStub(stubs.channel)
    for wrong in ({"page_size": 501}, {"search": "x" * 257}, {"page_token": "x"}, {"tenant": "nobody"}):
        answer = await refused(stub.GetOverview(overview_pb2.GetOverviewRequest(**wrong), timeout=DEADLINE_S))
        assert answer.code in (Code.INVALID_ARGUMENT, Code.NOT_FOUND), wrong


@pytest.mark.gate
async def test_each_node_reports_status_of_all_nodes(trio: Cluster) -> None:
    asked = trio.leader
    gone = trio.follower

    async def all_heard() -> bool:
        return all(node.heard_wall_ms for node in (await overview(trio, asked)).nodes)

    await eventually(all_heard)
    nodes = {node.node_id: node for node in (await overview(trio, asked)).nodes}
    assert set(nodes) == {"n1", "n2", "n3"} and all(node.connected and node.release for node in nodes.values())
    assert all(0 < node.disk_free_bytes <= node.disk_total_bytes for node in nodes.values())
    assert all(0 < node.memory_bytes < node.memory_max_bytes and node.started_wall_ms for node in nodes.values())
    assert [node.node_id for node in nodes.values() if node.leader] == [asked.node_id]
    assert all(abs(node.clock_offset_ms) < 1_000 for node in nodes.values())
    notes = {note.text for note in (await overview(trio, asked)).notes}
    assert {f"{node} started with an empty data directory" for node in nodes} <= notes
    await gone.stop()

    async def noted() -> bool:
        now = await overview(trio, asked)
        away = [node.node_id for node in now.nodes if not node.connected]
        return away == [gone.node_id] and any(note.text == f"{gone.node_id} is unreachable" for note in now.notes)

    await eventually(noted)


@pytest.mark.gate
async def test_overview_shows_contended_leases_and_lost_agents(cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    infos = [{"agent": f"a{number}", "host": "h"} for number in range(3)]
    holder, *others = [await open_session(stubs, ttl_ms=600_000, info=info) for info in infos]
    await acquire(stubs, holder, "ledger")
    waiting = [asyncio.create_task(acquire(stubs, each, "ledger", wait_ms=60_000)) for each in others]

    async def in_line() -> bool:
        lines = [(lease.name, lease.waiter_count, lease.holders[0].agent) for lease in (await overview(cluster)).leases]
        return lines == [("ledger", 2, "a0")]

    await eventually(in_line)
    for task in waiting:
        task.cancel()
    async with agent(stubs, ttl_ms=60_000, disconnect_grace_ms=0, info={"agent": "b", "host": "h"}):
        pass

    async def told() -> bool:
        now = await overview(cluster)
        team = now.teams[0]
        lost = [(each.agent, each.host, each.silent) for each in now.lost]
        # Who comes and goes within a minute does not count.
        return (team.agents, team.agents_lost, lost) == (3, 1, [("b", "h", False)]) and team.agents_most in (3, 4)

    await eventually(told)


def test_missed_occurrences_are_distributed_over_time_buckets() -> None:
    minute = EVERY_MS // 5
    row: Any = SimpleNamespace(first_due_ms=10 * EVERY_MS, due_ms=12 * EVERY_MS + minute, count=12)
    assert dict(_spread(row, 0)) == {10: 5, 11: 5, 12: 2}
    assert dict(_spread(row, 11)) == {11: 5, 12: 2}
