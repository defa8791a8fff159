"""Occurrences are listed across jobs and tenants."""

from __future__ import annotations

from typing import Any

import pytest
from tenure.v1 import job_pb2, overview_pb2, overview_pb2_grpc, switch_pb2

from sidecar.core.commands import TriggerJob
from sidecar.core.jobs import sweeps
from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.overview.test_large import every
from tests.services.work import BY, apply, clear_switch, definition, machine, propose_all, set_switch
from tests.support.waiting import eventually

JOBS = (("default", "b"), ("other", "a"), ("default", "a"))


async def find(cluster: Cluster, **filters: Any) -> list[tuple[str, str]]:
    request = job_pb2.ListOccurrencesRequest(page_size=1, **filters)
    return [(row.tenant, row.job) for row in await every(cluster.stubs().job.ListOccurrences, request, "occurrences")]


async def test_filters_combine_in_both_orders(cluster: Cluster) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    await apply(stubs, *(definition(name, tenant) for tenant, name in JOBS), actor="ann")
    for key in ("order-1", "order-2"):
        for tenant, name in JOBS:
            request = job_pb2.TriggerJobOnceRequest(tenant=tenant, name=name, key=key, actor="ann", reason="test")
            await stubs.job.TriggerJobOnce(request, timeout=DEADLINE_S)
    assert await find(cluster, newest_first=True) == [*reversed(JOBS * 2)]
    assert await find(cluster, newest_first=True, trigger_key="order-1") == [*reversed(JOBS)]
    assert await find(cluster, trigger_key="order-1") == sorted(JOBS)
    assert await find(cluster, newest_first=True, tenant="default", job="a") == [("default", "a")] * 2
    assert await find(cluster, newest_first=True, job_prefix="b", trigger_key="order-2") == [("default", "b")]
    assert await find(cluster, trigger_key="order") == sorted(JOBS * 2)
    assert not await find(cluster, trigger_key="order-1", held_only=True)
    assert not await find(cluster, newest_first=True, state=job_pb2.OCCURRENCE_STATE_FAILED)


@pytest.mark.gate
async def test_long_queue_can_be_listed_and_retried_right_after_a_kill(
    trio: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sweeps, "SLICE_MS", 3_600_000)  # The sweep must not finish before the reads.
    await eventually(lambda: machine(trio).level == LEVEL)
    stubs = trio.stubs(trio.follower)
    count = sweeps.ROWS_PER_SLICE + 50
    await apply(stubs, definition("a"), definition("b"), actor="ann")
    await propose_all(trio, [TriggerJob(tenant="default", name="a", payload=b"work", **BY)] * count)
    kill = await set_switch(stubs, switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_KILL, tenant="default", job="a")
    await clear_switch(stubs, kill.switch_id, "default")

    request = job_pb2.ListOccurrencesRequest(
        tenant="default", state=job_pb2.OCCURRENCE_STATE_SKIPPED, ended_since_wall_ms=kill.set_wall_ms
    )
    for node in trio.sidecars:
        request.ClearField("page_token")
        skipped = await every(trio.stubs(node).job.ListOccurrences, request, "occurrences")
        assert len({row.sequence for row in skipped}) == count
    assert not await find(trio, state=job_pb2.OCCURRENCE_STATE_PENDING)

    service = overview_pb2_grpc.OverviewServiceStub(stubs.channel)
    overview = await service.GetOverview(overview_pb2.GetOverviewRequest(), timeout=DEADLINE_S)
    team = next(each for each in overview.teams if each.tenant == "default")
    assert (team.jobs, sum(team.lately.open), sum(team.lately.skipped)) == (2, 0, count)

    row = skipped[0]
    retry = job_pb2.RetryOccurrenceRequest(
        tenant="default", job="a", due_wall_ms=row.due_wall_ms, sequence=row.sequence, **BY
    )
    for dry_run, state in ((True, job_pb2.OCCURRENCE_STATE_SKIPPED), (False, job_pb2.OCCURRENCE_STATE_PENDING)):
        retry.dry_run = dry_run
        assert (await stubs.job.RetryOccurrence(retry, timeout=DEADLINE_S)).occurrence.state == state
    assert machine(trio)._occurrences.sweeps


async def test_words_of_a_key_match_within_bounded_scans(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.services.calls.pages.SCAN_MAX", 2)
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    long = "w-" * 250
    keys = {"a": "order-4821", "b": "ORD4821_Zoë", "c": "order-48210", "d": "--", "e": f"{long}7"}
    await apply(stubs, *map(definition, keys), actor="ann")
    for name, key in keys.items():
        trigger = job_pb2.TriggerJobOnceRequest(tenant="default", name=name, key=key, **BY)
        await stubs.job.TriggerJobOnce(trigger, timeout=DEADLINE_S)
    parts = {"4821": "ab", " Order #4821": "a", "zoe\u0308": "b", "7": "e", "482": "", "-": "", f"x-{long}7": ""}
    for text, jobs in (parts | {key: name for name, key in keys.items()}).items():
        assert await find(cluster, trigger_key=text) == [("default", job) for job in jobs], text
    request = job_pb2.ListOccurrencesRequest(newest_first=True, trigger_key="4821")
    first = await stubs.job.ListOccurrences(request, timeout=DEADLINE_S)
    assert first.next_page_token and not first.occurrences


async def test_equal_due_times_are_each_listed_once(cluster: Cluster) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)
    schedule = {"once_wall_ms": machine(cluster).stamp.wall_ms}
    await apply(cluster.stubs(), *(definition(name, tenant, schedule=schedule) for tenant, name in JOBS), actor="ann")
    await eventually(lambda: machine(cluster).counts()["occurrences"] == len(JOBS))
    assert await find(cluster, newest_first=True) == sorted(JOBS)
