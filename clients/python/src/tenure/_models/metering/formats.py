"""Reads the usage of model calls from the formats of providers and frameworks, without importing their packages.

Providers use the same field names for different things: cached tokens may be inside the input count or beside it, and
reasoning tokens inside the output count or beside it. `_reconcile` therefore checks each reading against the reported
total. Tokens that only the total contains are still counted.

A `CallUsage` is the usage of one request. A `Fields` function, usually named ``get``, returns a field of a dict or an
object, or None. A *long write* is a cache write that is kept for an hour or more. An *advisor* is a second model that
the requested one consults.
"""

from __future__ import annotations

import json
import math
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from typing import Any

from tenure._base.notices import warn_once
from tenure._models.metering.fees import unpriced_counters, unpriced_item

COUNT_MAX = 10**15
DEPTH_MAX = 6
MODALITIES = ("audio", "image", "video")
# xAI reports its charge in ticks, ten billion to the dollar.
TICKS_PER_MICRO = 10_000
MICROS_PER_USD = 1e6
# LangChain lists cache writes by their retention among the details of the input.
LANGCHAIN_WRITES = ("ephemeral_5m_input_tokens", "ephemeral_1h_input_tokens")
# The fields of a provider's usage that LangChain's own format leaves out.
LANGCHAIN_DROPS = (
    "iterations",
    "server_tool_use",
    "speed",
    "inference_geo",
    "cost",
    "cost_details",
    "cost_in_usd_ticks",
)

# Returns the field of a name, or None. It reads JSON and the objects of SDKs alike.
Fields = Callable[[str], Any]


class UnreadableUsage(Exception):
    """The value has no usage in a known format, or its counts are not numbers."""


@dataclass(slots=True)
class CallUsage:
    """The usage of one request. ``input`` includes all cached tokens, and ``output`` includes reasoning."""

    input: int = 0
    output: int = 0
    cache_read: int = 0
    cache_write: int = 0
    long_write: int = 0  # the part of ``cache_write`` that is kept for an hour or more
    reasoning: int = 0
    unexplained: int = 0  # tokens that only the reported total contains
    # Searches, and the tokens of each modality, under the usage keys of genai-prices.
    units: dict[str, int] = field(default_factory=dict)
    is_grounded: bool = False  # the web searches are the queries of Gemini's grounding
    model: str | None = None
    provider: str | None = None
    tier: str | None = None
    speed: str | None = None
    advisor: str | None = None  # the model that did this work for the requested one, or "" if it is not named
    image_model: str | None = None  # the model of the image tool that used these tokens, or "" if it is not named
    region: str | None = None  # Anthropic's inference_geo, unless it is the default
    is_part: bool = False  # this belongs to the same response as the previous call, whose `reported` covers it
    reported: float | None = None  # millionths of a dollar that the provider charges for the whole response
    billed: float | None = None  # millionths of a dollar, from a framework that has priced each request of a sum
    estimated: float | None = None  # millionths of a dollar, by the price list of a framework
    unpriced: tuple[str, ...] = ()  # the tools and counters that may have a fee that is not counted

    @property
    def tokens(self) -> int:
        return self.input + self.output + self.unexplained


def read_calls(value: object, depth: int = 0) -> list[CallUsage]:
    """Return the requests that a usage object, response, final stream event or framework result accounts for."""
    if value is None or depth > DEPTH_MAX:
        raise UnreadableUsage("has no usage")
    get = _fields(value)

    # A usage object: one characteristic field shows its format.
    for name, read in _FORMATS:
        if get(name) is not None:
            calls = read(get)
            calls[0].unpriced += tuple(unpriced_counters(value, "usage"))
            return calls

    # A result or a response that contains a usage.
    if callable(get("new_messages")):
        return _pydantic_ai_result(get, depth)
    if (inner := _find_inner_usage(get)) is not None:
        calls = read_calls(inner, depth + 1)
        if type(value).__name__ == "ModelResponse":
            _add_litellm_provider(calls, value)
        return _add_response(calls, get, depth)

    # A usage that has only a total, or only a cost.
    total = get("total_tokens")
    if total is not None and get("output_tokens") is None:
        return [_reconcile(CallUsage(reported=_reported_micros(get)), total)]
    if reported := _reported_micros(get):
        return [CallUsage(reported=reported)]
    raise UnreadableUsage("has no usage")


# ---- responses and events ----------------------------------------------------------------------------------------


def _add_litellm_provider(calls: list[CallUsage], response: object) -> None:
    """Add the provider, which LiteLLM strips from the model's name and keeps in a private attribute."""
    hidden = getattr(response, "_hidden_params", None)
    if isinstance(hidden, dict):
        _fill_missing(calls, provider=hidden.get("custom_llm_provider"))


def _find_inner_usage(get: Fields) -> object:
    """Return the part of a response, event or result that holds the usage."""
    for name in ("usage", "usage_metadata", "usageMetadata", "amazon-bedrock-invocationMetrics", "context_wrapper"):
        if (inner := get(name)) is not None:
            return inner
    kind = get("type")
    if isinstance(kind, str) and kind.startswith("response."):  # an event of OpenAI's stream
        return get("response")
    if kind == "message_stop":  # the last event of Anthropic's stream
        return get("message")
    return _find_bedrock_usage(get)


def _find_bedrock_usage(get: Fields) -> object:
    """Return the part of a boto3 response or event that holds the usage, or None."""
    payload = _get_nested(get, "chunk", "bytes")
    if isinstance(payload, bytes):  # Bedrock's InvokeModelWithResponseStream
        return json.loads(payload)
    converse = _fields(get("metadata"))
    if converse("usage") is not None:  # the last event of Bedrock's ConverseStream
        return {"usage": converse("usage"), "serviceTier": converse("serviceTier")}
    # boto3 returns the body of InvokeModel as a stream that only its caller may read. The headers have the counts.
    header = _fields(_get_nested(get, "ResponseMetadata", "HTTPHeaders"))
    if header("x-amzn-bedrock-input-token-count") is None:
        return None
    return {
        "inputTokens": header("x-amzn-bedrock-input-token-count"),
        "outputTokens": header("x-amzn-bedrock-output-token-count"),
        "cacheReadInputTokens": header("x-amzn-bedrock-cache-read-input-token-count"),
        "cacheWriteInputTokens": header("x-amzn-bedrock-cache-write-input-token-count"),
    }


def _add_response(calls: list[CallUsage], get: Fields, depth: int) -> list[CallUsage]:
    """Add what a response reports outside of its usage: the model, the provider, the service tier and hosted tools."""
    metadata = _fields(get("response_metadata") or get("provider_details"))  # LangChain, pydantic-ai
    calls = _prefer_original_usage(calls, metadata, depth)
    _add_model_and_tier(calls, get, metadata)

    # The first call carries what applies once to the whole response.
    first = calls[0]
    if not any(call.units.get("web_searches") for call in calls):
        _add_searches(first, get, metadata)
    _check_anthropic_stream(first, get, metadata)
    is_grok_as_openai = get("provider_name") == "openai" and "grok" in (first.model or "")
    if is_grok_as_openai and ".x.ai" not in str(get("provider_url")):
        _add_grok_reasoning(first, _fields(get("usage")))
    if first.reported is None:
        first.reported = _reported_micros(metadata)
    for response in (get, *_entries(get("raw_responses"))):
        calls += _read_hosted_tools(first, response)
    return calls


def _add_model_and_tier(calls: list[CallUsage], get: Fields, metadata: Fields) -> None:
    """Fill in the facts that select a price. Providers and frameworks name them differently, so all names are tried."""
    model = get("model") or get("model_name") or get("modelVersion") or get("model_version")
    tier = get("service_tier") or metadata("service_tier") or get("serviceTier") or metadata("serviceTier")
    _fill_missing(
        calls,
        model=model or metadata("model_name") or metadata("model") or metadata("model_id"),
        provider=get("pricing_provider") or get("provider_name") or metadata("model_provider"),
        tier=_tier(tier),
        speed=metadata("speed"),
    )


def _prefer_original_usage(calls: list[CallUsage], metadata: Fields, depth: int) -> list[CallUsage]:
    """Return the provider's own usage if it has fields that LangChain drops, and covers as many tokens."""
    original = metadata("usage") or metadata("token_usage")
    if not original:
        return calls
    get = _fields(original)
    has_dropped_fields = any(get(name) for name in LANGCHAIN_DROPS)
    if not has_dropped_fields or not _has_input(original):
        return calls
    detailed = read_calls(original, depth + 1)
    covers_all = sum(call.tokens for call in detailed) >= sum(call.tokens for call in calls)
    return detailed if detailed and covers_all else calls


def _check_anthropic_stream(call: CallUsage, get: Fields, metadata: Fields) -> None:
    """Reject the end of an Anthropic stream that lacks the input. Warn if it may hide one-hour cache writes."""
    # LangChain reads only the last event of an Anthropic stream, in which some servers omit the input.
    if metadata("model_provider") == "anthropic" and call.output and not call.input:
        raise UnreadableUsage("has the output of a stream without its input")
    kind = get("type")
    is_delta = kind == "message_delta" or (kind == "AIMessageChunk" and call.provider == "anthropic")
    if is_delta and call.cache_write and not call.long_write:
        warn_once("the end of an Anthropic stream omits one-hour cache writes, so they count as five-minute ones")


def _read_hosted_tools(call: CallUsage, get: Fields) -> list[CallUsage]:
    """Return the usage of the image tool, which runs another model. Note the tools that cannot be priced."""
    items = list(_entries(get("output") or get("content")))
    for item in items:
        if name := unpriced_item(item("type"), item("name"), item("environment")):
            call.unpriced += (name,)
    call.unpriced += tuple(unpriced_counters(get("tool_usage"), "tool_usage"))
    if any(item("svg_usage") for item in items):
        call.unpriced += ("the counter svg_usage",)

    return _read_image_tool(call, get, items)


def _read_image_tool(call: CallUsage, get: Fields, items: list[Fields]) -> list[CallUsage]:
    """Return the image tool's usage, if any. Note on ``call`` if the tool has run without reporting a usage."""
    usage = _fields(_get_nested(get, "tool_usage", "image_gen"))
    image = CallUsage(_count(usage("input_tokens")), _count(usage("output_tokens")), is_part=True)
    if not image.tokens:
        if any(item("type") == "image_generation_call" for item in items):
            call.unpriced += ("the tool image_generation",)
        return []
    models = (tool("model") for tool in _entries(get("tools")) if tool("type") == "image_generation")
    image.image_model = next((model for model in models if isinstance(model, str)), "")
    image.cache_read = _count(usage("cached_tokens"))
    _add_modalities(image, "input_{}_tokens", _fields(usage("input_tokens_details")))
    _add_unit(image, "cache_image_read_tokens", _get_nested(usage, "cached_tokens_details", "cached_image_tokens"))
    text_tokens = _count(_get_nested(usage, "output_tokens_details", "text_tokens"))
    _add_unit(image, "output_image_tokens", image.output - text_tokens)
    return [_reconcile(image, usage("total_tokens"))]


def _add_grok_reasoning(call: CallUsage, usage: Fields) -> None:
    """Add Grok's reasoning tokens to the output, unless that has already been done.

    xAI reports them beside the output, and OpenAI inside it. Behind a proxy, pydantic-ai takes xAI for OpenAI, and
    drops the total that would show the difference.
    """
    if call.reasoning and call.output == usage("output_tokens"):
        call.output += call.reasoning
        warn_once("pydantic-ai does not show whether the output of %s includes reasoning, so both count", call.model)


def _has_input(usage: object) -> bool:
    get = _fields(usage)
    return get("input_tokens") is not None or get("prompt_tokens") is not None


def _fill_missing(calls: list[CallUsage], **facts: object) -> None:
    """Give each call the facts that it lacks."""
    for name, value in facts.items():
        if value and isinstance(value, str):
            for call in calls:
                if getattr(call, name) is None:
                    setattr(call, name, value)


def _add_searches(call: CallUsage, get: Fields, metadata: Fields) -> None:
    """Count a response's web and file searches, which are billed apart from its tokens."""
    web = 0
    files = 0
    # OpenAI's responses list their searches, also in a LangChain message and in a result of the Agents SDK.
    for response in (get, *_entries(get("raw_responses"))):
        for item in _entries(response("output") or response("content")):
            kind = item("type")
            if kind == "web_search_call" and _get_nested(item, "action", "type") in (None, "search"):
                web += 1  # Other actions, such as opening a page, are free.
            elif kind == "file_search_call":
                files += 1
    # Gemini lists the queries on which it has grounded its answer.
    for candidate in (*_entries(get("candidates")), metadata):
        grounding = _fields(candidate("groundingMetadata") or candidate("grounding_metadata"))
        queries = len(grounding("webSearchQueries") or grounding("web_search_queries") or ())
        if queries:
            web += queries
            call.is_grounded = True
    search_usage = _fields(_get_nested(get, "tool_usage", "web_search"))
    # The counter covers the same searches as the listed items, so the two are not added.
    web = max(web, _count(search_usage("num_requests")))
    _add_unit(call, "web_searches", web)
    _add_unit(call, "storage_searches", files)


def _pydantic_ai_result(get: Fields, depth: int) -> list[CallUsage]:
    """Read each response of an agent's run, because the model and the price tier can differ between them."""
    usage = get("usage")
    usage = usage() if callable(usage) else usage
    whole = read_calls(usage, depth + 1)[0]
    calls = []
    for message in get("new_messages")():
        if _count(_get_nested(_fields(message), "usage", "total_tokens")):
            calls += read_calls(message, depth + 1)
    rest = _subtract_responses(whole, calls)
    if rest.tokens:
        calls.append(_reconcile(rest, reported_total=None))
    return calls or [whole]


def _subtract_responses(whole: CallUsage, calls: list[CallUsage]) -> CallUsage:
    """Return the usage beyond a run's own responses: that of sub-agents, and of tries that a fallback replaced."""
    own = [call for call in calls if call.advisor is None and call.image_model is None]
    names = ("input", "output", "cache_read", "cache_write", "long_write")
    rest = CallUsage()
    for name in names:
        counted = sum(getattr(call, name) for call in own)
        setattr(rest, name, max(0, getattr(whole, name) - counted))
    if rest.tokens:
        own_cost = sum(call.estimated or 0 for call in own)
        # The models are unknown. Use what remains of pydantic-ai's estimate, or else the price of the last model.
        if whole.estimated and whole.estimated > own_cost:
            rest.billed = whole.estimated - own_cost
        elif own:
            rest.model = own[-1].model
            rest.provider = own[-1].provider
    return rest


# ---- usage objects -----------------------------------------------------------------------------------------------


def _chat(get: Fields) -> list[CallUsage]:
    """Read OpenAI's chat completions and embeddings, and their imitations: xAI, vLLM, LiteLLM and others."""
    call = CallUsage(_count(get("prompt_tokens")), _count(get("completion_tokens")))
    _add_details(call, get, get("prompt_tokens_details"), get("completion_tokens_details"))
    _reconcile(call, get("total_tokens"))
    # LiteLLM's counts already include all of Anthropic's iterations.
    if iterations := get("iterations"):
        return _split(call, list(map(_iteration, _entries(iterations))))
    return [call]


def _messages(get: Fields) -> list[CallUsage]:
    """Read the formats that have ``input_tokens``: OpenAI's responses, Anthropic and the frameworks."""
    if get("cache_read_tokens") is not None:
        return _pydantic_ai(get)
    call = CallUsage(_count(get("input_tokens")), _count(get("output_tokens")))
    inputs = get("input_tokens_details") or get("input_token_details")
    _add_details(call, get, inputs, get("output_tokens_details") or get("output_token_details"))
    _reconcile(call, get("total_tokens"))
    if iterations := get("iterations"):
        return _split_iterations(call, iterations)
    if get("requests") and not call.tokens:  # the OpenAI Agents SDK fills in zeros
        raise UnreadableUsage("has requests without usage")
    if requests := get("request_usage_entries"):
        return _split(call, [each for entry in _entries(requests) for each in _messages(entry)])
    return [call]


def _split_iterations(whole: CallUsage, iterations: object) -> list[CallUsage]:
    """Return the model calls within one request to Anthropic. The counts of ``whole`` include only the messages."""
    included: list[CallUsage] = []
    billed_on_top: list[CallUsage] = []
    for entry in _entries(iterations):
        if entry("type") in ("message", "fallback_message"):
            included.append(_iteration(entry))
        else:
            billed_on_top.append(_iteration(entry))
    _fill_missing(billed_on_top, tier=whole.tier, speed=whole.speed, region=whole.region)
    return _split(whole, included) + billed_on_top


def _iteration(get: Fields) -> CallUsage:
    """Read one of Anthropic's iterations: a model call that the provider has made within a single request."""
    call = CallUsage(_count(get("input_tokens")), _count(get("output_tokens")), is_part=True)
    _add_details(call, get, input_details=None, output_details=None)
    model = _text(get("model"))
    if get("type") == "advisor_message":
        call.advisor = model or ""
    else:
        call.model = model
    return _reconcile(call, reported_total=None)


def _split(whole: CallUsage, parts: list[CallUsage]) -> list[CallUsage]:
    """Return ``parts`` if they account for all tokens of ``whole``, and otherwise only ``whole``.

    The parts give a more exact cost, because long prompts are priced by the size of each request.
    """
    tokens = sum(part.tokens for part in parts)
    if len(parts) < 2 or tokens < whole.tokens:
        return [whole]
    _spread_long_writes(whole, parts)

    # The first part carries what applies once to the whole response.
    _add_unit(parts[0], "web_searches", whole.units.get("web_searches"))
    _fill_missing(parts, tier=whole.tier, speed=whole.speed, region=whole.region)
    parts[0].is_part = False
    parts[0].reported = whole.reported
    return parts


def _spread_long_writes(whole: CallUsage, parts: list[CallUsage]) -> None:
    """Assign the long cache writes that only ``whole`` states to the parts that have written to the cache."""
    missing = whole.long_write - sum(part.long_write for part in parts)
    for part in parts:
        short_writes = part.cache_write - part.long_write
        moved = max(0, min(missing, short_writes))
        part.long_write += moved
        missing -= moved


def _add_details(call: CallUsage, get: Fields, input_details: object, output_details: object) -> None:
    """Add all but the two main counts to ``call``: cache use, reasoning, modalities, searches, tier and cost.

    Providers and frameworks name each of them differently, so several fields are tried in turn.
    """
    call.cache_read = _count(get("cache_read_input_tokens"))
    call.cache_write = _count(get("cache_creation_input_tokens"))
    retention = get("cache_creation")  # the cache writes, grouped by how long they are kept
    searches = _get_nested(get, "server_tool_use", "web_search_requests")
    call.tier = _tier(get("service_tier"))

    # The input side: cache use and modalities.
    prefix = ""  # LangChain starts the names of its fields with the service tier, as in "flex_cache_read".
    if input_details is None:
        call.input += call.cache_read + call.cache_write  # Anthropic's input count leaves the cache out
        if not call.cache_read:
            call.cache_read = _first(get, "cached_tokens", "prompt_cache_hit_tokens", "cached_prompt_text_tokens")
    else:
        inputs = _fields(input_details)
        prefix = _add_langchain_tier(call, inputs)
        _add_cache_counts(call, inputs, prefix)
        retention = retention or inputs("cache_write_tokens_details") or inputs("cache_creation_token_details")
        if not retention and _first(inputs, *LANGCHAIN_WRITES):
            retention = input_details
            call.cache_write = call.cache_write or _sum(inputs, *LANGCHAIN_WRITES)
        searches = searches or inputs("web_search_requests")
        _add_modalities(call, "input_{}_tokens", inputs)
        _add_modalities(call, "cache_{}_read_tokens", _fields(inputs("cached_tokens_details")))
    if retention:
        _add_long_writes(call, _fields(retention))

    # The output side: reasoning and modalities.
    if output_details is not None:
        outputs = _fields(output_details)
        call.reasoning = _first(outputs, "reasoning_tokens", "thinking_tokens", f"{prefix}reasoning")
        _add_modalities(call, "output_{}_tokens", outputs)
    call.reasoning = call.reasoning or _count(get("reasoning_tokens"))

    _add_unit(call, "web_searches", searches)
    call.speed = _text(get("speed"))
    region = _name(get("inference_geo"))
    call.region = None if region in ("", "global", "not_available") else region
    call.reported = _reported_micros(get)


def _add_langchain_tier(call: CallUsage, inputs: Fields) -> str:
    """Set the service tier that LangChain has put into the names of its fields. Return their prefix, or ""."""
    prefix = ""
    for tier in ("priority", "flex"):
        if inputs(tier) is not None:
            call.tier = tier
            prefix = f"{tier}_"
    return prefix


def _add_cache_counts(call: CallUsage, inputs: Fields, tier_prefix: str) -> None:
    if read := _first(inputs, "cached_tokens", f"{tier_prefix}cache_read"):
        call.cache_read = read
    if written := _first(inputs, "cache_write_tokens", "cache_creation_tokens", f"{tier_prefix}cache_creation"):
        call.cache_write = written


def _add_long_writes(call: CallUsage, retention: Fields) -> None:
    tokens = _sum(retention, "ephemeral_1h_input_tokens", "ephemeral_12h_input_tokens", "ttl_12h_tokens")
    call.long_write = min(tokens, call.cache_write)  # Long writes are a part of all writes.


def _reported_micros(get: Fields) -> float | None:
    """Return the cost that xAI, Perplexity, OpenRouter or another gateway reports in a usage."""
    cost = get("cost")
    charged_micros = _to_micros(get("cost_in_usd_ticks"), 1 / TICKS_PER_MICRO) or _to_micros(cost, MICROS_PER_USD)
    charged_micros = charged_micros or _to_micros(_fields(cost)("total_cost"), MICROS_PER_USD)
    # With the caller's own key, OpenRouter's cost is only its fee. Otherwise it includes the upstream cost.
    upstream = _get_nested(get, "cost_details", "upstream_inference_cost") or get("upstream_inference_cost")
    if get("is_byok") is False:  # "bring your own key"
        return 0.0 if cost == 0 else charged_micros  # Here, 0 means a free model and not an unknown price.
    upstream_micros = _to_micros(upstream, MICROS_PER_USD)
    if upstream_micros is None:
        return charged_micros
    fee_micros = charged_micros or 0
    # Even without the flag, a cost below the upstream cost can only be the fee.
    has_own_key = get("is_byok") or upstream_micros > fee_micros
    return fee_micros + upstream_micros if has_own_key else charged_micros


def _add_modalities(call: CallUsage, key: str, details: Fields) -> None:
    """Add the audio, image and video tokens. ``key`` is the unit's name, with ``{}`` for the modality."""
    for modality in MODALITIES:
        if count := details(f"{modality}_tokens") or details(modality):
            _add_unit(call, key.format(modality), count)


def _pydantic_ai(get: Fields) -> list[CallUsage]:
    """Read pydantic-ai's usage of one request or of a whole run. An advisor's work becomes a second call."""
    call = CallUsage(
        input=_count(get("input_tokens")),
        output=_count(get("output_tokens")),
        cache_read=_count(get("cache_read_tokens")),
        cache_write=_count(get("cache_write_tokens")),
        long_write=_count(get("cache_write_1h_tokens")),
        reasoning=_count(get("output_reasoning_tokens")),
    )
    call.long_write = min(call.long_write, call.cache_write)  # Long writes are a part of all writes.
    details = _fields(get("details"))
    if get("unmeasured_requests"):
        if not call.tokens:
            raise UnreadableUsage("has requests without usage")
        warn_once("some responses of a pydantic-ai run had no usage, so their cost is not counted")
    for modality in MODALITIES:
        for key in (f"input_{modality}_tokens", f"cache_{modality}_read_tokens", f"output_{modality}_tokens"):
            _add_unit(call, key, get(key))
    _add_unit(call, "web_searches", get("web_searches") or details("web_search_requests"))
    _add_unit(call, "storage_searches", get("storage_searches"))
    call.estimated = _to_micros(get("cost"), MICROS_PER_USD)
    if _count(get("requests")) > 1:
        call.billed = call.estimated  # pydantic-ai has priced each request by its own model and size
    calls = [_reconcile(call, reported_total=None)]
    if details("advisor_iterations"):
        # Present the details named "advisor_..." as one of Anthropic's iterations.
        calls.append(_iteration(lambda name: "advisor_message" if name == "type" else details(f"advisor_{name}")))
    return calls


def _gemini(fields: Fields) -> list[CallUsage]:
    """Read Gemini's usage, which the API spells in camel case and the SDK in snake case."""

    def get(name: str) -> Any:
        first, *others = name.split("_")
        return fields(name) or fields(first + "".join(map(str.title, others)))

    call = CallUsage(
        input=_sum(get, "prompt_token_count", "tool_use_prompt_token_count"),
        # Llama on Bedrock is read here too: it reports prompt_token_count and generation_token_count.
        output=_sum(get, "candidates_token_count", "response_token_count", "generation_token_count"),
        cache_read=_count(get("cached_content_token_count")),
        reasoning=_count(get("thoughts_token_count")),
        tier=_tier(get("service_tier") or get("traffic_type")),
    )
    call.output += call.reasoning
    for name, key in (
        ("prompt_tokens_details", "input_{}_tokens"),
        ("tool_use_prompt_tokens_details", "input_{}_tokens"),
        ("cache_tokens_details", "cache_{}_read_tokens"),
        ("candidates_tokens_details", "output_{}_tokens"),
        ("response_tokens_details", "output_{}_tokens"),
    ):
        _add_modality_list(call, key, get(name))
    total = _count(get("total_token_count"))
    if call.reasoning and total == call.tokens - call.reasoning:  # some models include thoughts in the candidates
        call.output -= call.reasoning
    return [_reconcile(call, total)]


def _gemini_interaction(get: Fields) -> list[CallUsage]:
    call = CallUsage(
        input=_sum(get, "total_input_tokens", "total_tool_use_tokens"),
        output=_sum(get, "total_output_tokens", "total_thought_tokens"),
        cache_read=_count(get("total_cached_tokens")),
        reasoning=_count(get("total_thought_tokens")),
    )
    _add_modality_list(call, "input_{}_tokens", get("input_tokens_by_modality"))
    _add_modality_list(call, "cache_{}_read_tokens", get("cached_tokens_by_modality"))
    _add_modality_list(call, "output_{}_tokens", get("output_tokens_by_modality"))
    for tool in _entries(get("grounding_tool_count")):
        if tool("type") == "google_search":
            _add_unit(call, "web_searches", tool("count"))
        elif tool("count"):
            call.unpriced += (f"the tool {tool('type')}",)
    return [_reconcile(call, get("total_tokens"))]


def _add_modality_list(call: CallUsage, key: str, details: object) -> None:
    """Like `_add_modalities`, for Gemini's list with one entry for each modality."""
    for entry in _entries(details):
        modality = (_name(entry("modality")) or "").replace("document", "image")
        if modality in MODALITIES:
            _add_unit(call, key.format(modality), _first(entry, "tokenCount", "token_count", "tokens"))


def _bedrock(get: Fields) -> list[CallUsage]:
    """Read Bedrock's Converse, the metrics of InvokeModel, and the bodies of Amazon's own models."""
    read = _first(get, "cacheReadInputTokens", "cacheReadInputTokenCount")
    written = _first(get, "cacheWriteInputTokens", "cacheWriteInputTokenCount")
    uncached = _first(get, "inputTokens", "inputTokenCount", "inputTextTokenCount")
    output = _first(get, "outputTokens", "outputTokenCount", "totalOutputTextTokenCount")
    output += sum(_count(result("tokenCount")) for result in _entries(get("results")))
    long = sum(_count(entry("inputTokens")) for entry in _entries(get("cacheDetails")) if entry("ttl") == "1h")
    call = CallUsage(
        input=uncached + read + written,
        output=output,
        cache_read=read,
        cache_write=written,
        long_write=min(long, written),
        provider="aws",
    )
    return [_reconcile(call, get("totalTokens"))]


# Each format is recognized by one field.
_FORMATS: tuple[tuple[str, Callable[[Fields], list[CallUsage]]], ...] = (
    ("prompt_tokens", _chat),
    ("input_tokens", _messages),
    ("promptTokenCount", _gemini),
    ("prompt_token_count", _gemini),
    ("totalTokenCount", _gemini),
    ("total_token_count", _gemini),
    ("total_input_tokens", _gemini_interaction),
    ("inputTokens", _bedrock),
    ("inputTokenCount", _bedrock),
    ("inputTextTokenCount", _bedrock),
)


def _reconcile(call: CallUsage, reported_total: object) -> CallUsage:
    """Correct a call so that its input includes the cached tokens, and its output includes reasoning.

    Some providers count those tokens separately, which shows as a gap between the counts and the reported total.
    """
    total = _count(reported_total)
    cached = call.cache_read + call.cache_write
    if _is_reasoning_separate(call, missing=total - call.tokens, cached=cached):
        call.output += call.reasoning

    missing = total - call.tokens
    cache_explains_gap = missing > 0 and missing in (cached, call.cache_write)
    if cache_explains_gap and cached <= call.input + missing:
        call.input += missing
    elif cached > call.input:
        call.input += cached
        warn_once("a usage has more cached tokens than input tokens, so both are counted")
    if total > call.tokens:
        call.unexplained = total - call.tokens
        warn_once("the total of a usage exceeds its input and output. The difference counts at the highest price")
    return call


def _is_reasoning_separate(call: CallUsage, *, missing: int, cached: int) -> bool:
    """Return whether the output count leaves reasoning out. ``missing`` tokens appear only in the reported total."""
    if call.reasoning > call.output:
        return True
    if call.reasoning == missing:
        return True
    if cached == missing:  # The cache alone explains the gap.
        return False
    return call.reasoning < missing


# ---- fields ------------------------------------------------------------------------------------------------------

_NO_FIELDS: dict[str, Any] = {}


def _fields(value: Any) -> Fields:
    """Return a function that gets a field of a mapping or an object, or None."""
    if value is None:
        return _NO_FIELDS.get
    if type(value) is dict:
        return value.get
    if _is_plain_model(type(value)):  # type: ignore[arg-type]
        # Asking a pydantic model for a missing attribute takes ten times as long as this.
        extra = value.__pydantic_extra__
        fields: dict[str, Any] = {**vars(value), **extra} if extra else vars(value)
        return fields.get
    return value.get if isinstance(value, Mapping) else lambda name: getattr(value, name, None)


def _get_nested(get: Fields, outer: str, inner: str) -> Any:
    holder = get(outer)
    return None if holder is None else _fields(holder)(inner)


@lru_cache(maxsize=256)
def _is_plain_model(kind: type) -> bool:
    """Return whether a class is a pydantic model whose usage is in stored fields, and not behind properties."""
    computed = any(hasattr(kind, name) for name in ("usage", "prompt_tokens", "input_tokens"))
    return hasattr(kind, "__pydantic_fields__") and hasattr(kind, "model_dump") and not computed


def _entries(values: object) -> Iterator[Fields]:
    return map(_fields, values if isinstance(values, (list, tuple)) else ())


def _count(value: object) -> int:
    """Return a field's value as a count, 0 if it is missing. Raise UnreadableUsage if it is no valid count."""
    if value is None:
        return 0
    if type(value) is not int:
        # Headers and protobuf's JSON have digits as text, and some gateways send 12.0.
        is_text = isinstance(value, str) and value.isdecimal() and len(value) < 20
        if is_text or (isinstance(value, float) and value.is_integer()):
            value = int(value)  # type: ignore[call-overload]
    if not isinstance(value, int) or not 0 <= value <= COUNT_MAX:
        raise UnreadableUsage(f"has a count that is not a whole number from 0 to 10^15: {value!r:.40}")
    return value


def _first(get: Fields, *names: str) -> int:
    """Return the count in the first of these fields that is set and not zero, or 0."""
    for name in names:
        if value := get(name):
            return _count(value)
    return 0


def _sum(get: Fields, *names: str) -> int:
    return sum(_count(get(name)) for name in names)


def _add_unit(call: CallUsage, key: str, count: object) -> None:
    if count:
        call.units[key] = call.units.get(key, 0) + _count(count)


def _to_micros(value: object, micros_per_unit: float) -> float | None:
    """Convert a reported cost to millionths of a dollar. Ignore zero, which gateways report for unknown models."""
    if isinstance(value, str) and re.fullmatch(r"\d{1,20}(\.\d+)?([eE]-\d+)?", value):
        value = float(value)
    if not isinstance(value, (int, float, Decimal)):
        return None
    amount = float(value) * micros_per_unit
    return round(amount, 4) if math.isfinite(amount) and 0 < amount <= COUNT_MAX else None


def _text(value: object) -> str | None:
    return value if isinstance(value, str) else None


def _name(value: object) -> str | None:
    """Return a text or the value of an enum member, in lower case."""
    value = getattr(value, "value", value)
    return value.lower() if isinstance(value, str) else None


def _tier(value: object) -> str | None:
    """Return the name of a service tier, or None for the standard one."""
    if value is None:
        return None
    if isinstance(value, dict):
        value = value.get("type")
    name = _name(value) or ""
    # Google's names have a prefix, as in ON_DEMAND_PRIORITY and SERVICE_TIER_FLEX.
    name = name.removeprefix("on_demand").removeprefix("service_tier").lstrip("_")
    return None if name in ("", "default", "standard", "auto") or name.endswith("unspecified") else name
