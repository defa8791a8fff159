"""Behaviour specific to the OpenAI Agents SDK. test_adapters.py has the guarantees that all adapters share."""

import asyncio
import contextlib
import dataclasses
import importlib
import json
import subprocess
import sys
import threading
import uuid

import agents
import httpx2
import openai
import pydantic
import pytest
import tenure
from agents import Agent, function_tool
from agents.mcp import MCPServerStreamableHttp
from agents.testing import ModelStep, ScriptedModel, assistant_message, function_call
from tenure import testing
from tenure.frameworks.openai_agents import Runner

from tests.recipes.loops.jobs import fail_first, triggered

pytestmark = pytest.mark.process
both_modes = pytest.mark.parametrize("stream", [False, True], ids=["run", "stream"])


def call(name, **arguments):
    return function_call(name, arguments or {"note": uuid.uuid4().hex}, call_id=uuid.uuid4().hex)


def script(*turns):
    """Return a model that gives each answer once, so that a repeated request fails. A string is a final answer."""
    return ScriptedModel([[assistant_message(each)] if isinstance(each, str) else [each] for each in turns])


def outputs(request):
    return [each["output"] for each in request.input if each.get("type") == "function_call_output"]


async def run_agent(agent, stream=False, message="hello", **options):
    if not stream:
        return await Runner.run(agent, message, **options)
    result = Runner.run_streamed(agent, message, **options)
    async for _ in result.stream_events():
        pass
    return result


async def run_twice(address, work):
    """Return the results of ``work`` in an attempt that fails afterwards and in the next, and the effects' names."""
    results = []

    async def handler(run):
        results.append(await work())
        fail_first(run)

    async with triggered(address, handler, attempts_max=2) as job:
        await job.reaches("succeeded")
        return *results, await job.effects()


async def run_once(address, work, state):
    async def handler(run):
        await work()

    async with triggered(address, handler, attempts_max=1) as job:
        return await job.reaches(state)


@pytest.fixture
def refunds():
    return []


@pytest.fixture
def refund(refunds):
    @function_tool
    def refund(note: str) -> str:
        refunds.append(note)
        return "refunded"

    return refund


class Verdict(pydantic.BaseModel):
    refunded: bool


class Responses:
    """A stand-in for the Responses API. It reasons and refunds, and then gives a verdict."""

    def __init__(self):
        self.requests = []
        self.failures = []
        http_client = httpx2.AsyncClient(transport=httpx2.MockTransport(self.respond))
        self.client = openai.AsyncOpenAI(
            base_url="http://127.0.0.1/v1", api_key="test", max_retries=0, http_client=http_client
        )
        self.provider = agents.OpenAIProvider(openai_client=self.client)

    def respond(self, request):
        self.requests.append(body := json.loads(request.content))
        if any(each.get("type") == "function_call_output" for each in body["input"]):
            if self.failures:
                return httpx2.Response(self.failures.pop(), json={})
            output = [assistant_message('{"refunded": true}').to_dict()]
        else:
            output = [
                {"type": "reasoning", "id": "r", "summary": [], "encrypted_content": "x"},
                call("refund").to_dict(),
            ]
        usage = {"input_tokens": 9, "output_tokens": 1, "total_tokens": 10}
        usage["input_tokens_details"] = {"cached_tokens": 4}
        response = {"id": f"response-{len(self.requests)}", "status": "completed", "output": output, "usage": usage}
        if not body.get("stream"):
            return httpx2.Response(200, json=response)
        # Some servers list the items only in their own events.
        events = [{"type": "response.output_item.done", "item": each} for each in output]
        events.append({"type": "response.completed", "response": response | {"output": []}})
        text = "".join(f"data: {json.dumps(each)}\n\n" for each in events)
        return httpx2.Response(200, text=text, headers={"content-type": "text/event-stream"})


@both_modes
@pytest.mark.parametrize("given", ["default", "name", "object", "configured name", "configured object"])
async def test_any_model_is_replayed_with_its_defaults(address, refund, refunds, given, stream):
    api = Responses()
    model = {"name": "gpt-5", "object": agents.OpenAIResponsesModel("gpt-5", api.client)}.get(given.split()[-1])
    config = {"model_provider": api.provider, "model": model if "configured" in given else None}
    agent = Agent("support", model="gpt-4.1" if "configured" in given else model, tools=[refund], output_type=Verdict)
    await run_agent(agent, stream, run_config=config)

    first, second, _ = await run_twice(address, lambda: run_agent(agent, stream, run_config=config))
    assert (len(api.requests), len(refunds), second.final_output) == (4, 2, Verdict(refunded=True))
    assert api.requests[0] == api.requests[2]
    assert (first.to_input_list(), first.last_response_id) == (second.to_input_list(), second.last_response_id)
    assert first.context_wrapper.usage == second.context_wrapper.usage


@both_modes
async def test_server_conversation_continues_after_a_failure(address, refund, refunds, stream):
    api = Responses()
    agent = Agent("support", tools=[refund])
    api.failures.append(500)

    async def handler(run):
        await run_agent(agent, stream, run_config={"model_provider": api.provider}, auto_previous_response_id=True)

    async with triggered(address, handler) as job:
        await job.reaches("succeeded")
    assert [each.get("previous_response_id") for each in api.requests] == [None, "response-1", "response-1"]
    assert (api.requests[1]["input"], len(refunds)) == (api.requests[2]["input"], 1)


async def test_model_retry_repeats_no_tool(address, refund, refunds):
    model = ScriptedModel([[call("refund")], ModelStep.raise_error(OSError()), [assistant_message("done")]])
    retry = agents.ModelRetrySettings(max_retries=1, policy=lambda _: agents.RetryDecision(retry=True, delay=0))
    agent = Agent("support", model=model, tools=[refund], model_settings=agents.ModelSettings(retry=retry))
    _, second, _ = await run_twice(address, lambda: run_agent(agent))
    assert (second.final_output, len(model.calls), len(refunds)) == ("done", 3, 1)


async def test_tokens_arrive_before_the_turn_ends(address):
    seen = asyncio.Event()
    events = []

    class Waiting(ScriptedModel):
        async def stream_response(self, *args, **kwargs):
            async for event in super().stream_response(*args, **kwargs):
                yield event
                if event.type == "response.output_text.delta":
                    await asyncio.wait_for(seen.wait(), 60)

    async def work():
        result = Runner.run_streamed(Agent("support", model=Waiting([[assistant_message("done")]])), "hello")
        async for event in result.stream_events():
            if event.type == "raw_response_event" and event.data.type == "response.output_text.delta":
                events.append(event.data.delta)
                seen.set()

    await run_twice(address, work)
    assert events == ["done", "done"]


@both_modes
async def test_handoffs_return_the_users_own_agents(address, refund, refunds, stream):
    async def choose(*_):
        return billing

    dynamic = dataclasses.replace(agents.handoff(Agent("specialist")), on_invoke_handoff=choose)
    triage = Agent("triage", model=script(*(call("transfer_to_specialist") for _ in range(2))), handoffs=[dynamic])
    model = script(call("refund"), call("transfer_to_triage"), call("refund"), "done")
    billing = Agent("billing", model=model, tools=[refund], handoffs=[triage])

    first, second, effects = await run_twice(address, lambda: run_agent(triage, stream))
    assert first.last_agent is second.last_agent is billing
    assert (second.final_output, len(refunds), effects) == ("done", 2, ["refund", "refund"])
    assert (billing.model, billing.tools, triage.handoffs) == (model, [refund], [dynamic])


@pytest.mark.parametrize("on_stream", [None, lambda event: None], ids=["run", "stream"])
async def test_agent_as_tool_continues_its_own_loop(address, refund, refunds, on_stream):
    model = ScriptedModel([[call("refund")], ModelStep.raise_error(tenure.NotNow("busy")), [assistant_message("paid")]])
    billing = Agent("billing", model=model, tools=[refund]).as_tool("billing", "Ask billing.", on_stream=on_stream)

    @function_tool
    def log_in(context: agents.RunContextWrapper[dict], note: str) -> str:
        context.context["customer"] = "ann"
        return "ok"

    turns = script(call("log_in"), call("billing", input="refund it"), "done")
    agent = Agent("support", model=turns, tools=[log_in, billing])

    async def handler(run):
        await run_agent(agent, context={})

    async with triggered(address, handler) as job:
        assert ((await job.reaches("succeeded")).attempt, await job.effects()) == (2, ["log_in", "refund"])
    assert (len(model.calls), len(refunds), outputs(agent.model.last_call)) == (3, 1, ["ok", "paid"])


async def test_agent_with_own_config_is_one_effect(address, refund, refunds):
    billing = Agent("billing", model=script(call("refund"), "paid"), tools=[refund])
    tools = [billing.as_tool("billing", "Ask billing.", run_config=agents.RunConfig())]
    agent = Agent("support", model=script(call("billing", input="refund it"), "done"), tools=tools)
    *_, effects = await run_twice(address, lambda: run_agent(agent))
    assert (effects, len(refunds)) == (["billing"], 1)


async def test_tool_gets_the_users_context_and_config(address):
    seen = []
    config = agents.RunConfig(workflow_name="support")

    @function_tool
    @tenure.effect
    def refund(context: agents.tool_context.ToolContext[dict], note: str) -> None:
        seen.append((context.context, context.run_config))

    agent = Agent("support", model=script(call("refund"), "done"), tools=[refund])
    *_, effects = await run_twice(address, lambda: run_agent(agent, context={"customer": "ann"}, run_config=config))
    assert (seen, len(effects)) == ([({"customer": "ann"}, config)], 1)


def slow_tool(calls, decorate=lambda function: function, **options):
    async def slow(note: str) -> str:
        calls.append(note)
        await asyncio.Event().wait()

    return function_tool(decorate(slow), timeout=0.2, **options)


@pytest.mark.parametrize(
    "decorate", [lambda function: function, tenure.effect(one_write=True)], ids=["plain", "decorated"]
)
async def test_timeout_of_an_effect_holds(address, decorate):
    agent = Agent("support", model=script(call("slow"), "done"), tools=[slow_tool([], decorate)])
    assert (await run_once(address, lambda: run_agent(agent, one_write=["slow"]), "unknown")).held
    assert len(agent.model.calls) == 1


@pytest.mark.parametrize("explain", [None, lambda *_: "slow timed out"], ids=["default", "custom"])
async def test_timeout_of_a_step_is_told_once(address, explain):
    tools = [slow_tool(calls := [], tenure.step, timeout_error_function=explain)]
    agent = Agent("support", model=script(call("slow"), "done"), tools=tools)
    first, second, _ = await run_twice(address, lambda: run_agent(agent))
    assert (first.to_input_list(), len(calls)) == (second.to_input_list(), 1)
    assert ("slow timed out" if explain else "after 0.2 seconds") in outputs(agent.model.last_call)[0]


@pytest.mark.parametrize("handling", ["default", "formatter", "none", "built by hand"])
async def test_tool_error_follows_the_sdks_policy(address, handling):
    async def refund(*_):
        raise tenure.NotDone("no such order")

    async def function(note: str) -> str:
        return await refund()

    options = {"failure_error_function": None} if handling == "none" else {}
    tool = function_tool(function, name_override="refund", **options)
    tool = agents.FunctionTool("refund", "", {}, refund) if handling == "built by hand" else tool
    config = {"tool_error_formatter": lambda failure: str(failure.error)} if handling == "formatter" else None
    agent = Agent("support", model=script(call("refund"), "done"), tools=[tool])
    told = None
    if handling in ("default", "formatter"):  # The text depends on the version, so ask the SDK itself.
        plain = agent.clone(model=script(call("refund"), "done"))
        await agents.Runner.run(plain, "hello", run_config=config)
        (told,) = outputs(plain.model.last_call)

    ended = await run_once(address, lambda: run_agent(agent, run_config=config), "succeeded" if told else "failed")
    assert outputs(agent.model.last_call) == [told] if told else "no such order" in ended.error


async def test_tool_disabled_during_the_turn_never_runs(address, refund, refunds):
    agent = Agent("support", model=script(call("refund"), "done"), tools=[refund])
    refund.is_enabled = lambda *_: not agent.model.calls
    assert "disabled" in (await run_once(address, lambda: run_agent(agent), "failed")).error
    assert not refunds


@both_modes
@pytest.mark.parametrize("trips", [False, True], ids=["passes", "trips"])
async def test_tools_wait_for_parallel_guardrails(address, refund, refunds, stream, trips):
    checker = Agent("checker", model=script(*["fine"] * 5))
    seen = []

    @agents.input_guardrail
    async def check(context, agent, message):
        for _ in range(5):  # The first turn ends long before these.
            await Runner.run(checker, message)
        seen.append(len(refunds))
        return agents.GuardrailFunctionOutput(None, tripwire_triggered=trips)

    async def work():
        try:
            return (await run_agent(agent, stream)).final_output
        except agents.InputGuardrailTripwireTriggered:
            return "tripped"

    agent = Agent("support", model=script(call("refund"), "done"), tools=[refund], input_guardrails=[check])
    first, second, effects = await run_twice(address, work)
    assert (first, effects, seen) == (("tripped", [], [0, 0]) if trips else ("done", ["refund"], [0, 1]))
    assert second == first


@pytest.mark.parametrize("option", ["conversation_id", "previous_response_id", "key"])
async def test_equal_messages_of_two_customers_stay_apart(address, refund, refunds, option):
    order = ["ann", "bob"]
    support = {name: Agent("support", model=script(call("refund"), name), tools=[refund]) for name in order}

    async def serve(name):
        options = {"key": lambda names: names[0], "context": [name]} if option == "key" else {option: name}
        return (await run_agent(support[name], **options)).final_output

    async def work():
        order.reverse()
        return {name: await serve(name) for name in order}

    first, second, _ = await run_twice(address, work)
    assert (first, second, len(refunds)) == ({"ann": "ann", "bob": "bob"}, first, 2)


@both_modes
@pytest.mark.parametrize("fails_at", range(4))
async def test_session_gets_each_message_once(address, refunds, stream, fails_at):
    @function_tool
    def refund(note: str) -> str:
        refunds.append(note)
        return "refunded"

    async def talk(session, *failure):
        steps = [[call("refund")], [assistant_message("done")], [assistant_message("you are welcome")]]
        steps[fails_at:fails_at] = failure
        agent = Agent("support", model=ScriptedModel(steps), tools=[refund])

        async def work():
            for message in ("hello", "thanks"):
                await run_agent(agent, stream, message, session=session)

        return work

    def shape(items):
        return [(each.get("role") or each["type"], each.get("output")) for each in items]

    with contextlib.closing(agents.SQLiteSession("a")) as plain, contextlib.closing(agents.SQLiteSession("a")) as kept:
        await (await talk(plain))()
        work = await talk(kept, ModelStep(error=ValueError("the model is down")))

        async def handler(run):
            await work()
            fail_first(run)

        async with triggered(address, handler, attempts_max=2) as job:
            assert (await job.reaches("succeeded")).attempt == 2
        assert shape(await kept.get_items()) == shape(await plain.get_items())
    assert len(refunds) == 2


async def test_session_of_the_provider_is_rejected(address):
    session = agents.OpenAIConversationsSession(
        openai_client=openai.AsyncOpenAI(api_key="none", base_url="http://127.0.0.1:9")
    )
    ended = await run_once(address, lambda: run_agent(Agent("support", model=script()), session=session), "failed")
    assert "your own database" in ended.error


async def test_mcp_timeout_holds(address, world):
    case = world.case()
    released = threading.Event()
    case.faults["notify"] = [lambda: released.wait(60)]

    async def work():
        async with MCPServerStreamableHttp({"url": case.mcp_url}, client_session_timeout_seconds=60) as server:
            send = server.session.call_tool
            server.session.call_tool = lambda *args, **kwargs: send(*args, **kwargs | {"read_timeout_seconds": 0.2})
            try:
                await run_agent(Agent("support", model=model, mcp_servers=[server]), one_write=["notify"])
            finally:
                released.set()

    model = script(call("notify", case=case.name, note="hello"), "done")
    assert (await run_once(address, work, "unknown")).held
    assert len(model.calls) == 1


@pytest.mark.parametrize(("retries", "state"), [(0, "succeeded"), (2, "failed")], ids=["arguments", "retries"])
async def test_mcp_mistakes_reach_no_tool(address, world, retries, state):
    case = world.case()

    async def work():
        options = {"cache_tools_list": True, "max_retry_attempts": retries, "client_session_timeout_seconds": 60}
        async with MCPServerStreamableHttp({"url": case.mcp_url}, **options) as server:
            await run_agent(
                Agent("support", model=script(call("notify", case=case.name), "done"), mcp_servers=[server])
            )

    ended = await run_once(address, work, state)
    assert ("max_retry_attempts" in ended.error, case.done) == (bool(retries), [])


UNRECORDED = {
    "ShellTool": agents.ShellTool(executor=print),
    "LocalShellTool": agents.LocalShellTool(executor=print),
    "ApplyPatchTool": agents.ApplyPatchTool(editor=object()),
    "CustomTool": agents.CustomTool("sql", "Run a query.", print),
    "approval=True": function_tool(lambda: None, name_override="refund", needs_approval=True),
}


@pytest.mark.parametrize("named", UNRECORDED)
async def test_unrecordable_tool_is_rejected_before_the_model(named):
    async def handler(run):
        await run_agent(agent)

    agent = Agent("support", model=script("done"), tools=[agents.WebSearchTool(), UNRECORDED[named]])
    assert named in str((await testing.run(handler)).error)
    assert not agent.model.calls


async def test_run_state_is_rejected_inside_a_run(address):
    agent = Agent("support", model=script(call("refund")), tools=[UNRECORDED["approval=True"]])
    state = (await run_agent(agent)).to_state()
    assert "RunState" in (await run_once(address, lambda: run_agent(agent, message=state), "failed")).error


@both_modes
def test_explore_finds_no_duplicate(refund, refunds, stream):
    def is_done(told):
        return told and "error" not in told[-1]

    def respond(request):
        return ModelStep([assistant_message("done") if is_done(outputs(request)) else call("refund")])

    async def handler(run):
        agent = Agent("support", model=ScriptedModel([ModelStep.respond(respond)] * 3), tools=[refund])
        await run_agent(agent, stream, one_write=["refund"])

    testing.explore(handler, effects={"refund": refunds}).assert_ok()


@pytest.mark.parametrize("missing", ["agents", "invoke_function_tool", "__wrapped__"])
def test_import_names_what_is_missing(monkeypatch, missing):
    monkeypatch.delitem(sys.modules, Runner.__module__)
    if missing == "agents":
        monkeypatch.setitem(sys.modules, "agents", None)
    elif missing == "__wrapped__":
        monkeypatch.setattr(agents, "function_tool", lambda *_, **__: object())
    else:
        monkeypatch.delattr(sys.modules["agents.tool"], missing)
    with pytest.raises(ImportError, match=f"{missing}.*pip install .openai-agents>="):
        importlib.import_module(Runner.__module__)


def test_unknown_newer_version_is_accepted(monkeypatch):
    monkeypatch.delitem(sys.modules, Runner.__module__)
    monkeypatch.setattr(agents, "__version__", "9.0.0")
    importlib.import_module(Runner.__module__)


async def test_tool_that_escapes_its_record_never_runs(monkeypatch, refund, refunds):
    recording = sys.modules[Runner.__module__]._Model
    get_response = recording.get_response

    async def with_copied_tools(self, *, tools, **request):
        return await get_response(self, tools=list(tools), **request)

    async def handler(run):
        await run_agent(Agent("support", model=script(call("refund"), "done"), tools=[refund]))

    monkeypatch.setattr(recording, "get_response", with_copied_tools)
    assert "would call 'refund' without a record" in (await testing.run(handler)).error
    assert not refunds


async def test_hooks_of_the_user_keep_their_state(address, refund):
    class Counting(agents.RunHooks):
        calls = 0

        async def on_tool_start(self, *_):
            self.calls += 1

        on_agent_end = on_tool_start

    hooks = Counting()
    agent = Agent("support", model=script(call("refund"), "done"), tools=[refund])
    await run_twice(address, lambda: run_agent(agent, hooks=hooks))
    assert hooks.calls == 4


BESIDE_SENTRY = """
import asyncio, sys, sentry_sdk
from sentry_sdk.integrations.openai_agents import OpenAIAgentsIntegration
from tenure import testing
from tests.recipes.loops import with_openai_agents
from tests.recipes.loops.jobs import fail_first
from tests.recipes.loops.spec import AgentSpec

# Without a DSN, nothing is sent.
sentry_sdk.init(dsn="", integrations=[OpenAIAgentsIntegration()], auto_enabling_integrations=False)

def refund(case: str, note: str) -> None:
    print("refund")

async def handler(run):
    for stream in (False, True):
        await with_openai_agents.run(AgentSpec(sys.argv[1], [refund], stream=stream), "hello")
    fail_first(run)

ended = asyncio.run(testing.run(handler, attempts=2))
assert ended.state == "succeeded", ended
"""


def test_loop_is_replayed_beside_sentry(world):
    """Sentry patches the SDK for good, so it gets a process of its own."""
    case = world.case("refund")
    printed = subprocess.check_output([sys.executable, "-c", BESIDE_SENTRY, case.base_url], text=True, timeout=120)
    assert (printed.split(), case.turns) == (["refund"] * 2, [1, 2, 1, 2])
