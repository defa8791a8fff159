"""Reading and pricing usage in the providers' wire formats, with and without the extra `prices`.

Expected amounts are millionths of a dollar: tokens times the price per million in tests/support/prices.json.
"""

from __future__ import annotations

import json
import logging
import subprocess
import sys
from decimal import Decimal
from types import SimpleNamespace

import pytest
import tenure
from hypothesis import given, strategies
from tenure import testing
from tenure._base import notices
from tenure._models.metering import prices
from tenure._models.metering.usage import highest_cost, max_cost, read_usage

from tests.support.prices import use_fixed_prices

PRICE = tenure.Price(input=3, output=15, cache_read=0.3)
SONNET = "claude-sonnet-4-5"
BEDROCK_SONNET = "us.anthropic.claude-sonnet-4-5-20250929-v1:0"


@pytest.fixture(autouse=True, scope="module")
def fixed_prices():
    use_fixed_prices()


@pytest.fixture(autouse=True)
def warnings(caplog):
    notices.warn_once.cache_clear()
    caplog.set_level(logging.WARNING, "tenure")
    return lambda: caplog.messages


@pytest.fixture
def without_extra(monkeypatch):
    monkeypatch.setitem(sys.modules, "genai_prices", None)
    prices.library.cache_clear()
    yield
    prices.library.cache_clear()


def chat(given, made, **more):
    return {"prompt_tokens": given, "completion_tokens": made, "total_tokens": given + made, **more}


def message(given, made, **more):
    return {"input_tokens": given, "output_tokens": made, **more}


def as_objects(value):
    if isinstance(value, dict):
        return SimpleNamespace(**{name: as_objects(each) for name, each in value.items()})
    return [as_objects(each) for each in value] if isinstance(value, list) else value


THINKING = {"completion_tokens_details": {"reasoning_tokens": 150}}
CLAUDE_CACHE = {"cache_read_input_tokens": 1000, "cache_creation_input_tokens": 400}
CLAUDE_HOUR = {**CLAUDE_CACHE, "cache_creation": {"ephemeral_5m_input_tokens": 300, "ephemeral_1h_input_tokens": 100}}
COMPACTED = [message(180_000, 3_500, type="compaction"), message(23_000, 1_000, type="message")]
BEDROCK = {"inputTokens": 100, "outputTokens": 10, "cacheReadInputTokens": 1000, "cacheWriteInputTokens": 400}
METRICS = {"amazon-bedrock-invocationMetrics": {"inputTokenCount": 100, "outputTokenCount": 10}}
GEMINI = {
    "promptTokenCount": 1000,
    "cachedContentTokenCount": 600,
    "toolUsePromptTokenCount": 100,
    "candidatesTokenCount": 20,
    "thoughtsTokenCount": 80,
    "totalTokenCount": 1200,
}
# 100 fresh, 1,000 read and 400 written input tokens, and 10 of output.
FIVE_MINUTES = (300 + 300 + 1500 + 150, 1510)
# As above, with 100 of the writes kept for long.
ONE_HOUR = (300 + 300 + 1125 + 600 + 150, 1510)

FORMATS = {
    "reasoning inside": (chat(100, 200, **THINKING), (300 + 3000, 300)),
    "reasoning beside": (chat(100, 200, total_tokens=450, **THINKING), (300 + 5250, 450)),
    "reasoning beside, without a total": (chat(100, 2, total_tokens=None, **THINKING), (300 + 2280, 252)),
    "as much reasoning beside as cached input": (
        chat(200, 200, total_tokens=550, prompt_tokens_details={"cached_tokens": 150}, **THINKING),
        (150 + 45 + 5250, 550),
    ),
    "xAI's own SDK": (
        chat(100, 200, total_tokens=350, reasoning_tokens=50, cached_prompt_text_tokens=50),
        (150 + 15 + 3750, 350),
    ),
    "OpenAI's cache": (
        chat(1500, 10, prompt_tokens_details={"cached_tokens": 1000, "cache_write_tokens": 400}),
        FIVE_MINUTES,
    ),
    "OpenAI's long cache": (
        message(
            1500,
            10,
            input_tokens_details={
                "cached_tokens": 1000,
                "cache_write_tokens": 400,
                "cache_write_tokens_details": {"ttl_30m_tokens": 300, "ttl_12h_tokens": 100},
            },
        ),
        ONE_HOUR,
    ),
    "a gateway with the cache beside the prompt": (
        chat(100, 10, total_tokens=1510, prompt_tokens_details={"cached_tokens": 1000, "cache_write_tokens": 400}),
        FIVE_MINUTES,
    ),
    "a gateway with only writes beside the prompt": (
        chat(1100, 10, total_tokens=1510, prompt_tokens_details={"cached_tokens": 1000}, **CLAUDE_CACHE),
        FIVE_MINUTES,
    ),
    "vLLM": (chat(100, 10, prompt_tokens_details=None), (450, 110)),
    "counts as floats": (chat(100.0, 10.0), (450, 110)),
    "embeddings": ({"prompt_tokens": 7, "total_tokens": 7}, (21, 7)),
    "Anthropic's cache": (message(100, 10, **CLAUDE_CACHE), FIVE_MINUTES),
    "Anthropic's one-hour cache": (message(100, 10, **CLAUDE_HOUR), ONE_HOUR),
    "compaction": (message(23_000, 1_000, iterations=COMPACTED), (203_000 * 3 + 4_500 * 15, 207_500)),
    "compaction in LiteLLM": (chat(203_000, 4_500, iterations=COMPACTED), (203_000 * 3 + 4_500 * 15, 207_500)),
    "iterations of a tool loop": (
        message(300, 30, iterations=[message(100, 10, type="message"), message(200, 20, type="message")]),
        (900 + 450, 330),
    ),
    "Gemini": ({"usageMetadata": GEMINI}, (1500 + 180 + 1500, 1200)),
    "Gemini's interactions": (
        {"total_input_tokens": 100, "total_output_tokens": 4, "total_thought_tokens": 6, "total_tokens": 110},
        (450, 110),
    ),
    "Converse": ({**BEDROCK, "totalTokens": 1510, "cacheDetails": [{"ttl": "1h", "inputTokens": 100}]}, ONE_HOUR),
    "ConverseStream": ({"metadata": {"usage": BEDROCK}}, FIVE_MINUTES),
    "InvokeModel's stream": (
        {"chunk": {"bytes": json.dumps({"type": "message_stop", **METRICS}).encode()}},
        (450, 110),
    ),
    "Llama on Bedrock": ({"generation": "", "prompt_token_count": 100, "generation_token_count": 10}, (450, 110)),
    "Titan": ({"inputTextTokenCount": 100, "results": [{"tokenCount": 10}]}, (450, 110)),
    "the last event of responses": (
        {"type": "response.incomplete", "response": {"usage": message(100, 10)}},
        (450, 110),
    ),
}


@pytest.mark.parametrize("name", FORMATS)
def test_explicit_price_works_without_prices_extra(name, without_extra, warnings):
    usage, cost = FORMATS[name]
    for shape in (usage, as_objects(usage), {"usage": usage, "model": "gpt-4o"}):
        assert read_usage(shape, PRICE) == cost
    assert not warnings()


@pytest.mark.parametrize("name", FORMATS)
def test_the_price_list_agrees_with_the_same_explicit_price(name, warnings):
    """Compaction also shows that two requests below the threshold for long prompts are not priced as one above it."""
    usage, cost = FORMATS[name]
    assert read_usage(usage, None, model=SONNET) == cost
    assert read_usage(usage, PRICE, model="gpt-4o") == cost
    assert not warnings()


SEARCH = {"type": "web_search_call", "action": {"type": "search"}}
OPEN_PAGE = {"type": "web_search_call", "action": {"type": "open_page"}}
GROUNDED = [{"groundingMetadata": {"webSearchQueries": ["a", "b"]}}]
ADVISOR = message(1000, 100, type="advisor_message", model="claude-opus-4-5")
AUDIO = {"promptTokenCount": 1000, "promptTokensDetails": [{"modality": "AUDIO", "tokenCount": 800}]}


@pytest.mark.parametrize(
    ("model", "response", "micros"),
    [
        ("gpt-4o", {"usage": chat(1000, 100), "service_tier": "default"}, 2500 + 1000),
        ("gpt-4o", {"usage": chat(1000, 100), "service_tier": "priority"}, 4250 + 1700),
        ("gpt-5", {"usage": chat(1000, 100), "service_tier": "flex"}, 625 + 500),
        ("gpt-5.4", {"usage": chat(272_000, 100)}, 680_000 + 1500),
        ("gpt-5.4", {"usage": chat(272_001, 100)}, 1_360_005 + 2250),
        ("gpt-4o", {"usage": message(1000, 100), "output": [SEARCH, OPEN_PAGE, {"type": "file_search_call"}]}, 16_000),
        ("text-embedding-3-small", {"usage": {"prompt_tokens": 1000, "total_tokens": 1000}}, 20),
        (SONNET, {"usage": message(1000, 100, service_tier="batch")}, 1500 + 750),
        (SONNET, {"usage": message(1, 100, cache_read_input_tokens=200_000)}, 6 + 120_000 + 2250),
        (SONNET, {"usage": message(1000, 100, server_tool_use={"web_search_requests": 2})}, 4500 + 20_000),
        (SONNET, {"usage": message(1000, 100, iterations=[ADVISOR])}, 4500 + 5000 + 2500),
        ("gemini-2.5-flash", {"usageMetadata": GEMINI, "candidates": GROUNDED}, 150 + 18 + 250 + 35_000),
        ("gemini-2.0-flash", {"usageMetadata": AUDIO}, 20 + 560),
        ("grok-4", {"usage": chat(12, 2, total_tokens=164, **THINKING)}, 36 + 2280),
        ("grok-4", {"usage": chat(12, 2, cost_in_usd_ticks=50_660_000)}, 5066),
        (BEDROCK_SONNET, {"usage": BEDROCK}, 330 + 330 + 1650 + 165),
        ("a-gateway's-model", {"usage": chat(12, 2, cost=0.25)}, 250_000),
    ],
)
def test_tiers_and_fees_come_from_the_price_list(model, response, micros, warnings):
    assert read_usage({"model": model, **response}, None)[0] == micros
    assert read_usage(response, None, model=model)[0] == micros
    assert not warnings()


IMAGES = {"image_gen": message(100, 1000, input_tokens_details={"image_tokens": 60, "text_tokens": 40})}
UPSTREAM = {"cost_details": {"upstream_inference_cost": 0.2}}


@pytest.mark.parametrize(
    ("response", "micros"),
    [
        ({"usage": chat(1000, 100, cost=0.25)}, 250_000),
        ({"usage": chat(1000, 100, cost="0.25")}, 250_000),
        ({"usage": chat(1000, 100, cost=0.001)}, 4500),
        ({"usage": chat(1000, 100, cost_in_usd_ticks=10**7)}, 4500),
        ({"usage": chat(1000, 100, cost_in_usd_ticks=10**9, num_sources_used=4)}, 100_000),
        ({"usage": chat(1000, 100, cost={"total_cost": 0.25}, num_search_queries=3)}, 250_000),
        ({"usage": chat(1000, 100, cost=0.2, is_byok=False, **UPSTREAM)}, 200_000),
        ({"usage": chat(1000, 100, cost=0.01, is_byok=True, **UPSTREAM)}, 210_000),
        ({"usage": chat(1000, 100, cost=0, **UPSTREAM)}, 200_000),
        ({"usage": message(1000, 100, cost=0.25, iterations=[ADVISOR])}, 250_000),
        ({"usage_metadata": message(1000, 100), "response_metadata": {"token_usage": chat(1000, 100, cost=1)}}, 10**6),
        ({"usage": message(1000, 100), "provider_details": {"cost": 0.25}}, 250_000),
        (
            {
                "usage": message(1000, 100),
                "tool_usage": IMAGES,
                "tools": [{"type": "image_generation", "model": "gpt-image-1"}],
            },
            4500 + 600 + 200 + 40_000,
        ),
    ],
)
def test_reported_costs_and_tools_raise_any_price(response, micros, warnings):
    names = []
    for shape, price in ((response, None), (as_objects(response), PRICE)):
        assert read_usage(shape, price, model=SONNET, unpriced=names.extend)[0] == micros
    assert not names and not warnings()


@pytest.mark.gate
@pytest.mark.parametrize(
    ("response", "name"),
    [
        ({"usage": chat(10, 1, citation_tokens=5)}, "the counter usage.citation_tokens"),
        ({"usage": message(10, 1, server_tool_use={"teleports": 1})}, "the counter usage.server_tool_use.teleports"),
        ({"usage": message(10, 1), "tool_usage": {"video": message(0, 9)}}, "the counter tool_usage.video"),
        ({"usage": message(10, 1), "output": [{"type": "code_interpreter_call"}]}, "the tool code_interpreter"),
        ({"usage": message(10, 1), "output": [{"type": "image_generation_call"}]}, "the tool image_generation"),
        ({"usage": message(10, 1, server_tool_use={"teleports": 0, "web_fetch_requests": 2})}, None),
        ({"usage": chat(10, 1, queue_time=0.1, prompt_cache_miss_tokens=10)}, None),
        ({"usage": message(10, 1), "output": [{"type": "function_call"}, {"type": "shell_call"}]}, None),
    ],
)
def test_unknown_counters_and_tools_warn_under_a_cap(response, name, warnings):
    def handler(run):
        run.spend(response, price=PRICE)
        run.spend(response, price=PRICE)

    testing.run(handler, budget_tokens=1000)
    assert not warnings()
    testing.run(handler, budget_usd=1)
    assert [text.partition(" may cost money")[0] for text in warnings()] == ([name] if name else [])


def test_free_variant_of_a_router_costs_nothing(warnings):
    model = "vendor/new-model:free"
    assert max_cost(model, 10, 10) == read_usage(chat(10, 1, cost=0, is_byok=False), None, model=model)[0] == 0
    assert not warnings()


@pytest.mark.parametrize(
    ("answered", "requested", "provider", "micros"),
    [
        ("gpt-4o-2024-08-06", "my-deployment", "http://127.0.0.1:8000/v1", 2500),
        ("gpt-4o-mini", "gpt-4o", "openai", 150),
        ("grok-4", None, "openai", 3000),
        (None, "openai:gpt-4o", None, 2500),
        (None, "xai/grok-4", None, 3000),
        (None, "models/gemini-2.5-flash", None, 300),
        (None, "vertex_ai/gemini-2.5-flash", None, 300),
        (SONNET, BEDROCK_SONNET, None, 3300),
        (SONNET, f"bedrock/converse/{BEDROCK_SONNET}", None, 3300),
        (None, f"arn:aws:bedrock:us-east-1:1:inference-profile/{BEDROCK_SONNET}", None, 3300),
        (None, "amazon.nova-pro-v1:0", "https://bedrock-runtime.us-east-1.amazonaws.com/model", 800),
        (None, "gpt-4o", "https://api.groq.com/openai/v1", None),
    ],
)
def test_price_list_resolves_common_model_names(answered, requested, provider, micros):
    response = {"model": answered, "usage": chat(1000, 0)}
    assert read_usage(response, None, model=requested, provider=provider) == (micros, 1000)


def test_usage_format_of_other_providers_is_parsed_by_price_library():
    response = {"usage": {"billed_units": message(1000, 100)}}
    assert read_usage(response, PRICE, provider="cohere") == (4500, 1100)


def test_explicit_price_overrides_tiers_but_extra_fees_still_apply():
    assert read_usage({"model": "gpt-4o", "service_tier": "priority", "usage": chat(1000, 100)}, PRICE)[0] == 4500
    searched = message(1000, 100, server_tool_use={"web_search_requests": 1}, iterations=[ADVISOR])
    assert read_usage(searched, PRICE, model=SONNET) == (4500 + 10_000 + 7500, 2200)
    stated = tenure.Price(input=Decimal(3), output=15, cache_read=0, cache_write=1, cache_write_1h=2)
    assert read_usage(message(100, 10, **CLAUDE_HOUR), stated)[0] == 300 + 300 + 200 + 150


@pytest.mark.parametrize("model", ["my-own-model", "gemma-3", "whisper-1", None])
def test_a_model_without_a_price_is_not_free(model, warnings):
    for _ in range(2):
        assert read_usage(chat(100, 10), None, model=model) == (None, 110)
        assert max_cost(model, 100, 10) is highest_cost(model, 100) is None
    (warning,) = warnings()
    assert (model or "model=") in warning and "price=" in warning


def test_missing_prices_extra_logs_a_warning(without_extra, warnings):
    for _ in range(2):
        assert read_usage({"modelVersion": "gemini-2.5-flash", "usageMetadata": GEMINI}, None) == (None, 1200)
        assert max_cost("gemini-2.5-flash", 100, 10) is None
    (warning,) = warnings()
    assert "extra `prices`" in warning


@pytest.mark.parametrize(
    ("usage", "cost", "word"),
    [
        (chat(1000, 200, total_tokens=21_200), (306_000, 21_200), "total"),
        ({"total_tokens": 100}, (1500, 100), "total"),
        (chat(100, 10, prompt_tokens_details={"cached_tokens": 1000}), (750, 1110), "cached"),
    ],
)
def test_unrecognized_token_counts_are_charged_in_full(usage, cost, word, warnings):
    assert read_usage(usage, PRICE) == read_usage(usage, None, model=SONNET) == cost
    (warning,) = warnings()
    assert word in warning


def test_missing_price_list_entry_logs_a_warning(warnings):
    assert read_usage({"usage": BEDROCK, "serviceTier": {"type": "priority"}}, None, model=BEDROCK_SONNET)[0] == 2475
    assert read_usage({"usage": message(100, 10), "output": [SEARCH]}, PRICE, model="my-own-model")[0] == 450
    assert read_usage({**AUDIO, "promptTokenCount": 100}, None, model="gemini-2.0-flash")[0] == 70
    tier, search, contradiction = warnings()
    assert "priority tier" in tier and "searches" in search and "contradict" in contradiction


async def test_a_run_needs_no_price_for_a_known_model_or_a_stated_amount(warnings):
    async def handler(run):
        async with run.reserve(tokens=2000, model=SONNET) as call:
            call.settle({"usage": message(1000, 100)})
        run.spend({"model": "gpt-4o", "usage": chat(1000, 100)})
        run.spend({"model": "my-own-model", "usage": chat(1000, 100)}, usd=0.001)

    assert (await testing.run(handler, budget_usd=1)).spent == (4500 + 3500 + 1000, 3300)
    assert not warnings()


class Broken:
    @property
    def usage(self):
        raise RuntimeError("the stream is still open")


def circular():
    value = {}
    value["usage"] = value
    return value


@pytest.mark.parametrize(
    "usage",
    [
        None,
        "text",
        {},
        {"usage": None},
        chat(-1, 5),
        chat(1, 10**16),
        {"prompt_tokens": "many"},
        {"prompt_tokens": 1.5},
        {"chunk": {"bytes": b"{"}},
        # These events have only a part of the usage, so settling with them would count too little.
        {"type": "message_start", "message": {"usage": message(100, 1)}},
        {"type": "message_delta", "usage": {"output_tokens": 10}},
        Broken(),
        circular(),
    ],
)
def test_unreadable_usage_raises_one_kind_of_error(usage):
    with pytest.raises(tenure.UnsupportedType, match="usd= or tokens="):
        read_usage(usage, PRICE)


def test_the_highest_cost_covers_cache_writes_and_tiers():
    assert max_cost(None, 1000, 100, PRICE) == max_cost(SONNET, 1000, 100) == 6000 + 1500
    assert max_cost(SONNET, 200_001, 100) == 2_400_012 + 2250
    assert max_cost("gpt-4o", 1000, 100) == 4250 + 1700
    assert highest_cost(SONNET, 1000) == 15_000
    assert highest_cost("text-embedding-3-small", 1000) == 20


COUNTS = strategies.integers(0, 150_000)


@given(COUNTS, COUNTS, COUNTS, COUNTS, COUNTS, strategies.sampled_from([SONNET, "gpt-5.4", "gemini-2.5-pro"]))
def test_no_request_costs_more_than_its_maximum(fresh, read, short, long, made, model):
    usage = message(fresh, made, cache_read_input_tokens=read, cache_creation_input_tokens=short + long)
    usage |= {"cache_creation": {"ephemeral_1h_input_tokens": long}, "service_tier": "priority"}
    for price in (None, PRICE):
        micros, tokens = read_usage(usage, price, model=model)
        assert micros <= max_cost(model, tokens - made, made, price)


@given(COUNTS, COUNTS, COUNTS, COUNTS, COUNTS, strategies.integers(0, 10**6))
def test_token_count_is_never_below_total_reported_by_provider(given, made, read, written, reasoning, total):
    usage = chat(given, made, total_tokens=total, completion_tokens_details={"reasoning_tokens": reasoning})
    usage["prompt_tokens_details"] = {"cached_tokens": read, "cache_write_tokens": written}
    flat = tenure.Price(input=1, output=1, cache_write=1)
    micros, tokens = read_usage(usage, flat)
    assert micros == tokens >= max(total, given + made, read + written)


@pytest.mark.process
def test_the_price_list_loads_only_when_needed_and_uses_no_network():
    program = """
import sys
import tenure
from tenure._models.metering.usage import read_usage
response = {"model": "gpt-4o", "usage": {"input_tokens": 1000, "output_tokens": 100}}
assert read_usage(response, tenure.Price(input=1, output=1)) == (1100, 1100)
assert "genai_prices" not in sys.modules
used = []
sys.addaudithook(lambda event, _: event in ("socket.connect", "socket.getaddrinfo") and used.append(event))
micros, tokens = read_usage(response, None)
# This process has the real list, so the library says what to expect.
library = sys.modules["genai_prices"]
listed = library.calc_price(library.Usage(**response["usage"]), response["model"]).total_price
assert abs(micros - listed * 10**6) < 1 and tokens == 1100
import threading
assert not used and threading.active_count() == 1
"""
    subprocess.run([sys.executable, "-W", "error", "-c", program], check=True, timeout=60)
