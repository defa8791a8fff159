"""The overview lists everything that needs a person, and no problem hides another."""

from __future__ import annotations

import pytest
from tenure.v1 import job_pb2, overview_pb2, switch_pb2

from sidecar.services.calls.access.redaction import for_caller
from sidecar.services.overview.attention import list_attention
from sidecar.text.short_keys import hide_key
from tests.services.api import DEADLINE_S
from tests.services.cluster import Cluster
from tests.services.overview.outage import fail_jobs, fail_triggers_then_succeed, hold, overview_with
from tests.services.work import apply, definition, set_switch, trigger


@pytest.mark.gate
async def test_holds_hide_no_failure_and_no_blocker(cluster: Cluster, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("sidecar.services.overview.operations.HOLDS_STEP", 2)
    monkeypatch.setattr("sidecar.services.diagnoses.health.RECENT_SCAN_MAX", 2)
    await fail_jobs(cluster, {"a": "no route"})
    await fail_triggers_then_succeed(cluster, "b", [b"one", b"two"])
    for name, *functions in (("a", "send", "send"), ("a", "send", "book"), ("a", "send"), ("b", "send")):
        await hold(cluster, name, *functions)
    await apply(cluster.stubs(), definition("b", "other", budget="typo"), actor="ann")
    now = await overview_with(cluster, held=2, failed=2, budget_missing=1)
    totals = ["4 occurrences held for review", "3 occurrences failed", "1 job blocked or late"]
    assert [each.text for each in now.attention] == totals and now.troubled_total == 2
    groups = [(each.doubt.function, each.count, each.occurrences, bool(each.retry_state)) for each in now.groups]
    assert groups == [("send", 2, 4, False), ("book", 1, 1, False), ("", 2, 3, True), ("", 1, 0, False)]
    assert [each.example_error for each in now.groups] == ["timed out", "timed out", "no route", ""]
    assert "timed out" not in for_caller(now, hide_key, is_viewer=True).groups[0].example_error
    assert sum(sum(team.lately.held) for team in now.teams) == 4
    assert now.groups[0].example.recent_held == [False, True, True, True]
    assert "TriggerJob" not in {each.call for each in now.changes} and now.changes[0].objects == ["b", "a"]
    request = job_pb2.ListOccurrencesRequest(doubt=now.groups[1].doubt)
    [member] = (await cluster.stubs().job.ListOccurrences(request, timeout=DEADLINE_S)).occurrences
    assert [(each.name, each.doubt_cause) for each in member.progress.entries] == [("book", job_pb2.DOUBT_CAUSE_ERROR)]


@pytest.mark.gate
@pytest.mark.parametrize("mode", ["PAUSE", "DRAIN", "KILL"])
async def test_switch_hides_no_failure(cluster: Cluster, monkeypatch: pytest.MonkeyPatch, mode: str) -> None:
    monkeypatch.setattr("sidecar.services.diagnoses.health.RECENT_SCAN_MAX", 2)
    await fail_jobs(cluster, {"a": "no route"})
    await fail_triggers_then_succeed(cluster, "b", [b"one", b"two"])
    await fail_triggers_then_succeed(cluster, "well", [])
    for _ in range(3):  # They overlap, so skipped occurrences follow the failure.
        await trigger(cluster.stubs(), "a", tenant="other")
    switch_mode = switch_pb2.SwitchMode.Value(f"SWITCH_MODE_{mode}")
    await set_switch(cluster.stubs(), switch_pb2.SWITCH_SCOPE_TENANT, switch_mode, tenant="other")
    now = await overview_with(cluster, failed=2)
    assert [each.text for each in now.attention] == ["3 occurrences failed"] and now.troubled_total == 2
    what = "starts no new occurrence" if mode == "DRAIN" else "does not run again"  # A drain lets retries continue.
    assert now.groups[0].example.otherwise == f"it {what} until switch {now.switches[0].switch_id} ends"
    assert [bool(each.retry_state) for each in now.groups] == [mode != "KILL"]
    assert now.jobs[-1].condition == overview_pb2.JOB_CONDITION_STOPPED


async def test_hold_outlasts_its_job_but_not_its_resolution(cluster: Cluster) -> None:
    jobs = cluster.stubs().job
    for name in ("deleted", "given-up"):
        await fail_triggers_then_succeed(cluster, name, [])
        run = await hold(cluster, name, "send")
    await jobs.DeleteJob(
        job_pb2.DeleteJobRequest(tenant="other", name="deleted", actor="ann", reason="test"), timeout=DEADLINE_S
    )
    give_up = job_pb2.ResolveOccurrenceRequest(
        tenant="other", job=run.job, due_wall_ms=run.due_wall_ms, sequence=run.sequence, attempt=1,
        resolution=job_pb2.OCCURRENCE_RESOLUTION_FAILED, actor="ann", reason="test",
    )  # fmt: skip
    await jobs.ResolveOccurrence(give_up, timeout=DEADLINE_S)
    now = await overview_with(cluster, held=1)
    assert [each.names for each in now.groups] == [["deleted"]] and now.attention[0].count == 1


def test_nodes_budgets_and_approvals_are_counted() -> None:
    nodes = [overview_pb2.NodeSummary(node_id="n1", connected=True), overview_pb2.NodeSummary(node_id="n2")]
    budgets = [("t", "spent")]
    assert [(each.text, *each.names) for each in list_attention([], 0, nodes, budgets, 2, [], {}, 0)] == [
        ("1 node unavailable", "n2"),
        ("1 budget exhausted", "t/spent"),
        ("2 approvals pending",),
    ]
