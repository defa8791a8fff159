"""A real sidecar's budget is compared with the bill of tests/recipes/provider_server.py (``make test-frameworks``).

Run with ``-rP`` to see the totals.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from contextlib import ExitStack, suppress
from dataclasses import dataclass, replace
from pathlib import Path
from typing import Any

import grpc
import pytest
import tenure
import tenure.metering
from tenure import testing
from tenure.v1 import budget_pb2, budget_pb2_grpc

from tests.recipes import model_clients
from tests.recipes.metered_agent import SLOTS
from tests.recipes.model_clients import FRAMEWORKS, LITELLM, OUTPUT_MAX, SDKS, SYSTEM, Call, Client
from tests.recipes.provider_server import (
    BEDROCK,
    CLAUDE,
    GEMINI,
    GPT,
    LONG_PROMPT,
    TOOL_CALLS,
    VLLM,
    ProviderServer,
    Step,
    provider_server,
)
from tests.recipes.test_recipes import recipe
from tests.support.waiting import eventually

pytest.importorskip("litellm", reason="make test-frameworks")
# The stand-in uses retired models on purpose, because their prices no longer change.
pytestmark = pytest.mark.filterwarnings("ignore:Model .* is deprecated by its provider")

PATIENCE = 60
TEMPLATE_TOKENS = 100
# Otherwise the run of a killed agent is retried, whatever `attempts_max` is.
NOT_RETRIED: dict[str, Any] = {"delivery": "at_most_once"}
BOTO3 = [(model_clients.converse, BEDROCK)]
ONE_PER_FORMAT = [
    (model_clients.chat, GPT),
    (model_clients.responses, GPT),
    (model_clients.messages, CLAUDE),
    (model_clients.gemini, GEMINI),
]
NAMES = (f"bill-{number}" for number in itertools.count())


def each_of(clients: list[tuple[Client, str]]) -> pytest.MarkDecorator:
    return pytest.mark.parametrize(("send", "model"), clients)


def price_of(model: str) -> tenure.Price | None:
    """Return the price that a user must supply. Only a self-hosted model needs one."""
    return tenure.Price(input=0.5, cache_read=0.1, output=2) if model == VLLM else None


@dataclass
class Budget:
    """A budget of a real sidecar, a job of the same name, and the server that bills that job."""

    name: str
    address: str
    client: tenure.Client
    api: Any
    server: ProviderServer

    async def define(self, usd_micros: int = 100_000_000, tokens: int = 100_000_000, **job: Any) -> None:
        caps = [
            {"unit": "BUDGET_UNIT_USD_MICROS", "window": "BUDGET_WINDOW_MONTH", "amount": usd_micros},
            {"unit": "BUDGET_UNIT_TOKENS", "window": "BUDGET_WINDOW_MONTH", "amount": tokens},
        ]
        request = budget_pb2.SetBudgetRequest(
            tenant="default", name=self.name, spec={"caps": caps}, actor="test", reason="test"
        )
        await self.api.SetBudget(request, timeout=PATIENCE)
        job = {"owner": "test", "runbook_url": "https://example.org/runbook", "attempts_max": 1, **job}
        await self.client.apply_job(self.name, budget=self.name, **job)

    async def uses(self) -> list[budget_pb2.BudgetUse]:
        """Return the use of dollars, and that of model tokens."""
        listed = await self.api.ListBudgets(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=PATIENCE)
        budget = next(each for each in listed.budgets if each.name == self.name)
        return sorted(budget.uses, key=lambda use: use.cap.unit)

    async def finished(self) -> list[tenure.OccurrenceInfo]:
        """Wait until no occurrence is running or queued, and return them all."""

        async def is_idle() -> bool:
            return not await self.client.occurrences(self.name, state=("pending", "running", "retrying"))

        await eventually(is_idle, PATIENCE, "all occurrences finish")
        return await self.client.occurrences(self.name)

    async def run(self, handler: Callable[[tenure.Run], Awaitable[object]], expected: str = "succeeded") -> None:
        self.client.job(self.name)(handler)
        stop = asyncio.Event()
        working = asyncio.create_task(self.client.work(stop=stop))
        try:
            await self.client.trigger_job(self.name, payload="Where are my orders?")
            (occurrence,) = await self.finished()
        finally:
            stop.set()
            await working
        assert occurrence.state == expected, occurrence.error

    async def assert_equals_bill(self, requests: int) -> None:
        usd, tokens = await self._compare()
        assert len(self.server.charges) == requests
        assert usd.spent == pytest.approx(self.server.usd_micros, rel=0.01)
        assert tokens.spent == self.server.tokens
        assert usd.in_doubt == tokens.in_doubt == 0

    async def assert_covers_bill(self) -> None:
        """Assert that the total is at least the bill, and that all of the excess is in doubt."""
        usd, tokens = await self._compare()
        rounding = len(self.server.charges)  # Each request is rounded to a millionth of a dollar.
        assert usd.in_doubt > 0 and tokens.in_doubt > 0
        assert usd.spent - usd.in_doubt - rounding <= self.server.usd_micros <= usd.spent
        assert tokens.spent - tokens.in_doubt <= self.server.tokens <= tokens.spent

    async def _compare(self) -> list[budget_pb2.BudgetUse]:
        uses = await self.uses()
        for unit, use, billed in zip(("µ$", "tokens"), uses, (self.server.usd_micros, self.server.tokens), strict=True):
            print(f"{unit}: billed {billed}, spent {use.spent}, in doubt {use.in_doubt}, cap {use.cap.amount}")
            assert use.reserved == 0
        return uses


@pytest.fixture(scope="module")
def sidecar() -> Iterator[testing.Sidecar]:
    with testing.sidecar(page_listen="") as running:
        yield running


@pytest.fixture(autouse=True)
def only_loopback(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Fail a test in which a library tries to resolve another host, even if the library hides the error."""
    resolve, others = socket.getaddrinfo, []

    def resolve_loopback(host: Any, *arguments: Any, **options: Any) -> Any:
        if host not in ("127.0.0.1", b"127.0.0.1"):
            others.append(host)
            raise socket.gaierror(f"tests must not contact {host!r}")
        return resolve(host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", resolve_loopback)
    yield
    assert not others


@pytest.fixture(autouse=True)
async def litellm_logger() -> AsyncIterator[None]:
    """Start LiteLLM's permanent task outside the run, which would otherwise wait 10 s for it in each test."""
    from litellm.litellm_core_utils.logging_worker import GLOBAL_LOGGING_WORKER

    GLOBAL_LOGGING_WORKER.start()
    yield
    await GLOBAL_LOGGING_WORKER.stop()


@pytest.fixture
def server() -> Iterator[ProviderServer]:
    with provider_server() as running:
        yield running


@pytest.fixture
async def budget(sidecar: testing.Sidecar, server: ProviderServer) -> AsyncIterator[Budget]:
    async with tenure.connect(sidecar.address) as client, grpc.aio.insecure_channel(sidecar.address) as channel:
        created = Budget(next(NAMES), sidecar.address, client, budget_pb2_grpc.BudgetServiceStub(channel), server)
        await created.define()
        yield created


@pytest.fixture
async def call(server: ProviderServer, model: str) -> AsyncIterator[Call]:
    """A call through a metered HTTP client."""
    async with tenure.metering.async_client(price=price_of(model)) as http:
        yield Call(server.url, model, http)


@pytest.fixture
async def unmetered(server: ProviderServer, model: str) -> AsyncIterator[Call]:
    import httpx2

    async with httpx2.AsyncClient() as http:
        yield Call(server.url, model, http)


async def reserve_and_send(run: tenure.Run, send: Client, call: Call) -> None:
    most = len(SYSTEM) + len(call.question) + TEMPLATE_TOKENS + OUTPUT_MAX
    async with run.reserve(tokens=most, model=call.model, price=price_of(call.model)) as reservation:
        reservation.settle(await send(call))


def both_modes(call: Call) -> list[Call]:
    return [call, replace(call, stream=True)]


# ---- every answer arrives --------------------------------------------------------------------------------------------


@each_of(SDKS + LITELLM + FRAMEWORKS)
async def test_metered_client_cost_matches_bill(budget: Budget, send: Client, call: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(call):
            await send(each)

    await budget.run(handler)
    await budget.assert_equals_bill(2 * (TOOL_CALLS + 1) if (send, call.model) in FRAMEWORKS else 2)
    assert budget.server.charges[-1].cache_read and budget.server.charges[-1].reasoning


@each_of(SDKS + BOTO3 + LITELLM)
async def test_settled_reservations_match_bill(budget: Budget, send: Client, unmetered: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(unmetered):
            await reserve_and_send(run, send, each)

    await budget.run(handler)
    await budget.assert_equals_bill(2)
    assert budget.server.charges[-1].cache_read


@each_of(FRAMEWORKS)
async def test_framework_results_match_bill(budget: Budget, send: Client, unmetered: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(unmetered):
            for result in await send(each):
                run.spend(result, model=each.model)

    await budget.run(handler)
    await budget.assert_equals_bill(2 * (TOOL_CALLS + 1))


@each_of([(model_clients.messages, CLAUDE)])
async def test_a_long_prompt_counts_at_its_higher_price(budget: Budget, send: Client, call: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(call):
            await send(replace(each, question="word" * LONG_PROMPT))

    await budget.run(handler)
    await budget.assert_equals_bill(2)


@pytest.mark.parametrize("model", [GPT])
async def test_chat_stream_without_usage_option_matches_bill(budget: Budget, call: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        create = model_clients.openai_client(call).chat.completions.create
        await model_clients.last(await create(model=GPT, messages=call.messages, max_tokens=OUTPUT_MAX, stream=True))

    await budget.run(handler)
    await budget.assert_equals_bill(1)


@pytest.mark.parametrize(
    ("title", "package"),
    [
        ("Metered OpenAI Agents SDK", "agents"),
        ("Metered pydantic-ai", "pydantic_ai"),
        ("Metered LangGraph", "langgraph"),
    ],
)
async def test_recipe_cost_matches_bill(
    budget: Budget, monkeypatch: pytest.MonkeyPatch, title: str, package: str
) -> None:
    for provider, path in (("OPENAI", "/v1"), ("ANTHROPIC", "")):
        monkeypatch.setenv(f"{provider}_BASE_URL", budget.server.url + path)
        monkeypatch.setenv(f"{provider}_API_KEY", "none")
    program = recipe(title, package)
    async with program.http:
        await budget.run(program.answer_mails)
    await budget.assert_equals_bill(TOOL_CALLS + 1)


async def test_first_guide_example_matches_bill(budget: Budget, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("OPENAI_BASE_URL", budget.server.url + "/v1")
    monkeypatch.setenv("OPENAI_API_KEY", "none")
    page = (Path(__file__).parents[2] / "docs/guide/limits-and-budgets.md").read_text()
    program: dict[str, Any] = {}
    exec(page.partition("```python\n")[2].partition("```")[0], program)
    async with program["openai"]:
        await budget.run(program["digest"])
    await budget.assert_equals_bill(1)


@each_of([(model_clients.messages, CLAUDE)])
async def test_the_cli_shows_the_bill_while_the_run_continues(budget: Budget, send: Client, call: Call) -> None:
    command = [shutil.which("tenure") or "tenure", "budget", "ls", "--json", "--address", budget.address]

    async def shows_bill() -> bool:
        listed = json.loads(await asyncio.to_thread(subprocess.check_output, command))
        usd = next(each for each in listed if each["name"] == budget.name)["uses"][0]
        return int(usd.get("spent", 0)) == pytest.approx(budget.server.usd_micros, rel=0.01)

    async def handler(run: tenure.Run) -> None:
        await send(call)
        await eventually(shows_bill, 30)

    await budget.run(handler)
    await budget.assert_equals_bill(1)


# ---- 429s and resets -------------------------------------------------------------------------------------------------


@each_of(ONE_PER_FORMAT + BOTO3)
async def test_a_429_defers_the_run_and_costs_nothing(budget: Budget, send: Client, call: Call) -> None:
    budget.server.script.extend([Step.ANSWER, Step.THROTTLE])

    @tenure.providers.patient
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(call):
            await (reserve_and_send(run, send, each) if call.model == BEDROCK else send(each))

    await budget.run(handler)
    await budget.assert_equals_bill(1 + 2)


@each_of([(model_clients.openai_agents, GPT), (model_clients.pydantic_ai, CLAUDE), (model_clients.langgraph, GPT)])
async def test_calls_before_a_429_in_a_tool_loop_stay_counted(budget: Budget, send: Client, call: Call) -> None:
    budget.server.script.extend([Step.ANSWER, Step.ANSWER, Step.THROTTLE])

    @tenure.providers.patient
    async def handler(run: tenure.Run) -> None:
        await send(call)

    await budget.run(handler)
    await budget.assert_equals_bill(2 + TOOL_CALLS + 1)


@pytest.mark.parametrize("fault", [Step.RESET, Step.CUT])
@each_of(ONE_PER_FORMAT + BOTO3 + [(model_clients.litellm, CLAUDE), (model_clients.litellm, BEDROCK)])
async def test_lost_response_has_unconfirmed_cost(budget: Budget, send: Client, call: Call, fault: Step) -> None:
    budget.server.worst_case = True

    async def handler(run: tenure.Run) -> None:
        for each in both_modes(call):
            budget.server.script.append(fault)
            with pytest.raises(Exception):  # noqa: B017 - each library has its own error
                await attempt(run, each)
        await attempt(run, call)

    async def attempt(run: tenure.Run, each: Call) -> None:
        await (reserve_and_send(run, send, each) if send is model_clients.converse else send(each))

    await budget.run(handler)
    await budget.assert_covers_bill()
    usd, _ = await budget.uses()
    assert usd.spent - usd.in_doubt == pytest.approx(float(budget.server.charges[-1].usd_micros), rel=0.01)


@each_of([(model_clients.openai_agents, GPT), (model_clients.pydantic_ai, CLAUDE), (model_clients.langgraph, GPT)])
async def test_the_retries_of_an_sdk_are_counted(budget: Budget, send: Client, call: Call) -> None:
    budget.server.script.extend([Step.ANSWER, Step.RESET, Step.ANSWER, Step.CUT])

    async def handler(run: tenure.Run) -> None:
        await send(replace(call, retries=1))

    await budget.run(handler)
    assert len(budget.server.charges) == 2 + TOOL_CALLS + 1
    await budget.assert_covers_bill()


@each_of(ONE_PER_FORMAT)
async def test_cancelled_request_has_unconfirmed_cost(budget: Budget, send: Client, call: Call) -> None:
    budget.server.script.append(Step.HOLD)

    async def handler(run: tenure.Run) -> None:
        sending = asyncio.ensure_future(send(call))
        await eventually(lambda: budget.server.charges, PATIENCE)
        sending.cancel()
        with suppress(asyncio.CancelledError):
            await sending

    await budget.run(handler)
    await budget.assert_covers_bill()


# ---- caps and killed agents ------------------------------------------------------------------------------------------


@pytest.fixture
def start_agent(budget: Budget) -> Iterator[Callable[[], subprocess.Popen[bytes]]]:
    command = [sys.executable, "-m", "tests.recipes.metered_agent", budget.name, budget.server.url]
    environment = {**os.environ, "TENURE_ADDRESS": budget.address}
    with ExitStack() as stack:

        def start() -> subprocess.Popen[bytes]:
            process = stack.enter_context(subprocess.Popen(command, env=environment, cwd=Path(__file__).parents[2]))
            stack.callback(process.kill)
            return process

        yield start


async def test_requests_of_killed_agent_have_unconfirmed_cost(
    budget: Budget, start_agent: Callable[[], subprocess.Popen[bytes]]
) -> None:
    server = budget.server
    await budget.define(estimated_cost_micros=1, estimated_tokens=1, **NOT_RETRIED)  # The allowance must grow.
    server.worst_case = True
    server.script.extend([Step.ANSWER] * 5 + [Step.HOLD])
    agent = start_agent()
    await budget.client.trigger_job(budget.name)
    await eventually(lambda: len(server.charges) == 6, PATIENCE)
    agent.kill()
    await budget.finished()
    await budget.assert_covers_bill()


@pytest.mark.parametrize(
    ("unit", "cap", "kill"),
    [("usd_micros", 1_000_000, False), ("usd_micros", 1_000_000, True), ("tokens", 500_000, False)],
)
async def test_concurrent_agents_stay_under_the_cap(
    budget: Budget, start_agent: Callable[[], subprocess.Popen[bytes]], unit: str, cap: int, kill: bool
) -> None:
    server, runs = budget.server, 2 * SLOTS
    await budget.define(**{unit: cap}, overlap_policy="allow", concurrent_max=runs, **NOT_RETRIED)
    server.worst_case = True
    server.script.extend([Step.HOLD] * runs)
    agents = [start_agent(), start_agent()]
    for _ in range(runs):
        await budget.client.trigger_job(budget.name)
    await eventually(lambda: len(server.charges) == runs, PATIENCE, "every run has a request in flight")
    if kill:
        agents[0].kill()
        agents[0].wait()
    server.release()
    states = [each.state for each in await budget.finished()]
    assert states.count("succeeded") == (SLOTS if kill else runs)
    await (budget.assert_covers_bill() if kill else budget.assert_equals_bill(len(server.charges)))
    assert getattr(server, unit) <= cap
    # The runs stopped because the budget was nearly used. After a kill, the lost allowances take a part of it that
    # depends on the order of the first requests, so the bill alone has no fixed lower bound.
    assert (await budget.uses())[unit == "tokens"].spent > cap / 2


@each_of([(model_clients.openai_agents, GPT), (model_clients.pydantic_ai, CLAUDE), (model_clients.langgraph, GPT)])
async def test_the_cap_stops_a_framework_without_failing_its_run(budget: Budget, send: Client, call: Call) -> None:
    """The SDK's retries are on, as they are by default."""
    cap, budget.server.worst_case = 30_000, True
    await budget.define(tokens=cap)
    budget.client.job(budget.name)(lambda run: send(replace(call, retries=2)))

    async def is_waiting() -> bool:
        (occurrence,) = await budget.client.occurrences(budget.name)
        assert occurrence.state in ("pending", "running", "retrying"), occurrence.error
        return bool(budget.server.charges) and occurrence.state != "running"

    stop = asyncio.Event()
    working = asyncio.create_task(budget.client.work(stop=stop))
    await budget.client.trigger_job(budget.name)
    try:
        await eventually(is_waiting, PATIENCE)
    finally:
        stop.set()
        await working
    await budget.assert_equals_bill(2)
    assert budget.server.tokens <= cap
