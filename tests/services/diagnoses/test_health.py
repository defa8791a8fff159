"""A job that cannot run needs attention, with the cause."""

from __future__ import annotations

from unittest import mock

import pytest
from tenure.v1 import switch_pb2

from sidecar.core.kernel.levels import LEVEL
from sidecar.services.diagnoses.health import HealthCheck
from sidecar.services.overview.sentences import state_problem
from tests.cli.agent import Agent
from tests.client.budget_helpers import set_budget
from tests.core.job_world import DAY_MS, EPOCH_MS, World
from tests.core.jobs.fleet import in_second_pause
from tests.services.api import open_session
from tests.services.cluster import Cluster
from tests.services.overview.outage import fail_triggers_then_succeed, overview_with
from tests.services.work import apply, assigned, definition, machine, set_switch, trigger, worker
from tests.support.waiting import eventually


@pytest.mark.gate
async def test_each_cause_of_blocked_job_is_reported(cluster: Cluster) -> None:
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs(local=True)
    await set_budget(stubs, when_spent="WHEN_SPENT_SKIP")
    yearly = {"interval": {"every_ms": 365 * 86_400_000}}
    await apply(
        stubs,
        definition("typo", budget="lba"),
        definition("dear", budget="lab", estimated_tokens=2_000),
        definition("dear-later", budget="lab", estimated_tokens=2_000, schedule=yearly),
        definition("cheap", budget="lab", estimated_tokens=1, schedule=yearly),
        definition("gpu", selector=[{"key": "gpu", "values": ["yes"]}], schedule=yearly),
        definition("busy"),
        definition("queued", starting_deadline_ms=1_000),
        definition("flaky", "other", pause_after_failures=1),
        definition("paused", "other"),
        actor="ann",
    )
    for name in ("flaky", "flaky", "paused"):
        await trigger(stubs, name, "other", payload=b"order")
    agent = Agent(stubs.job, await open_session(stubs, tenant="other", ttl_ms=600_000), "other", stubs.dedup)
    await agent.fail(await agent.claim("flaky"), "broken", retryable=False)
    await set_switch(stubs, switch_pb2.SWITCH_SCOPE_JOB, switch_pb2.SWITCH_MODE_PAUSE, tenant="other", job="paused")
    async with worker(stubs, ["*"], ttl_ms=600_000) as one:
        for name in ("dear", "busy", "queued"):
            await trigger(stubs, name)
        await assigned(one)
        now = await overview_with(
            cluster, failed=1, automatic_pause=1, budget_missing=1, budget_exhausted=2, no_worker=1, no_free_slot=1
        )
    assert [(list(group.names), group.sentence) for group in now.groups] == [
        (
            ["dear", "dear-later"],
            '2 jobs are blocked: the budget "lab" has 1,000 tokens left, and a run needs 2,000 tokens.',
        ),
        (["flaky"], "1 occurrence of other/flaky failed (broken)."),
        (["flaky"], "Repeated failures have paused other/flaky, and work is queued."),
        (["typo"], "Budget lba does not exist, so typo cannot run."),
        (["gpu"], "No agent with gpu=yes serves gpu."),
        (["queued"], "No agent has a free slot for queued."),
    ]
    assert "the selector requires 'yes'" in now.groups[4].example.explanation
    assert now.groups[5].example.otherwise.startswith("it is held for review in")


async def test_succeeding_job_needs_attention_only_for_failed_payloads(cluster: Cluster) -> None:
    await fail_triggers_then_succeed(cluster, "plain", [None])
    await fail_triggers_then_succeed(cluster, "orders", [b"one", None, b"two"])
    now = await overview_with(cluster, failed=1)
    assert [(group.example.name, group.example.failed_triggers) for group in now.groups] == [("orders", 2)]


@pytest.mark.parametrize(("days", "is_listed"), [(0, True), (29, True), (31, False)])
def test_failed_trigger_is_listed_for_its_history_age(days: int, is_listed: bool) -> None:
    world = World(level=LEVEL)
    world.trigger(payload=b"order")
    world.fail(retryable=False)
    world.trigger()
    world.complete()
    world.wait(days * DAY_MS)
    check = HealthCheck(world.machine, mock.Mock(now_ms=lambda: world.now_ms, wall_ms=lambda: EPOCH_MS + world.now_ms))
    assert any(each.failed_triggers.total for each in check.assess(world.machine.job("t", "j"), [])) == is_listed


def test_late_work_beside_a_free_slot_names_the_backoff() -> None:
    fleet = in_second_pause()
    later_ms = fleet.now_ms + 60_000
    check = HealthCheck(fleet.machine, mock.Mock(now_ms=lambda: later_ms, wall_ms=lambda: EPOCH_MS + later_ms))
    job = fleet.machine.job("t", "j2")
    backoff = (
        "Work of t/j2 is waiting: the free replicas keep failing, and are backing off. To avoid that, fix their "
        "errors, raise Permanent for bad input, add a spare slot, or set replica_backoff to false."
    )
    assert state_problem(check.assess(job, [])) == backoff
    fleet.add("other", 2)
    assert state_problem(check.assess(job, [])) == "No agent has a free slot for t/j2."
