"""pydantic-ai's own suite for durable engines, on a real sidecar. Every case applies, and none is marked."""

import contextlib
import dataclasses
from collections import Counter

import grpc
import pytest
from pydantic_ai import WrapperToolset
from pydantic_ai.capabilities import AbstractCapability
from pydantic_ai.models.wrapper import WrapperModel
from tenure.frameworks.pydantic_ai import TenureDurability
from tenure.v1 import job_pb2, job_pb2_grpc

from tests.recipes.loops.jobs import triggered

conformance = pytest.importorskip("pydantic_ai.durable_exec.conformance")
pytestmark = pytest.mark.process


class Crash(Exception):
    pass


class CountedModel(WrapperModel):
    def __init__(self, wrapped, engine):
        super().__init__(wrapped)
        self.engine = engine

    async def request(self, messages, *args):
        response = await super().request(messages, *args)
        self.engine.counts[f"request with {len(messages)} messages"] += 1
        return response

    @contextlib.asynccontextmanager
    async def request_stream(self, messages, *args):
        async with super().request_stream(messages, *args) as stream:
            self.engine.counts[f"request with {len(messages)} messages"] += 1
            yield stream


@dataclasses.dataclass
class CountedTools(WrapperToolset):
    engine: object

    async def call_tool(self, name, *args):
        self.engine.counts[name] += 1
        return await super().call_tool(name, *args)


@dataclasses.dataclass
class Observer(AbstractCapability):
    """Counts the model requests and tool calls, which the suite's own cases do not, and ends an attempt early."""

    engine: object
    crash_after: int | None

    def get_wrapper_model(self, model):
        return CountedModel(model, self.engine)

    def get_wrapper_toolset(self, toolset):
        return CountedTools(toolset, self.engine)

    async def before_node_run(self, ctx, *, node):
        if self.crash_after is not None and len(await self.engine.units()) >= self.crash_after:
            raise Crash
        return node


class Engine:
    """A run is an attempt that fails at its very end. Its recovery is a retry of the same occurrence."""

    name = "Tenure"

    def __init__(self, address, stack):
        self.address = address
        self.stack = stack
        self.counts = Counter()

    def durability(self):
        return TenureDurability()

    async def run(self, agent, prompt, crash_after=None):
        self.agent = agent
        self.prompt = prompt
        self.crash_after = crash_after
        self.job = await self.stack.enter_async_context(triggered(self.address, self.handler, attempts_max=1))
        return await self.result()

    async def recover(self, run, *, after=None):
        if after is not None:  # Stored steps cannot be deleted, so a new occurrence really stops in the middle.
            stopped = await self.run(self.agent, self.prompt, after)
            assert isinstance(stopped.output, Crash)
            assert after <= len(stopped.units) < len(run.units)
        self.crash_after = None
        await self.job.client.retry_job(await self.job.occurrence())
        return await self.result()

    async def handler(self, run):
        try:
            self.output = (await self.agent.run(self.prompt, capabilities=[Observer(self, self.crash_after)])).output
        except Exception as error:  # noqa: BLE001  the suite judges it
            self.output = error
        raise Crash

    async def result(self):
        await self.job.reaches("failed")
        return conformance.EngineRun(self.job.name, self.output, await self.units())

    async def units(self):
        async with grpc.aio.insecure_channel(self.address) as channel:
            request = job_pb2.ExplainOccurrenceRequest(tenant="default", job=self.job.name)
            (found,) = (await job_pb2_grpc.JobServiceStub(channel).ExplainOccurrence(request, timeout=10)).occurrences
        entries = (each for each in found.progress.entries if each.detail != "start")
        return ["turn" if each.detail.startswith("turn ") else each.name for each in entries]


class TestTenure(conformance.DurableEngineSuite):
    @pytest.fixture
    def anyio_backend(self):
        return "asyncio"

    @pytest.fixture
    async def engine(self, address):
        async with contextlib.AsyncExitStack() as stack:
            yield Engine(address, stack)

    @pytest.fixture
    def count_requests(self, engine):
        return engine.counts.copy

    def model_request_unit(self, name):
        return "turn"

    def expected_units(self, name):
        calls = self.cases.get(name) or self.scenarios[name].calls
        return [*(tool for tool, _ in calls.made), *(["in_unit.act"] if name.endswith("_in_unit") else [])]
