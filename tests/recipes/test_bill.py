"""A real sidecar's budget is compared with the bill of tests/recipes/provider_server.py (``make test-frameworks``).

Run with ``-rP`` to see the totals.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import os
import re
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
from tenure._base import notices
from tenure._models.metering import background
from tenure.v1 import budget_pb2, budget_pb2_grpc

from tests.docs.page import block
from tests.docs.snippet import execute
from tests.recipes import model_clients, programs
from tests.recipes.metered_agent import SLOTS
from tests.recipes.model_clients import FRAMEWORKS, LITELLM, OUTPUT_MAX, SDKS, SYSTEM, Call, Client
from tests.recipes.provider_server import (
    BEDROCK,
    CLAUDE,
    DEPLOYMENT,
    GEMINI,
    GPT,
    LONG_PROMPT,
    ROUTED,
    ROUTER,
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
Warnings = Callable[[], list[str]]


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

    async def run(self, handler: Callable[[tenure.Run], Awaitable[object]], runs: int = 1) -> None:
        self.client.job(self.name)(handler)
        stop = asyncio.Event()
        working = asyncio.create_task(self.client.work(slots=runs, stop=stop))
        try:
            await self.client.trigger_job(self.name, payload="Where are my orders?")
            occurrences = await self.finished()
        finally:
            stop.set()
            await working
        assert [each.state for each in occurrences] == ["succeeded"] * runs, [each.error for each in occurrences]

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
    resolve = socket.getaddrinfo
    others = []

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
def warnings(caplog: pytest.LogCaptureFixture) -> Callable[[], list[str]]:
    """Return the warnings of metering. A slow machine adds others, about a blocked event loop."""
    notices.warn_once.cache_clear()
    caplog.set_level("WARNING", "tenure")  # A Celery worker of another test raises the root logger's level.
    is_metering = re.compile(r"_models/metering|_jobs/account|_base/notices").search
    return lambda: [
        each.getMessage() for each in caplog.records if is_metering(each.pathname) and each.levelname == "WARNING"
    ]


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
async def test_metered_client_cost_matches_bill(budget: Budget, send: Client, call: Call, warnings: Warnings) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(call):
            await send(each)

    await budget.run(handler)
    assert not warnings()
    await budget.assert_equals_bill(2 * (TOOL_CALLS + 1) if (send, call.model) in FRAMEWORKS else 2)
    assert budget.server.charges[-1].cache_read and budget.server.charges[-1].reasoning


@each_of(SDKS + BOTO3 + LITELLM)
async def test_settled_reservations_match_bill(
    budget: Budget, send: Client, unmetered: Call, warnings: Warnings
) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(unmetered):
            await reserve_and_send(run, send, each)

    await budget.run(handler)
    await budget.assert_equals_bill(2)
    assert budget.server.charges[-1].cache_read and not warnings()


@each_of(FRAMEWORKS)
async def test_framework_results_match_bill(budget: Budget, send: Client, unmetered: Call, warnings: Warnings) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(unmetered):
            for result in await send(each):
                run.spend(result, model=each.model)

    await budget.run(handler)
    await budget.assert_equals_bill(2 * (TOOL_CALLS + 1))
    assert not [text for text in warnings() if "cannot count" in text]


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
    ("source", "package"),
    [
        pytest.param(programs.METERED_OPENAI_AGENTS, "agents", id="agents"),
        pytest.param(programs.METERED_PYDANTIC_AI, "pydantic_ai", id="pydantic_ai"),
        pytest.param(programs.METERED_LANGGRAPH, "langgraph", id="langgraph"),
    ],
)
async def test_recipe_cost_matches_bill(budget: Budget, providers: None, source: str, package: str) -> None:
    program = recipe(source, package)
    async with program.http:
        await budget.run(program.answer_mails)
    await budget.assert_equals_bill(TOOL_CALLS + 1)


@pytest.fixture
def providers(server: ProviderServer, monkeypatch: pytest.MonkeyPatch) -> None:
    """Point SDKs without options at the fake provider."""
    for provider, path in (("OPENAI", "/v1"), ("ANTHROPIC", "")):
        monkeypatch.setenv(f"{provider}_BASE_URL", server.url + path)
        monkeypatch.setenv(f"{provider}_API_KEY", "none")


async def test_first_guide_example_matches_bill(budget: Budget, providers: None) -> None:
    program = await execute(block("guide/limits-and-budgets.md", "AsyncOpenAI"))
    async with program.openai:
        await budget.run(program.digest)
    await budget.assert_equals_bill(1)


@pytest.mark.parametrize(
    ("source", "requests"),
    [(block("guide/models.md", "async_client(limit"), 2), (block("guide/models.md", "record=True"), 1)],
    ids=["metered", "recorded"],
)
async def test_guide_clients_match_bill_after_retry(
    budget: Budget, providers: None, source: str, requests: int
) -> None:
    from openai import AsyncOpenAI

    program = await execute(source, tenure=tenure, AsyncOpenAI=AsyncOpenAI)

    async def handler(run: tenure.Run) -> None:
        await program.openai.responses.create(model=GPT, input="Why?", max_output_tokens=OUTPUT_MAX)
        if run.attempt == 1:
            raise tenure.Retry

    await budget.define(attempts_max=3)
    async with program.openai:
        await budget.run(handler)
    await budget.assert_equals_bill(requests)


async def test_guide_reservation_settles_billed_tokens(budget: Budget, providers: None) -> None:
    from openai import AsyncOpenAI

    source = block("guide/models.md", "run.reserve")
    messages = [{"role": "user", "content": "Why?"}]
    async with AsyncOpenAI(max_retries=0) as openai:
        program = await execute(source, tenure=tenure, agent=budget.client, openai=openai, MODEL=GPT, messages=messages)
        await budget.run(program.research)
    _, tokens = await budget.uses()
    assert tokens.spent == budget.server.tokens > 0


async def test_plain_sdk_recipe_asks_both_models(budget: Budget, providers: None) -> None:
    program = recipe(programs.TWO_SDKS, "anthropic")
    async with program.models, program.claude:
        await budget.run(program.research)
    assert len(budget.server.charges) == 2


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


# ---- reported costs, hosted tools and mapped models ------------------------------------------------------------------

IMAGE_TOOL = {"tools": [{"type": "image_generation", "model": "gpt-image-2"}]}
WEB_PLUGIN = {"plugins": [{"id": "web"}]}
TOO_LOW = {"price": tenure.Price(input=0.01, output=0.01)}


@pytest.mark.parametrize(
    ("send", "model", "fields", "options"),
    [
        (model_clients.responses, GPT, IMAGE_TOOL, {}),
        (model_clients.responses, GPT, IMAGE_TOOL, {"price": tenure.Price(input=1.25, cache_read=0.125, output=10)}),
        (model_clients.responses, GPT, {"tools": [{"type": "web_search"}]}, {}),
        (model_clients.messages, CLAUDE, {"tools": [{"type": "web_search_20250305"}], "inference_geo": "us"}, {}),
        (model_clients.chat, ROUTED, WEB_PLUGIN, {}),
        (model_clients.chat, ROUTED, WEB_PLUGIN, TOO_LOW),
        (model_clients.responses, ROUTED, WEB_PLUGIN, {}),
        (model_clients.messages, ROUTED, WEB_PLUGIN, TOO_LOW),
        (model_clients.chat, f"{ROUTED}:online", {}, {"provider": "openrouter"}),
        (model_clients.chat, ROUTER, {}, {"provider": "openrouter", "models": {ROUTER: CLAUDE}}),
        (model_clients.chat, DEPLOYMENT, {}, {"models": {DEPLOYMENT: GPT}}),
        (model_clients.azure, "ignored", {}, {"provider": "azure", "models": {DEPLOYMENT: GPT}}),
    ],
)
async def test_fees_and_mapped_models_match_bill(
    budget: Budget, send: Client, model: str, fields: dict[str, Any], options: dict[str, Any], warnings: Warnings
) -> None:
    async def handler(run: tenure.Run) -> None:
        async with tenure.metering.async_client(**options) as http:
            for each in both_modes(Call(budget.server.url, model, http, fields=fields)):
                await send(each)

    await budget.run(handler)
    await budget.assert_equals_bill(2)
    assert not warnings()


@pytest.mark.parametrize(
    ("send", "model", "fields", "cap"),
    [
        (model_clients.responses, GPT, {"tools": [{"type": "image_generation"}]}, 1_000_000),
        (model_clients.chat, ROUTED, WEB_PLUGIN, 210_000),
    ],
)
async def test_the_cap_holds_for_fees(budget: Budget, send: Client, model: str, fields: Any, cap: int) -> None:
    """The reservation for the model tokens is too small to cover the fee."""
    await budget.define(usd_micros=cap)
    price = tenure.Price(input=1.25, cache_read=0.125, output=10) if model == GPT else TOO_LOW["price"]

    async def handler(run: tenure.Run) -> None:
        async with tenure.metering.async_client(price=price, assumed_input_tokens=1) as http:
            with pytest.raises(tenure.OverBudget):
                for _ in range(20):
                    await send(Call(budget.server.url, model, http, fields=fields))

    await budget.run(handler)
    await budget.assert_equals_bill(len(budget.server.charges))
    assert cap - budget.server.charges[-1].usd_micros < budget.server.usd_micros <= cap


@pytest.mark.parametrize(
    ("send", "model", "fields", "name"),
    [
        (model_clients.responses, GPT, {"tools": [{"type": "code_interpreter"}]}, "the tool code_interpreter"),
        (model_clients.responses, GPT, {"tools": [{"type": "image_generation"}]}, "the tool image_generation"),
        (model_clients.responses, GPT, {"tools": [{"type": "memory_palace"}]}, "the tool memory_palace"),
        (model_clients.responses, GPT, {"tools": [{"type": "web_search_preview"}]}, "the tool web_search_preview"),
        (model_clients.chat, GPT, {"web_search_options": {}}, "the option web_search_options"),
        (model_clients.chat, GPT, {"service_tier": "priority"}, "the service tier priority"),
        (model_clients.messages, CLAUDE, {"tools": [{"type": "code_execution_20250825"}]}, "the tool code_execution"),
        (model_clients.messages, CLAUDE, {"inference_geo": "eu"}, "inference_geo eu"),
    ],
)
async def test_unpriced_fee_warns_once_by_name(
    budget: Budget, send: Client, call: Call, fields: dict[str, Any], name: str, warnings: Warnings
) -> None:
    async def handler(run: tenure.Run) -> None:
        for each in both_modes(replace(call, fields=fields)):
            await send(each)

    await budget.run(handler)
    (warning,) = warnings()
    assert warning.startswith(f"{name} ")


@pytest.mark.parametrize("model", [GPT])
async def test_unpriced_fee_is_silent_without_a_dollar_cap(budget: Budget, call: Call, warnings: Warnings) -> None:
    await budget.client.apply_job("uncapped", owner="test", runbook_url="https://example.org/runbook")
    asking = replace(call, fields={"tools": [{"type": "code_interpreter"}]})
    await replace(budget, name="uncapped").run(lambda run: model_clients.responses(asking))
    assert budget.server.charges and not warnings()


@pytest.mark.parametrize("api", ["responses", "realtime"])
async def test_websocket_of_an_sdk_warns(budget: Budget, api: str, warnings: Warnings) -> None:
    from websockets.asyncio.server import serve

    async def handler(run: tenure.Run) -> None:
        async with (
            serve(lambda peer: peer.wait_closed(), "127.0.0.1", 0) as server,
            tenure.metering.async_client() as http,
        ):
            sdk = model_clients.openai_client(Call(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", GPT, http))
            async with sdk.responses.connect() if api == "responses" else sdk.realtime.connect(model=GPT):
                pass

    await budget.run(handler)
    (warning,) = warnings()
    assert warning.startswith(f"the WebSocket to /{api} ")


# ---- background responses --------------------------------------------------------------------------------------------

RESEARCH: dict[str, Any] = {
    "model": GPT,
    "input": "Research this.",
    "max_output_tokens": OUTPUT_MAX,
    "background": True,
}


@pytest.mark.parametrize("model", [GPT])
@pytest.mark.parametrize("ending", ["retrieve", "cancel", "resume", "stream"])
async def test_background_response_counts_once(budget: Budget, call: Call, ending: str, warnings: Warnings) -> None:
    api = model_clients.openai_client(call).responses

    async def handler(run: tenure.Run) -> None:
        if ending == "stream":
            started = (await model_clients.last(await api.create(**RESEARCH, stream=True))).response
        elif ending == "resume":
            budget.server.script.append(Step.CUT)
            async with await api.create(**RESEARCH, stream=True) as stream:
                started = (await anext(stream)).response
            assert not run.spent.tokens
            await model_clients.last(await api.retrieve(started.id, stream=True, starting_after=0))
        else:
            started = await api.create(**RESEARCH)
            assert (await api.retrieve(started.id)).status == "in_progress" and not run.spent.tokens
            budget.server.release()
            await getattr(api, ending)(started.id)
        assert run.spent.tokens == budget.server.tokens
        budget.server.release()
        async with tenure.metering.async_client() as other:
            await model_clients.openai_client(replace(call, http=other)).responses.retrieve(started.id)

    await budget.run(handler)
    await budget.assert_equals_bill(1)
    assert not warnings()


@pytest.mark.parametrize("model", [GPT])
async def test_fetching_a_foreground_response_is_free(budget: Budget, call: Call) -> None:
    async def handler(run: tenure.Run) -> None:
        stored = await model_clients.responses(replace(call, fields={"store": True}))
        budget.server.release()
        async with tenure.metering.async_client() as other:
            await model_clients.openai_client(replace(call, http=other)).responses.retrieve(stored.id)

    await budget.run(handler)
    await budget.assert_equals_bill(1)


@pytest.mark.parametrize("model", [GPT])
@pytest.mark.parametrize("restart", [False, True])
async def test_later_attempt_counts_a_background_response(
    budget: Budget, call: Call, restart: bool, warnings: Warnings
) -> None:
    await budget.define(attempts_max=2)
    api = model_clients.openai_client(call).responses

    @tenure.step
    async def start() -> str:
        return str((await api.create(**RESEARCH)).id)

    async def handler(run: tenure.Run) -> None:
        started = await start()
        if run.attempt == 1:
            raise RuntimeError("the first attempt ends here")
        if restart:
            background._responses.clear()
        budget.server.release()
        for _ in range(2):
            await api.retrieve(started)

    await budget.run(handler)
    await budget.assert_covers_bill()
    usd, _ = await budget.uses()
    assert usd.spent - usd.in_doubt == pytest.approx(budget.server.usd_micros, abs=1)
    assert sum("did not fetch the final usage of a background response" in text for text in warnings()) == 1
    assert sum("unknown to this process" in text for text in warnings()) == restart


@pytest.mark.parametrize("model", [GPT])
async def test_another_run_settles_a_background_response(budget: Budget, call: Call) -> None:
    api = model_clients.openai_client(call).responses
    costs = []
    await budget.define(overlap_policy="allow", concurrent_max=2)

    async def handler(run: tenure.Run) -> None:
        if budget.server.stored:
            budget.server.release()
            await api.retrieve(*budget.server.stored)
        else:
            await api.create(**RESEARCH)
            await budget.client.trigger_job(budget.name)
            await eventually(lambda: costs, PATIENCE)
        costs.append(run.spent.tokens)

    await budget.run(handler, runs=2)
    await budget.assert_equals_bill(1)
    assert costs == [0, budget.server.tokens]


@pytest.mark.parametrize("model", [GPT])
async def test_forgotten_background_response_still_counts(
    budget: Budget, call: Call, monkeypatch: pytest.MonkeyPatch
) -> None:
    background._responses.clear()
    monkeypatch.setattr(background, "RESPONSES_MAX", 1)
    api = model_clients.openai_client(call).responses

    async def handler(run: tenure.Run) -> None:
        first = await api.create(**RESEARCH)
        second = await api.create(**RESEARCH)
        budget.server.release()
        for each in (second, first):
            await api.retrieve(each.id)

    await budget.run(handler)
    await budget.assert_covers_bill()
    assert len(background._responses) == 1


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


@each_of([(model_clients.chat, GPT), (model_clients.messages, CLAUDE)])
async def test_occurrence_runs_when_one_call_fits_after_failed_tries(budget: Budget, send: Client, call: Call) -> None:
    @tenure.step
    async def ask() -> None:
        await send(replace(call, retries=2))

    async def handler(run: tenure.Run) -> None:
        await ask()

    async def one_failure(run: tenure.Run) -> None:
        with suppress(Exception):
            await send(call)

    budget.server.script.extend([Step.RESET] * 3)
    await budget.run(one_failure)
    reserved = (await budget.uses())[0].spent
    await budget.define(usd_micros=reserved * 7 // 2)
    await budget.client.trigger_job(budget.name)
    async with tenure.connect(budget.address) as worker:
        worker.job(budget.name)(handler)
        stop = asyncio.Event()
        working = asyncio.create_task(worker.work(stop=stop))

        async def is_waiting() -> bool:
            listed = await budget.api.ListBudgets(budget_pb2.ListBudgetsRequest(tenant="default"), timeout=PATIENCE)
            return any(each.waiting for each in listed.budgets if each.name == budget.name)

        try:
            await eventually(is_waiting, PATIENCE, "the budget rejects the SDK's third try")
            await budget.define(usd_micros=reserved * 4)
            assert {each.state for each in await budget.finished()} == {"succeeded"}
        finally:
            stop.set()
            await working
    assert len(budget.server.charges) == 4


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
    server = budget.server
    runs = 2 * SLOTS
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
    cap = 30_000
    budget.server.worst_case = True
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


async def directly(call: Call) -> None:
    await call.http.post(f"{call.url}/v1/chat/completions", json={"model": call.model, "messages": call.messages})


async def google_provider(call: Call) -> None:
    from pydantic_ai.providers.google import GoogleProvider

    provider = GoogleProvider(api_key="none", base_url=call.url, http_client=call.http)
    await provider.client.aio.models.generate_content(model=call.model, contents=call.question)


@each_of([(directly, GPT), (google_provider, GEMINI), *ONE_PER_FORMAT, *LITELLM[:2], *FRAMEWORKS])
async def test_model_has_ten_minutes_to_answer(server: ProviderServer, send: Client, model: str) -> None:
    timeouts = []

    async def note_timeout(request: Any) -> None:
        timeouts.append(request.extensions["timeout"]["read"])

    async with tenure.metering.async_client(outside_run="allow") as http:
        http.event_hooks["request"].append(note_timeout)
        await send(Call(server.url, model, http))
    assert timeouts and all(each is None or each >= 600 for each in timeouts)
