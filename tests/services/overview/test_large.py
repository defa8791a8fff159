"""With 10,000 jobs, each figure of the overview is that of the calls that it stands for."""

from __future__ import annotations

from collections import Counter
from typing import Any

import pytest
from tenure.v1 import job_pb2, overview_pb2, session_pb2, switch_pb2

from tests.services.api import DEADLINE_S, Agent
from tests.services.cluster import Cluster
from tests.services.overview.reading import overview
from tests.services.work import apply, assigned, complete, definition, fail, set_switch, trigger, worker
from tests.support.waiting import eventually

JOBS = 10_000
STEP = 1_000
WITH_HISTORY = 12
State = job_pb2.OccurrenceState
# What the timeline calls the outcomes.
KINDS = {"SUCCEEDED": "succeeded", "FAILED": "failed", "CANCELLED": "skipped", "RUNNING": "open", "PENDING": "open"}


async def every(call: Any, request: Any, field: str) -> list[Any]:
    """All pages of a list."""
    found: list[Any] = []
    while True:
        page = await call(request, timeout=DEADLINE_S)
        found += getattr(page, field)
        if not page.next_page_token:
            return found
        request.page_token = page.next_page_token


async def make_history(cluster: Cluster, one: Agent) -> None:
    """Let some of the first jobs succeed, some fail and one keep running. Then stop one."""
    stubs = cluster.stubs(local=True)
    for number in range(WITH_HISTORY):
        await trigger(stubs, f"j{number:05}")
        run = await assigned(one, number + 1)
        if number < WITH_HISTORY - 1:
            outcome = fail(run, retryable=False) if number % 3 == 0 else complete(run)
            await one.do(number + 2, **outcome)
    pause = switch_pb2.SWITCH_MODE_PAUSE
    await set_switch(stubs, switch_pb2.SWITCH_SCOPE_JOB, pause, tenant="default", job=f"j{JOBS // 2 - 1:05}")


@pytest.mark.slow
async def test_overview_figures_match_api_results(cluster: Cluster) -> None:
    stubs = cluster.stubs(local=True)
    for start in range(0, JOBS, STEP):
        tenant = "default" if start < JOBS // 2 else "other"
        jobs = [definition(f"j{at:05}", tenant, owner=f"team-{at % 7}") for at in range(start, start + STEP)]
        await apply(stubs, *jobs, actor="ann")
    # Nothing renews this session, and it must outlast the paging.
    async with worker(stubs, ["*"], slots=3, ttl_ms=600_000) as one:
        await make_history(cluster, one)
        jobs = await every(stubs.job.ListJobs, job_pb2.ListJobsRequest(page_size=STEP), "jobs")
        due = await every(stubs.job.ListOccurrences, job_pb2.ListOccurrencesRequest(), "occurrences")
        sessions = await every(stubs.session.ListSessions, session_pb2.ListSessionsRequest(), "sessions")
        assert len(jobs) == JOBS and len(due) == WITH_HISTORY and len(sessions) == 1

        async def stopped() -> bool:
            return len((await overview(cluster, conditions=[overview_pb2.JOB_CONDITION_STOPPED])).jobs) == 1

        await eventually(stopped, what="a look after the last change")
        now = await overview(cluster)
        rows = list[Any]()
        token = ""
        while token or not rows:
            page = await overview(cluster, page_size=500, page_token=token)
            rows = [*rows, *page.jobs]
            token = page.next_page_token
    assert now.jobs_total == len(rows) == JOBS
    for job, row in zip(jobs, rows, strict=True):
        compare(job, row, [each for each in due if (each.tenant, each.job) == (job.tenant, job.name)])
    troubled = [row for row in rows if row.condition >= overview_pb2.JOB_CONDITION_UNSERVED]
    assert now.troubled_total == len(troubled)
    assert [group.count for group in now.groups] == [len(troubled)]
    assert now.ByteSize() < 50_000
    for team in now.teams:
        of_team = [job for job in jobs if job.tenant == team.tenant]
        assert team.jobs == len(of_team) and team.runs == sum(job.running for job in of_team)
        assert team.agents == sum(each.tenant == team.tenant for each in sessions)
        states = Counter(KINDS[State.Name(each.state)[17:]] for each in due if each.tenant == team.tenant)
        assert {kind: sum(getattr(team.lately, kind)) for kind in KINDS.values()} == {
            kind: states[kind] for kind in KINDS.values()
        }


def compare(job: job_pb2.Job, row: overview_pb2.JobSummary, due: list[job_pb2.Occurrence]) -> None:
    same = ("tenant", "name", "revision", "next_due_wall_ms", "workers", "free_slots")
    assert all(getattr(job, field) == getattr(row, field) for field in same), (job, row)
    assert (job.spec.owner, job.spec.runbook_url) == (row.owner, row.runbook_url)
    ended = [each for each in reversed(due) if each.ended_wall_ms]
    assert list(row.recent) == [each.state for each in ended]
    succeeded = [each.ended_wall_ms for each in ended if each.state == State.OCCURRENCE_STATE_SUCCEEDED]
    assert row.last_success_wall_ms == max(succeeded, default=0)
    condition = (
        "STOPPED" if job.switch_id
        else "FAILING" if ended and not succeeded
        else "RUNNING" if job.running
        else "FINE"
    )  # fmt: skip
    assert overview_pb2.JobCondition.Name(row.condition) == f"JOB_CONDITION_{condition}"
