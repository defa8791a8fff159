"""The overview's doubtful successes, when reports are lost, calls are evicted, or the leader changes."""

import pytest
import tenure
from tenure._jobs.call_log import CallLog
from tenure.v1 import job_pb2, overview_pb2, overview_pb2_grpc, story_pb2, story_pb2_grpc

from sidecar.core.jobs.runs import call_log
from sidecar.core.kernel.levels import LEVEL
from sidecar.services.diagnoses import doubtful_successes
from tests.cli.agent import agent
from tests.services.api import DEADLINE_S
from tests.services.cluster import running_cluster
from tests.services.work import apply, definition, ended, machine, trigger
from tests.support.waiting import eventually

SKIPPED = job_pb2.Call(
    number=1,
    kind="CALL_KIND_EFFECT",
    state="CALL_STATE_REUSED",
    name="ship",
    detail="order=7",
    notice="CALL_NOTICE_SKIPPED",
)


async def succeed(cluster, job, *calls):
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    await apply(stubs, definition(job, history_count=1))
    row = await trigger(stubs, job)
    async with agent(stubs.address) as one:
        request = job_pb2.CompleteRunRequest(**one._named(await one.claim(job)), calls=calls)
        await one.stub.CompleteRun(request, timeout=DEADLINE_S)
    return {"tenant": "default", "job": job, "due_wall_ms": row.due_wall_ms}, row.sequence


async def fetch(stubs, tenant=""):
    request = overview_pb2.GetOverviewRequest(tenant=tenant)
    return await overview_pb2_grpc.OverviewServiceStub(stubs.channel).GetOverview(request, timeout=DEADLINE_S)


async def test_many_jobs_are_counted_for_their_tenant_only(cluster, monkeypatch):
    monkeypatch.setattr(doubtful_successes, "LISTED_JOBS_MAX", 2)
    for job in "abc":
        await succeed(cluster, job, SKIPPED)
    await succeed(cluster, "invalid-call", job_pb2.Call(notice="CALL_NOTICE_SKIPPED"))
    now = await fetch(cluster.stubs())
    assert now.doubtful_successes.text == "3 jobs succeeded with notices in the last day"
    assert [each.job for each in now.doubtful_successes.latest] == ["c", "b"]
    assert not now.attention and not now.troubled_total
    assert not (await fetch(cluster.stubs(), "other")).HasField("doubtful_successes")


async def test_call_is_named_after_calls_and_history_are_evicted(cluster, monkeypatch):
    monkeypatch.setattr(call_log, "STEP_BYTES_PART", 1 << 40)
    named, sequence = await succeed(cluster, "a", SKIPPED)
    stubs = cluster.stubs()
    request = story_pb2.GetStoryRequest(**named, sequence=sequence)
    (notice,) = (
        await story_pb2_grpc.StoryServiceStub(stubs.channel).GetStory(request, timeout=DEADLINE_S)
    ).story.notices
    assert notice.effects[0].detail == "order=7" and "no longer kept" in notice.advice
    await succeed(cluster, "a")
    explained = await stubs.job.ExplainOccurrence(job_pb2.ExplainOccurrenceRequest(**named), timeout=DEADLINE_S)
    assert "left the history. It succeeded with a skipped effect: ship (order=7)." in explained.explanation


async def test_success_carries_both_notices_of_a_lost_report(cluster, monkeypatch):
    monkeypatch.setattr(CallLog, "send", lambda _: None)
    await eventually(lambda: machine(cluster).level == LEVEL)
    stubs = cluster.stubs()
    await apply(stubs, definition("work"))
    worker = tenure.Agent("shop", address=cluster[0].socket)

    @tenure.effect(key="order")
    def book(run, order):
        """Report what a client of release 0.9.0 reports for a replay with another price, and a lost change."""
        for notice in (job_pb2.CALL_NOTICE_OTHER_ARGUMENTS, job_pb2.CALL_NOTICE_STATE_NOT_RESTORED):
            run._state.calls.notice(notice, "book", "7", "a key", "has happened")

    @worker.job("work")
    def work(run):
        book(run, 7)

    async with worker.lifespan():
        await trigger(stubs, "work")
        await ended(stubs, "work")
    latest = (await fetch(stubs)).doubtful_successes.latest
    assert {each.text for each in latest} == {"changed arguments", "unrestored state"}


@pytest.mark.gate
async def test_next_leader_shows_the_success(tmp_path):
    async with running_cluster(tmp_path, 3) as cluster:
        await succeed(cluster, "a", SKIPPED)
        stubs = cluster.stubs(cluster.follower)
        await cluster.leader.stop()

        async def is_shown():
            now = await fetch(stubs)
            return now.status.ready and now.doubtful_successes.jobs_total == 1

        await eventually(is_shown)
