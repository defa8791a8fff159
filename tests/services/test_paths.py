"""The API's fields for recorded paths."""

from __future__ import annotations

from typing import Any

import pytest
from tenure.v1 import dedup_pb2, job_pb2

from sidecar.core.kernel.levels import LEVEL
from tests.cli.agent import Agent
from tests.services.api import DEADLINE_S, open_session, refused
from tests.services.cluster import Cluster, Stubs
from tests.services.work import apply, definition, explain, machine, trigger, wall_ms
from tests.support.waiting import eventually

PLACEMENT = dedup_pb2.Placement(decorated=True, key_definition="to", inside="a/b")


async def start_run(stubs: Stubs) -> tuple[Agent, job_pb2.Run, dict[str, Any]]:
    """Return an agent, its run, and the fields that name one effect of that run."""
    await apply(stubs, definition("mail"))
    await trigger(stubs, "mail")
    one = Agent(stubs.job, await open_session(stubs, ttl_ms=600_000), "default", stubs.dedup)
    run = await one.claim("mail")
    return one, run, {"tenant": "default", "session_id": one.session, "key": f"{run.idempotency_key}-send"}


@pytest.fixture
async def stubs(cluster: Cluster) -> Stubs:
    await eventually(lambda: machine(cluster).level == LEVEL)
    return cluster.stubs()


async def test_records_and_runs_report_the_path(stubs: Stubs, cluster: Cluster) -> None:
    one, run, effect = await start_run(stubs)
    assert not (run.has_effects or run.has_path or run.restored or run.checkpoint_revision)
    begun = await stubs.dedup.BeginRecord(
        dedup_pb2.BeginRecordRequest(**effect, placement=PLACEMENT), timeout=DEADLINE_S
    )
    await stubs.dedup.FailRecord(
        dedup_pb2.FailRecordRequest(**effect, attempt=1, retryable=True, rejected=True), timeout=DEADLINE_S
    )
    holder: dict[str, Any] = {"tenant": "default", "session_id": one.session, "run_id": run.run_id, "token": run.token}
    await stubs.job.CheckpointRun(job_pb2.CheckpointRunRequest(**holder, state=b"1"), timeout=DEADLINE_S)
    machine(cluster)._restoration.wall_ms = wall_ms() + 60_000

    (listed,) = (
        await stubs.dedup.ListRecords(dedup_pb2.ListRecordsRequest(tenant="default"), timeout=DEADLINE_S)
    ).records
    now = (await stubs.job.GetRun(job_pb2.GetRunRequest(tenant="default", run_id=run.run_id), timeout=DEADLINE_S)).run
    assert listed.placement == begun.record.placement == PLACEMENT
    assert (listed.run_token, listed.rejected) == (run.token, True)
    assert 0 < listed.ended_revision <= now.checkpoint_revision
    assert now.has_effects and now.has_path and now.restored
    await one.complete(run)
    assert (await explain(stubs, "mail")).explanation.endswith("some effects are not known to be done (1)")


async def test_steps_report_their_time_and_position(stubs: Stubs) -> None:
    one, run, _ = await start_run(stubs)
    for detail in "ab":
        await one.step(run, "draft", detail, 1)
    keys = [f"{run.idempotency_key}/draft/{detail}" for detail in "abc"]
    steps = [
        await stubs.job.GetStep(
            job_pb2.GetStepRequest(tenant="default", run_id=run.run_id, key=key), timeout=DEADLINE_S
        )
        for key in keys
    ]
    assert [(step.saved_ms >= run.started_ms, step.position) for step in steps] == [(True, 0), (True, 1), (False, 0)]


@pytest.mark.gate
@pytest.mark.parametrize("field", ["key_definition", "inside", "stands_for", "arguments"])
async def test_overlong_effect_placement_field_is_named_in_error(stubs: Stubs, field: str) -> None:
    _, _, effect = await start_run(stubs)
    request = dedup_pb2.BeginRecordRequest(**effect)
    setattr(request.placement, field, "x" * 1_025)
    assert f"placement.{field}" in (await refused(stubs.dedup.BeginRecord(request, timeout=DEADLINE_S))).message
