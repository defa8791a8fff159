"""The next overview shows each write, on any node, without a scan of all jobs."""

from __future__ import annotations

import asyncio
from collections import Counter
from functools import partial

import pytest
from tenure.v1 import cluster_pb2, overview_pb2

from sidecar.files.times import rfc3339
from sidecar.host.version import FROM_CLI
from sidecar.services.diagnoses.health import HealthCheck
from sidecar.services.overview import operations
from tests.cli.agent import agent
from tests.cli.cluster.scenes import YEARLY, paste
from tests.cli.cluster.scenes import scene as scene
from tests.client.budget_helpers import set_budget
from tests.services.api import DEADLINE_S
from tests.services.overview.reading import overview
from tests.services.work import apply, clear_switch, definition, set_switch, trigger
from tests.support.waiting import eventually

JOBS = 10_000
STOPPED = [overview_pb2.JOB_CONDITION_STOPPED]
# The problem before the write, and the write.
WRITES = [
    ("no_worker_ahead", "kill mail"),
    ("no_worker_ahead", "pause --tenant default"),
    ("no_worker_ahead", "drain --fleet"),
    ("no_worker_ahead", "job delete mail"),
    ("no_worker_ahead", "job rollback mail"),
    ("paused_itself", "resume mail"),
    ("failed", "job retry mail --state failed --yes"),
    ("held", "job resolve mail {due} --attempt 1 --as failed"),
    ("in_doubt", "dedup resolve '{key}' --attempt 1 --as completed"),
    ("lowered_cap", "budget raise lab --usd 5 --for 1h"),
    ("approval", "approval reject {approval}"),
    ("succeed", "job trigger mail"),
    ("no_leader", "lease retire poller"),
]


@pytest.fixture
def assessed(monkeypatch):
    """Count how often each job is assessed, and allow only the first scan."""
    counts = Counter()
    assess = HealthCheck.assess

    def count(self, job, holds):
        counts[job.name] += 1
        return assess(self, job, holds)

    monkeypatch.setattr(HealthCheck, "assess", count)
    monkeypatch.setattr(operations, "SCAN_INTERVAL_S", 3_600)
    return counts


def summarize(now):
    jobs = [(job.name, job.revision, job.condition, job.cause, job.switch_id) for job in now.jobs]
    return jobs, [each.text for each in now.attention], len(now.switches), [each.sentence for each in now.groups]


@pytest.mark.gate
@pytest.mark.parametrize(("problem", "write"), WRITES)
async def test_write_shows_like_after_a_scan(scene, assessed, problem, write):
    await getattr(scene, problem)()
    before = await overview(scene.cluster)
    records = (await paste("tenure dedup ls --json")).json()
    names = {"key": next((each["key"] for each in records if each["state_text"] == "unknown"), "")}
    if before.approvals:
        names["approval"] = before.approvals[0].approval_id
    if before.groups:
        names["due"] = rfc3339(before.groups[0].example.due_wall_ms)
    assert (await paste(f"tenure {write.format(**names)} --reason test")).status == 0
    after = await overview(scene.cluster)
    assert summarize(after) != summarize(before)

    scene.cluster[0].api.operations["GetOverview"].serve.__self__._good_until_s = 0
    assert summarize(after) == summarize(await overview(scene.cluster))


@pytest.mark.gate
async def test_settled_cost_shows_at_once(scene, assessed):
    await scene.budget(100_000)
    run = await scene.start()
    await scene.agent.fail(run, "too dear", retryable=False, spent={"usd_micros": 200_000})
    assert "Budget lab is exhausted" in (await paste("tenure status")).text
    assert (await paste(f"tenure budget settle {run.run_id} --usd 0 --reason test")).status == 0
    assert "exhausted" not in (await paste("tenure status")).text


@pytest.mark.parametrize("covers", ["by name", "all jobs"])
async def test_new_budget_blocks_its_jobs_at_once(cluster, assessed, covers):
    stubs = cluster.stubs()
    await set_budget(stubs, "lab", 1_000_000, "USD_MICROS")
    options = {"budget": "lab"} if covers == "by name" else {}
    await apply(stubs, definition("mail", estimated_cost_micros=6_000, schedule=YEARLY, **options), actor="ann")
    machine = cluster.leader.runtime.proposer.machine
    await eventually(lambda: machine.job("default", "mail").next_due_ms > 0, what="the scheduler has seen the job")
    assert (await overview(cluster)).jobs[0].cause == overview_pb2.JOB_CAUSE_NO_WORKER
    await set_budget(stubs, "lab", 1_000, "USD_MICROS", all_jobs=not options)
    assert (await overview(cluster)).jobs[0].cause == overview_pb2.JOB_CAUSE_BUDGET_EXHAUSTED


@pytest.mark.gate
async def test_write_shows_on_a_follower_that_lags(trio, assessed, monkeypatch):
    stubs = trio.stubs(trio.leader)
    follower = trio.follower
    await apply(stubs, definition("mail"), actor="ann")
    await overview(trio, follower)
    status = trio.stubs(follower).cluster.GetStatus
    node = follower.runtime.node
    monkeypatch.setattr(
        node, "frame_received", partial(asyncio.get_running_loop().call_later, 0.1, node.frame_received)
    )
    for _ in range(3):
        switch = await set_switch(stubs, "SWITCH_SCOPE_JOB", "SWITCH_MODE_KILL", tenant="default", job="mail")
        assert (await overview(trio, follower, conditions=STOPPED)).jobs_total == 1
        await clear_switch(stubs, switch.switch_id, "default")
        now = await status(cluster_pb2.GetStatusRequest(), timeout=DEADLINE_S, metadata=(FROM_CLI,))
        assert not now.switches


async def test_write_during_a_scan_shows(cluster, assessed, monkeypatch):
    stubs = cluster.stubs()
    await apply(stubs, definition("mail"), actor="ann")
    is_scanning, is_written = asyncio.Event(), asyncio.Event()
    scan_budgets = operations.Overviews._scan_budgets

    def linger(self, tenant, *scans):
        while tenant == "other" and not is_written.is_set():
            is_scanning.set()
            yield
        yield from scan_budgets(self, tenant, *scans)

    refresh = operations.Overviews._refresh

    async def arrive(self, caller):
        is_written.set()
        await refresh(self, caller)

    monkeypatch.setattr(operations.Overviews, "_scan_budgets", linger)
    earlier = asyncio.create_task(overview(cluster))
    await is_scanning.wait()
    await set_switch(stubs, "SWITCH_SCOPE_JOB", "SWITCH_MODE_PAUSE", tenant="default", job="mail")
    monkeypatch.setattr(operations.Overviews, "_refresh", arrive)
    assert [job.condition for job in (await overview(cluster)).jobs] == STOPPED
    await earlier


@pytest.mark.slow
async def test_writes_polls_and_runs_cause_no_scan(cluster, assessed):
    stubs = cluster.stubs(local=True)
    for start in range(0, JOBS, 1_000):
        await apply(stubs, *(definition(f"j{at}") for at in range(start, start + 1_000)), actor="ann")
    for at in range(50):
        await trigger(stubs, f"j{at}")
    first = await overview(cluster)
    assert assessed.total() == JOBS
    assessed.clear()

    async with agent(cluster[0].address) as worker:
        for at in range(50):
            await worker.complete(await worker.claim(f"j{at}"))
            assert await overview(cluster) == first
    assert not assessed

    for at in range(20):
        await set_switch(stubs, "SWITCH_SCOPE_JOB", "SWITCH_MODE_KILL", tenant="default", job=f"j{at}")
        polls = await asyncio.gather(*(overview(cluster, conditions=STOPPED) for _ in range(5)))
        assert {each.jobs_total for each in polls} == {at + 1}
    assert assessed == {f"j{at}": 1 for at in range(20)}
