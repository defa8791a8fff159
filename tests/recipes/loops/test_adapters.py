"""The guarantees that every adapter gives, on a real sidecar."""

import asyncio
import contextlib
import json
import uuid

import grpc
import pytest
import tenure
from tenure._jobs import views
from tenure._models.loops.tools import SETTLED
from tenure.v1 import job_pb2, job_pb2_grpc, story_pb2, story_pb2_grpc

from tests.client.models.days import today
from tests.recipes.loops.handlers import all_modes, handler_for, tool
from tests.recipes.loops.jobs import fail_first, triggered
from tests.recipes.loops.spec import AgentSpec
from tests.recipes.loops.world import RESET, post
from tests.support.waiting import eventually

pytestmark = pytest.mark.process


@pytest.mark.parametrize("stream", [False, True])
async def test_agent_works_outside_a_run(framework, world, stream):
    case = world.case(["refund", "notify"])
    spec = AgentSpec(case.base_url, [tool(case, "refund")], mcp_url=case.mcp_url, stream=stream)
    assert "refund done" in await framework.run(spec, "Check order 2.")
    assert (case.turns, case.done) == ([1, 2], ["notify", "refund"])


@all_modes
async def test_replay_is_equal_and_costs_nothing(framework, address, world, mode):
    case = world.case(["refund", "refund"], "refund")
    answers = []
    handler = handler_for(framework, mode, case, [tool(case, "refund")], then=fail_first, answers=answers, metered=True)
    async with triggered(address, handler) as job:
        assert (await job.reaches("succeeded")).cost.tokens == 3_000
    assert (case.turns, case.done) == ([1, 2, 3], ["refund"] * 3)
    assert answers[0] == answers[1]


@pytest.mark.parametrize("metered", [False, True])
@pytest.mark.parametrize("mode", ["async", "stream"])
async def test_story_shows_turns_with_tokens_and_each_tool_once(framework, address, world, mode, metered):
    case = world.case("refund", "email")
    tools = [tool(case, "refund"), tenure.effect(tool(case, "email"))]
    handler = handler_for(framework, mode, case, tools, metered=metered)
    async with triggered(address, handler) as job, grpc.aio.insecure_channel(address) as channel:
        found = await job.reaches("succeeded")
        request = story_pb2.GetStoryRequest(tenant="default", job=job.name, sequence=found.sequence)
        request.due_wall_ms = found.due_wall_ms
        story = (await story_pb2_grpc.StoryServiceStub(channel).GetStory(request, timeout=10)).story
    calls = [call for period in story.periods for call in period.calls]
    assert [(each.kind, each.name) for each in calls[1::2]] == [
        (job_pb2.CALL_KIND_EFFECT, x) for x in ("refund", "email")
    ]
    turns = [(job_pb2.CALL_KIND_MODEL, f"turn {n}", metered, 1_000) for n in (1, 2, 3)]
    assert [(each.kind, each.detail[:6], ", " in each.detail, each.cost.tokens) for each in calls[::2]] == turns


@pytest.mark.parametrize(("turn", "state", "paid"), [(3, "succeeded", [1, 2, 3, 3]), (2, "unknown", [1, 2, 3])])
async def test_dropped_turn_is_asked_again_unless_effects_followed(framework, address, world, turn, state, paid):
    case = world.case("refund", "refund")
    handler = handler_for(framework, "async", case, [tool(case, "refund")], then=fail_first)
    async with triggered(address, handler, attempts_max=1) as job, grpc.aio.insecure_channel(address) as channel:
        await job.reaches("failed")
        stub = job_pb2_grpc.JobServiceStub(channel)
        which = {"tenant": "default", "job": job.name}
        (found,) = (await stub.ExplainOccurrence(job_pb2.ExplainOccurrenceRequest(**which), timeout=10)).occurrences
        (key,) = (each.key for each in found.progress.entries if each.detail == f"turn {turn}")
        which |= {"due_wall_ms": found.due_wall_ms, "sequence": found.sequence, "actor": "ann", "reason": "bad"}
        await stub.RetryOccurrence(job_pb2.RetryOccurrenceRequest(drop_from_step=key, **which), timeout=10)
        await job.reaches(state)
    assert (case.turns, case.done) == (paid, ["refund"] * 2)


@all_modes
async def test_throttled_model_defers_the_loop(framework, address, world, mode):
    case = world.case("refund", turn_2=[429])
    async with triggered(address, handler_for(framework, mode, case, [tool(case, "refund")]), attempts_max=1) as job:
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2], ["refund"])


@all_modes
async def test_deferring_tool_is_not_told(framework, address, world, mode):
    case = world.case("refund")
    deferrals = [tenure.NotNow("busy")]

    def defer():
        if deferrals:
            raise deferrals.pop()

    handler = handler_for(framework, mode, case, [tool(case, "refund", defer)], one_write=["refund"])
    async with triggered(address, handler, attempts_max=1) as job:
        await job.reaches("succeeded")
    assert (case.told, case.done) == ([[], ["refund done"]], ["refund"])


@all_modes
async def test_budget_stops_and_retry_continues(framework, address, world, mode):
    case = world.case("refund", "refund", "refund")
    handler = handler_for(framework, mode, case, [tool(case, "refund")], metered=True)
    async with triggered(address, handler, max_tokens=3_500) as job:
        assert "over_cap" in (await job.reaches("failed")).reason
        assert case.turns == [1, 2]
        await job.client.apply_job(job.name, owner="a", runbook_url="https://wiki.example/a", max_tokens=9_000)
        await job.client.retry_job(await job.occurrence(), reason="raised the cap")
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2, 3, 4], ["refund"] * 3)


@all_modes
@pytest.mark.parametrize(
    "decorate", [lambda function: function, tenure.effect(one_write=True)], ids=["plain", "decorated"]
)
async def test_doubt_stops_the_loop(framework, address, world, mode, decorate):
    case = world.case(["refund", "email"], "refund", refund=[RESET])
    tools = [decorate(tool(case, "refund")), tool(case, "email")]
    async with triggered(address, handler_for(framework, mode, case, tools, one_write=["refund"])) as job:
        assert (await job.reaches("unknown")).held
        (doubt,) = await job.client.effects_in_doubt(job.name)
        assert (doubt.name, case.told) == ("refund", [[]])
        await job.client.settle_effect(doubt, happened=True, reason="checked")
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2, 3], ["email", "refund", "refund"])
    assert sorted(case.told[1]) == [SETTLED, "email done"]


@all_modes
async def test_kill_stops_the_loop(framework, address, world, mode):
    case = world.case("look_up", "refund")
    runs = []

    def wait_for_kill():
        runs.append(views.current.get())
        assert tenure.SyncRun.of(runs[0]).wait_cancelled(60)
        runs[0].raise_if_cancelled()

    tools = [tenure.step(tool(case, "look_up", wait_for_kill)), tool(case, "refund")]
    async with triggered(address, handler_for(framework, mode, case, tools)) as job:
        await eventually(lambda: runs, 60)
        await job.client.set_switch("kill", job=job.name, reason="enough")
        await job.reaches("cancelled")
    assert (case.told, case.done) == ([[]], [])


@pytest.mark.parametrize("kind", ["answer", "decorated answer", "invalid arguments", "MCP error"])
async def test_told_error_is_replayed_without_the_tool(framework, address, world, kind):
    if "answer" in kind and framework.ANSWER is None:
        pytest.skip("the framework has no exception for answers")
    first = {"invalid arguments": ("email", {"note": {"not": "text"}}), "MCP error": "notify"}.get(kind, "refund")
    case = world.case(first, "email", notify=[429], turn_3=[429])
    calls = []
    answers = []

    def answer():
        calls.append(1)
        raise framework.ANSWER("no such order")

    refund = tool(case, "refund", answer)
    tools = [tenure.effect(refund) if kind == "decorated answer" else refund, tool(case, "email")]
    handler = handler_for(framework, "async", case, tools, answers=answers, mcp_url=case.mcp_url)
    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
    assert (case.turns, case.done, len(calls)) == ([1, 2, 3], ["email"], "answer" in kind)
    assert case.told[-2] == case.told[-1]
    assert {"invalid arguments": "note", "MCP error": "closed"}.get(kind, "no such order") in case.told[-1][0]


async def test_read_only_mcp_tool_is_a_step(framework, address, world):
    case = world.case("stock", "notify")
    async with triggered(
        address, handler_for(framework, "async", case, [], then=fail_first, mcp_url=case.mcp_url)
    ) as job:
        await job.reaches("succeeded")
        assert await job.effects() == (["notify"] if getattr(framework, "HAS_MCP_HINTS", True) else ["notify", "stock"])
    assert case.done == ["notify", "stock"]


@pytest.mark.parametrize("named_by", ["message", "instructions", "data", "key", "question"])
async def test_concurrent_customers_keep_their_own_turns(framework, address, world, named_by):
    # The model takes a question for its first turn.
    case = world.case(*["refund"] * (1 + (named_by == "question")))
    answers = {"ann": [], "bob": []}

    async def serve(name):
        def refund(case: str, note: str) -> str:
            """Refund an order."""
            return f"{post(shop_url, 'refund', note)} for {name}"

        shop_url = case.shop_url
        spec = AgentSpec(case.base_url, [refund], key=name if named_by == "key" else None)
        spec.instructions = name if named_by == "instructions" else spec.instructions
        spec.question = name if named_by == "question" else ""
        message = {"message": name, "key": uuid.uuid4().hex}.get(named_by, "hello")
        answers[name].append(await framework.run(spec, message, {"customer": name} if named_by == "data" else None))

    async def handler(run):
        await asyncio.gather(*map(serve, sorted(answers, reverse=run.attempt == 2)))
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
    assert all(first == second and first.endswith(name) for name, (first, second) in answers.items())
    assert (len(case.turns), case.done) == (4, ["refund"] * 2)


@pytest.mark.parametrize(("later", "turns"), [("04 at 09:30", 1), ("05 at 09:30", 2), ("04 at 14:30", 2)])
async def test_only_a_moved_appointment_is_asked_again(framework, address, world, monkeypatch, later, turns):
    case = world.case()

    async def handler(run):
        when = "04 at 09:30" if run.attempt == 1 else later
        instructions = f"Today is {today(monkeypatch, run.attempt)}. The appointment is on 2041-03-{when}."
        await framework.run(AgentSpec(case.base_url, instructions=instructions), "Write the reminder.")
        fail_first(run)

    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
    assert len(case.turns) == turns


@pytest.mark.parametrize("decorate", [lambda function: function, tenure.step], ids=["effect", "step"])
async def test_agent_inside_a_tool_continues(framework, address, world, decorate):
    outer = world.case("ask_billing")
    inner = world.case("refund", turn_2=[429])

    async def ask_billing(case: str, note: str) -> str:
        """Ask the billing agent."""
        with tenure.providers.patient:
            return await framework.run(AgentSpec(inner.base_url, [tool(inner, "refund")], name="billing"), note)

    async with triggered(address, handler_for(framework, "async", outer, [decorate(ask_billing)])) as job:
        if decorate is not tenure.step:  # The inner model's rejection proves nothing about the rest of the tool.
            assert (await job.reaches("unknown")).held
            (doubt,) = await job.client.effects_in_doubt(job.name)
            await job.client.settle_effect(doubt, happened=False, reason="checked")
        await job.reaches("succeeded")
    assert (outer.turns, inner.turns, inner.done) == ([1, 2], [1, 2], ["refund"])


@all_modes
async def test_one_turn_files_all_its_requests(framework, address, world, mode):
    case = world.case(["refund", "refund"], "email")
    answers = []
    tools = [tenure.effect(tool(case, "refund"), approval=True), tool(case, "email")]
    async with triggered(address, handler_for(framework, mode, case, tools, answers=answers), attempts_max=1) as job:
        yes, no = await job.requests()
        assert (case.turns, case.done) == ([1], [])
        await job.client.decide_approval(yes, approve=True, actor="ann")
        await job.client.decide_approval(no, approve=False, actor="ann", reason="already refunded")
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2, 3], ["email", "refund"])
    assert case.actions[0] == ("refund", json.loads(yes.arguments)["note"])
    assert "ann rejected it: already refunded" in answers[0]


async def test_handler_cannot_swallow_a_request(framework, address, world):
    case = world.case("refund")
    spec = AgentSpec(case.base_url, [tenure.effect(tool(case, "refund"), approval=True)])

    async def handler(run):
        with contextlib.suppress(BaseException):
            await framework.run(spec, "Check order 2.")

    async with triggered(address, handler) as job:
        await job.client.decide_approval(*await job.requests(), approve=True)
        await job.reaches("succeeded")
    assert (case.told, case.done) == ([[], ["refund done"]], ["refund"])
