"""The story of an occurrence and its stored values, as a real sidecar serves them."""

import pytest
from tenure.v1 import dedup_pb2, job_pb2, story_pb2, story_pb2_grpc, switch_pb2
from tenure.v1.job_pb2 import Call

from sidecar.core.kernel.levels import LEVEL
from sidecar.story.doubts import ask_group
from sidecar.text import display
from tests.cli.agent import agent
from tests.services.api import DEADLINE_S, Code, refused
from tests.services.work import BY, apply, clear_switch, definition, machine, set_switch, trigger
from tests.support.waiting import eventually

STEP = job_pb2.CALL_KIND_STEP
MODEL = job_pb2.CALL_KIND_MODEL
RUNNING, DONE, REUSED, FAILED = (
    job_pb2.CallState.Value(f"CALL_STATE_{name}") for name in ("RUNNING", "DONE", "REUSED", "FAILED")
)


class Scene:
    """One triggered occurrence of the job ``mail``."""

    def __init__(self, stubs):
        self.stubs = stubs
        self.stub = story_pb2_grpc.StoryServiceStub(stubs.channel)

    async def start(self, payload=None, **spec):
        await apply(self.stubs, definition("mail", **{"retry": {"initial_ms": 1}, **spec}))
        row = await trigger(self.stubs, "mail", payload=payload)
        self.named = {"tenant": "default", "job": "mail", "due_wall_ms": row.due_wall_ms, "sequence": row.sequence}

    async def story(self):
        return (await self.stub.GetStory(story_pb2.GetStoryRequest(**self.named), timeout=DEADLINE_S)).story

    async def value(self, key=""):
        request = story_pb2.GetStoredValueRequest(**self.named, key=key)
        response = await self.stub.GetStoredValue(request, timeout=DEADLINE_S)
        return response.value if response.HasField("value") else None


@pytest.fixture
async def scene(cluster):
    await eventually(lambda: machine(cluster).level == LEVEL)
    return Scene(cluster.stubs())


def attempts(story):
    return [each for each in story.periods if each.kind == story_pb2.PERIOD_KIND_ATTEMPT]


def calls(period):
    return [(each.name, display.enum(each, "state")) for each in period.calls]


def action(story):
    return display.enum(story, "next_action")


async def test_story_names_replicas_reuse_cost_and_the_failed_call(scene):
    await scene.start(b'{"to": "ann"}')
    async with agent(scene.stubs.address, "first") as one:
        run = await one.claim("mail")
        await one.step(run, "draft", "ann", 0)
        draft = Call(number=1, kind=MODEL, key=f"{run.idempotency_key}/draft/ann", name="draft")
        await one.report(run, draft, state=DONE, cost={"usd_micros": 2_000, "tokens": 90})
        await one.report(run, Call(number=2, kind=STEP, name="check"), state=RUNNING)
        story = await scene.story()
        assert (story.status, action(story), attempts(story)[0].open) == ("Running", "interrupt", True)
        assert calls(attempts(story)[0]) == [("draft", "done"), ("check", "running")]
        assert not story.HasField("failed_call")
    assert (await scene.story()).failed_call.name == "check"
    async with agent(scene.stubs.address, "second") as two:
        run = await two.claim("mail")
        await two.report(run, draft, state=REUSED)
        failure = {"error": "KeyError: 'id'", "arguments": '{"mail": 3}', "traceback": "line 7", "fatal": True}
        await two.report(run, Call(number=2, kind=STEP, name="check"), state=FAILED, **failure)
        await two.fail(run, "KeyError: 'id'", retryable=False)
    story = await scene.story()
    first, second = attempts(story)
    assert (first.replica, first.process) == ("first on host-7", f"session {one.session}")
    assert (first.text, first.failed) == ("Its replica was lost or disconnected", True)
    assert (calls(first), first.cost.tokens) == ([("draft", "done"), ("check", "unfinished")], 90)
    assert (second.text, second.detail) == ("Failed: the error is not retryable", "KeyError: 'id'")
    assert (calls(second), second.HasField("cost")) == ([("draft", "reused"), ("check", "failed")], False)
    assert {name: getattr(story.failed_call, name) for name in failure} == failure
    assert (story.status, action(story), story.has_payload) == ("Failed", "retry", True)
    assert [each.has_result for each in second.calls] == [True, False]
    assert [await scene.value(key) for key in ("", draft.key, "other")] == [b'{"to": "ann"}', b"1", None]


async def test_stored_state_completes_and_overrides_reports(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        await one.report(
            run, Call(number=1, kind=STEP, key=f"{run.idempotency_key}/draft/a", name="draft"), state=RUNNING
        )
        await one.step(run, "draft", "a", 0)
        key = await one.doubt(run, "email", "ann", "TimeoutError")
        await one.complete(run)
    story = await scene.story()
    assert calls(attempts(story)[0]) == [("draft", "done"), ("email", "in doubt")]
    assert (story.status, action(story), story.failed_call.key) == ("Held for review", "settle effect", key)
    settle = dedup_pb2.ResolveRecordRequest(
        tenant="default", key=key, attempt=1, resolution=dedup_pb2.RESOLUTION_COMPLETED, result=b"7", **BY
    )
    await scene.stubs.dedup.ResolveRecord(settle, timeout=DEADLINE_S)
    story = await scene.story()
    assert calls(attempts(story)[0])[1] == ("email", "settled")
    assert (action(story), story.HasField("failed_call"), await scene.value(key)) == ("start agent", False, b"7")


async def test_dropped_step_does_not_show_its_later_result(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        for again in (True, False):
            run = await one.claim("mail")
            await one.step(run, "ask", "a", 0)
            step = Call(number=1, kind=STEP, state=DONE, name="ask", key=f"{run.idempotency_key}/ask/a")
            await one.report(run, step)
            await one.fail(run, "not JSON", retryable=False)
            if again:
                assert "reuses what the step ask returned" in (await scene.story()).advice
                retry = job_pb2.RetryOccurrenceRequest(**scene.named, **BY, drop_from_step=step.key)
                await scene.stubs.job.RetryOccurrence(retry, timeout=DEADLINE_S)
    story = await scene.story()
    assert [each.calls[0].has_result for each in attempts(story)] == [False, True]
    assert any(each.text.startswith("Queued again by a retry from the step ask, by ") for each in story.periods)


async def test_success_names_the_effect_that_was_not_done(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        await one.reject(key := f"{run.idempotency_key}/email")
        await one.complete(run)
    story = await scene.story()
    assert (story.status, story.failed_call.key) == ("Succeeded (1 effect not known to be done)", key)
    assert action(story) == "retry"


@pytest.mark.gate
async def test_notices_outlast_thousands_of_calls(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        reused = [Call(number=at + 1, kind=STEP, state=REUSED, key=str(at), detail="x" * 250) for at in range(5_000)]
        for call in reused[:12]:
            call.notice = job_pb2.CALL_NOTICE_MERGED
        for at in range(0, len(reused), 1_000):
            report = job_pb2.ReportCallsRequest(**one._named(run), calls=reused[at : at + 1_000])
            await scene.stubs.job.ReportCalls(report, timeout=DEADLINE_S)
        await one.complete(run)
    story = await scene.story()
    assert attempts(story)[0].calls_omitted
    assert [(len(each.effects), each.omitted) for each in story.notices] == [(10, 2)]


async def test_every_kind_of_notice_is_accepted(scene):
    await scene.start()
    notices = job_pb2.CallNotice.values()[1:]
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        for notice in notices:
            await one.report(run, Call(number=notice, kind=STEP, state=REUSED, key=str(notice), notice=notice))
    assert len((await scene.story()).notices) == len(notices)


async def test_agent_name_cannot_pose_as_effects_not_done(scene):
    await scene.start()
    async with agent(scene.stubs.address, "effects_not_done: 3") as one:
        deferral = job_pb2.FailRunRequest(**one._named(await one.claim("mail")), not_now=True, retry_after_ms=60_000)
        await scene.stubs.job.FailRun(deferral, timeout=DEADLINE_S)
    assert (await scene.story()).status == "Deferred"


async def test_waits_and_switches_have_words_and_an_action(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        deferral = job_pb2.FailRunRequest(**one._named(run), error="busy", not_now=True, retry_after_ms=60_000)
        await scene.stubs.job.FailRun(deferral, timeout=DEADLINE_S)
    story = await scene.story()
    assert (story.status, attempts(story)[0].text, attempts(story)[0].failed) == ("Deferred", "Deferred", False)
    assert (story.periods[-1].kind, story.periods[-1].open) == (story_pb2.PERIOD_KIND_WAIT, True)
    for mode, status in ((switch_pb2.SWITCH_MODE_PAUSE, "Deferred"), (switch_pb2.SWITCH_MODE_KILL, "Cancelled")):
        switch = await set_switch(scene.stubs, switch_pb2.SWITCH_SCOPE_JOB, mode, tenant="default", job="mail")
        story = await scene.story()
        assert (story.status, action(story)) == (status, "end switch")
        await clear_switch(scene.stubs, switch.switch_id, "default")
    assert action(await scene.story()) == "retry"


@pytest.mark.gate
async def test_long_timeline_says_what_it_omits(scene):
    await scene.start(retry={"attempts_max": 40, "initial_ms": 1, "max_ms": 1})
    async with agent(scene.stubs.address) as one:
        for number in range(1, 41):
            await one.fail(await one.claim("mail"), f"error {number}", retryable=True)
    story = await scene.story()
    assert sum("omitted" in each.text for each in story.periods) == 1
    listed = [each for each in attempts(story) if each.detail]
    assert len(listed) > 20 and all(each.detail == f"error {each.attempt}" for each in listed)
    assert listed[-1].attempt == 40 and not any(each.open for each in story.periods)


async def test_job_payload_does_not_stand_in_for_a_dropped_one(scene):
    await scene.start(b"own")
    await apply(scene.stubs, definition("mail", payload=b"the job's"))
    async with agent(scene.stubs.address) as one:
        await one.complete(await one.claim("mail"))
    story = await scene.story()
    assert (story.status, action(story), story.has_payload) == ("Succeeded", "unspecified", False)
    assert await scene.value() is None


@pytest.mark.gate
@pytest.mark.parametrize(
    "wrong", [{"number": 0}, {"state": job_pb2.CALL_STATE_SETTLED}, {"traceback": "x" * 9_000}, {"offset_ms": -1}]
)
async def test_bad_report_names_its_field(scene, wrong):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        refusal = await refused(one.report(await one.claim("mail"), Call(number=1, kind=STEP, state=DONE), **wrong))
    assert refusal.code == Code.INVALID_ARGUMENT and f"calls[0].{next(iter(wrong))}" in refusal.message


async def test_forgotten_occurrence_is_not_found(scene):
    await scene.start()
    scene.named["sequence"] += 1
    assert (await refused(scene.story())).code == Code.NOT_FOUND


async def test_hand_over_is_no_failure(scene):
    await scene.start()
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        await one.report(run, Call(number=1, kind=STEP, name="loop"), state=RUNNING)
        await one.report(run, Call(number=2, kind=STEP, error="HandedOver"), state=job_pb2.CALL_STATE_DEFERRED)
        await one.fail(run, "before send", retryable=True, worker_stopped=True, handed_over=True)
    story = await scene.story()
    (attempt,) = attempts(story)
    assert attempt.text.startswith("Handed over") and attempt.detail == "before send"
    assert [each.error for each in attempt.calls] == ["", ""]
    assert not attempt.failed and not story.HasField("failed_call")


@pytest.mark.parametrize("happened", [True, False])
async def test_late_outcome_is_listed(cluster, scene, happened):
    await scene.start()
    async with agent(scene.stubs.address) as lost:
        about = {"tenant": "default", "key": f"{(await lost.claim('mail')).idempotency_key}/send"}
        policy = dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN
        begin = dedup_pb2.BeginRecordRequest(**about, session_id=lost.session, name="send", owner_loss=policy)
        await lost.dedup.BeginRecord(begin, timeout=DEADLINE_S)
    async with agent(scene.stubs.address) as back:
        await back.fail(await back.claim("mail"), "in doubt", retryable=True)
        about |= {"session_id": back.session, "lost_session_id": lost.session}
        if happened:
            await back.dedup.CompleteRecord(dedup_pb2.CompleteRecordRequest(**about, attempt=1), timeout=DEADLINE_S)
        else:
            await back.dedup.FailRecord(dedup_pb2.FailRecordRequest(**about, retryable=True), timeout=DEADLINE_S)
        await back.complete(await back.claim("mail"))
    story = await scene.story()
    assert calls(attempts(story)[0]) == [("send", "done" if happened else "failed")]
    text = f"A lost replica reconnected and reported: send {'happened' if happened else 'can be retried'}"
    assert text in [each.text for each in story.periods]
    record = machine(cluster).record("default", about["key"])
    assert attempts(story)[0].calls[0].duration_ms == record.ended_ms - record.begun_ms


@pytest.mark.gate
@pytest.mark.parametrize(
    ("answer", "expected"),
    [
        ("RETRY", ["in doubt", "in doubt", "failed"]),
        ("COMPLETED", ["settled", "in doubt", "reused"]),
        ("FAILED", ["failed", "in doubt", "failed"]),
    ],
)
async def test_unreported_doubt_stays_in_its_attempts(scene, answer, expected):
    await scene.start()
    async with agent(scene.stubs.address) as lost:
        about = {"tenant": "default", "key": f"{(await lost.claim('mail')).idempotency_key}/send"}
        policy = dedup_pb2.OWNER_LOSS_POLICY_UNKNOWN
        begin = dedup_pb2.BeginRecordRequest(**about, session_id=lost.session, name="send", owner_loss=policy)
        await lost.dedup.BeginRecord(begin, timeout=DEADLINE_S)
    send = Call(number=1, kind=job_pb2.CALL_KIND_EFFECT, key=about["key"], name="send")
    async with agent(scene.stubs.address) as other:
        run = await other.claim("mail")
        await other.report(run, send, state=FAILED)
        await other.fail(run, "in doubt", retryable=True)
        assert list(map(calls, attempts(await scene.story()))) == [[("send", "in doubt")]] * 2
        settle = dedup_pb2.ResolveRecordRequest(**about, attempt=1, resolution=f"RESOLUTION_{answer}", **BY)
        await scene.stubs.dedup.ResolveRecord(settle, timeout=DEADLINE_S)
        run = await other.claim("mail")
        if answer == "RETRY":
            await other.reject(about["key"])
        await other.report(run, send, state=REUSED if answer == "COMPLETED" else FAILED)
        await other.fail(run, "a bug", retryable=False)
    story = await scene.story()
    assert [state for each in attempts(story) for _, state in calls(each)] == expected
    assert attempts(story)[1].text == "Held for review: an effect is in doubt"
    assert not story.HasField("failed_call")


def test_advice_for_a_lost_agent_names_finish_timeout() -> None:
    assert "finish_timeout" in ask_group(job_pb2.DOUBT_CAUSE_AGENT_LOST, "send").remark
    assert "finish_timeout" not in ask_group(job_pb2.DOUBT_CAUSE_ERROR, "send").remark


async def test_call_in_doubt_shows_the_remedy_after_a_long_error(scene):
    await scene.start()
    error = "HTTPError: " + "too many requests " * 50
    async with agent(scene.stubs.address) as one:
        run = await one.claim("mail")
        key = await one.doubt(run, "post", "1", f"interrupted ({error * 3}. Pass one_write=True)")
        await one.report(run, Call(number=1, kind=job_pb2.CALL_KIND_EFFECT, state=FAILED, key=key, error=error))
        await one.complete(run)
    shown = (await scene.story()).failed_call.error
    assert shown.startswith("HTTPError: ") and shown.endswith("Pass one_write=True") and len(shown) < 1_000
