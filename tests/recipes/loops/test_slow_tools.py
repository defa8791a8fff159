"""Parallel tools that outlast the usual waits are paid for once. Those waits are shortened here."""

import asyncio
import threading
import uuid
from concurrent.futures import ThreadPoolExecutor

import grpc
import pytest
import tenure
from tenure import metering
from tenure._base.default_waits import DefaultWait
from tenure._jobs import leftovers
from tenure._session.connection.connection import Connection
from tenure.v1 import limit_pb2, limit_pb2_grpc

from tests.recipes.loops.handlers import handler_for, tool
from tests.recipes.loops.jobs import triggered
from tests.recipes.loops.spec import AgentSpec
from tests.support.waiting import eventually

pytestmark = pytest.mark.process

PATIENCE = 120
OWN_STEPS = "waits for its own steps"
SHORT_S = 0.05  # less than a wait needs to be shown
each_kind = pytest.mark.parametrize(("mode", "is_async"), [("stream", True), ("async", False), ("sync", False)])


@pytest.fixture(autouse=True)
def short_waits(monkeypatch):
    monkeypatch.setattr(metering, "BUDGET_WAIT_S", DefaultWait(SHORT_S))
    monkeypatch.setattr(metering, "LIMIT_WAIT_S", DefaultWait(SHORT_S))
    monkeypatch.setattr(leftovers, "TASKS_WAIT_S", SHORT_S)
    monkeypatch.setattr(Connection, "replay_quiet_s", (1.0, 1.0))


@tenure.resource
class SlowModel:
    """A model that answers only once it is released. A request reserves over 10,000 tokens, and uses 1,000."""

    def __init__(self, world):
        self.case = world.case()
        self.released = threading.Event()
        self.requests = 0
        self.case.take_fault = self._delay

    def _delay(self, _):
        self.requests += 1
        self.released.wait(PATIENCE)

    def tool(self, is_async, limit=None):
        url = f"{self.case.base_url}/chat/completions"
        body = {"model": "gpt-5", "max_tokens": 10_000, "messages": [{"role": "user", "content": "Why?"}]}

        def research(case: str, note: str) -> str:
            """Ask another model."""
            with metering.client(limit) as http:
                return http.post(url, json=body).reason_phrase

        async def research_async(case: str, note: str) -> str:
            """Ask another model."""
            async with metering.async_client(limit) as http:
                return (await http.post(url, json=body)).reason_phrase

        research_async.__name__ = "research"
        return tenure.step(research_async if is_async else research)

    async def release_when(self, job, text):
        async def is_explained():
            (found,), explanation = await job.client.explain(job.name)
            assert found.attempt <= 1 and found.state in ("pending", "running"), explanation
            return text in explanation

        try:
            await eventually(is_explained, PATIENCE, text, poll_s=0.1)
        finally:
            self.released.set()


@pytest.fixture
def slow(world):
    return SlowModel(world)


def fail_once():
    failures = [tenure.Retry("the shop is closed")]

    def before():
        if failures:
            raise failures.pop()

    return before


def refund_tool(case, obstacle):
    if obstacle == "approval":
        return tenure.effect(tool(case, "refund"), approval=True)
    return tenure.step(tool(case, "refund", before=fail_once()))


async def approve_all(job):
    for request in await job.requests():
        await job.client.decide_approval(request, approve=True, reason="test")


async def set_limit(address, name, per_minute):
    async with grpc.aio.insecure_channel(address) as channel:
        bounds = {"requests_per_minute": per_minute}
        request = limit_pb2.SetLimitRequest(tenant="default", name=name, bounds=bounds, actor="test", reason="test")
        await limit_pb2_grpc.LimitServiceStub(channel).SetLimit(request, timeout=PATIENCE)


@each_kind
async def test_tools_queue_for_a_limit(framework, address, world, slow, mode, is_async):
    case = world.case(["research"] * 3)
    limit = uuid.uuid4().hex
    await set_limit(address, limit, 1)
    async with triggered(address, handler_for(framework, mode, case, [slow.tool(is_async, limit)])) as job:

        async def are_queued():
            return f"2 calls wait for the limit {limit}" in (await job.client.explain(job.name))[1]

        await eventually(are_queued, PATIENCE, poll_s=0.1)
        await set_limit(address, limit, 100)
        await eventually(lambda: slow.requests == 3, PATIENCE)
        slow.released.set()
        assert (await job.reaches("succeeded")).attempt == 1
    assert (slow.requests, case.turns) == (3, [1, 2])


@each_kind
async def test_tools_queue_under_the_jobs_cap(framework, address, world, slow, mode, is_async):
    case = world.case(["research"] * 3)
    async with triggered(address, handler_for(framework, mode, case, [slow.tool(is_async)]), max_tokens=15_000) as job:
        await slow.release_when(job, "2 calls wait for budget")
        found = await job.reaches("succeeded")
    assert (found.attempt, found.cost.tokens, slow.requests, case.turns) == (1, 3_000, 3, [1, 2])


@each_kind
@pytest.mark.parametrize("obstacle", ["approval", "failure"])
async def test_stopped_tool_waits_for_its_siblings(framework, address, world, slow, mode, is_async, obstacle):
    case = world.case(["research", "research", "refund"])
    tools = [slow.tool(is_async), refund_tool(case, obstacle)]
    async with triggered(address, handler_for(framework, mode, case, tools)) as job:
        await slow.release_when(job, OWN_STEPS)
        if obstacle == "approval":
            await approve_all(job)
        assert (await job.reaches("succeeded")).cost.tokens == 2_000
    assert (slow.requests, case.turns, case.done) == (2, [1, 2], ["refund"])


@pytest.mark.parametrize("obstacle", ["approval", "failure"])
async def test_stopped_loop_waits_for_other_loops(framework, address, world, slow, obstacle):
    stopped, researching = world.case("refund"), world.case("research")
    tools = [slow.tool(is_async=True), refund_tool(stopped, obstacle)]

    async def run_loop(case, after=0):
        await eventually(lambda: slow.requests >= after, PATIENCE)
        await framework.run(AgentSpec(case.base_url, tools, stream=True), case.name)

    async def handler(run):
        await asyncio.gather(run_loop(stopped, after=2), run_loop(researching), run_loop(slow.case))

    async with triggered(address, handler) as job:
        await slow.release_when(job, OWN_STEPS)
        if obstacle == "approval":
            await approve_all(job)
        await job.reaches("succeeded")
    assert (slow.requests, stopped.turns, researching.turns, stopped.done) == (2, [1, 2], [1, 2], ["refund"])


@pytest.mark.parametrize("is_nested", [False, True])
async def test_approvals_do_not_use_up_the_thread_pool(framework, address, world, is_nested):
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(2))
    case = world.case(["refund"] * 5)
    effect = refund_tool(case, "approval")

    @tenure.step
    def refund(case: str, note: str) -> str:
        """Check an order, and refund it."""
        return effect(case, note)

    async with triggered(address, handler_for(framework, "async", case, [refund if is_nested else effect])) as job:
        assert len(await job.requests()) == 5
        await approve_all(job)
        await job.reaches("succeeded")
    assert (case.turns, case.done) == ([1, 2], ["refund"] * 5)


async def test_tool_that_catches_its_wait_starts_no_step(framework, address, world):
    case = world.case("refund")
    effect = refund_tool(case, "approval")
    fallback = tenure.step(tool(case, "apologize"), name="apologize")

    def refund(case: str, note: str) -> str:
        """Refund an order."""
        try:
            return effect(case, note)
        except tenure._base.errors.AwaitingApproval:
            return fallback(case, note)

    async with triggered(address, handler_for(framework, "async", case, [tenure.step(refund)])) as job:
        await approve_all(job)
        await job.reaches("succeeded")
    assert case.done == ["refund"]


@pytest.mark.parametrize("obstacle", ["approval", "failure"])
async def test_recorded_request_and_stream_finish(address, world, slow, obstacle):
    streaming, shop = world.case(), world.case()
    refund = refund_tool(shop, obstacle)
    body = {"model": "gpt-5", "messages": [{"role": "user", "content": "Why?"}]}

    async def read_stream():
        url = f"{streaming.base_url}/chat/completions"
        async with http.stream("POST", url, json=body | {"stream": True}) as response:
            await eventually(slow.released.is_set, PATIENCE)
            await response.aread()

    async def stop():
        await eventually(lambda: slow.requests and streaming.turns, PATIENCE)
        await asyncio.to_thread(refund, "order", "late")

    async def handler(run):
        await asyncio.gather(read_stream(), http.post(f"{slow.case.base_url}/chat/completions", json=body), stop())

    async with metering.async_client(record=True) as http, triggered(address, handler) as job:
        await slow.release_when(job, OWN_STEPS)
        if obstacle == "approval":
            await approve_all(job)
        assert (await job.reaches("succeeded")).cost.tokens == 2_000
    assert (slow.requests, streaming.turns, shop.done) == (1, [1], ["refund"])


@pytest.mark.parametrize(("obstacle", "requests"), [("approval", 1), ("failure", 2)])
async def test_only_a_failure_cancels_parallel_nodes(address, world, slow, obstacle, requests):
    from langgraph.graph import START, MessagesState, StateGraph

    research = slow.tool(is_async=True)
    refund = refund_tool(world.case(), obstacle)

    async def think(state):
        with tenure.providers.patient:
            await research("order", "late")

    async def act(state):
        await eventually(lambda: slow.requests, PATIENCE)
        await asyncio.to_thread(refund, "order", "late")

    async def handler(run):
        if run.attempt > 1:
            slow.released.set()
        graph = StateGraph(MessagesState).add_node(think).add_node(act)
        await graph.add_edge(START, "think").add_edge(START, "act").compile().ainvoke({"messages": []})

    async with triggered(address, handler) as job:
        if obstacle == "approval":
            await slow.release_when(job, OWN_STEPS)
            await approve_all(job)
        await job.reaches("succeeded")
    assert slow.requests == requests
