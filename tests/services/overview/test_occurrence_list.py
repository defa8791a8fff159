"""Occurrences are listed across jobs and tenants."""

from __future__ import annotations

from typing import Any

from tenure.v1 import job_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.overview.test_large import every
from tests.services.work import apply, definition, machine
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
    assert not await find(cluster, trigger_key="order")
    assert not await find(cluster, trigger_key="order-1", held_only=True)
    assert not await find(cluster, newest_first=True, state=job_pb2.OCCURRENCE_STATE_FAILED)


async def test_equal_due_times_are_each_listed_once(cluster: Cluster) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)
    schedule = {"once_wall_ms": machine(cluster).stamp.wall_ms}
    await apply(cluster.stubs(), *(definition(name, tenant, schedule=schedule) for tenant, name in JOBS), actor="ann")
    await eventually(lambda: machine(cluster).counts()["occurrences"] == len(JOBS))
    assert await find(cluster, newest_first=True) == sorted(JOBS)
