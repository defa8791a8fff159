"""Reads an HTTP request to a model provider: whether it costs money, and the most model tokens that it can use.

No tokenizer makes more than one token of a byte, so the size of the text bounds the input. Content that the request
only refers to has no size here, and counts as a configured assumption.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any, Literal

from tenure._models.metering.fees import unpriced_in_request

# Model tokens that a provider adds: its chat template, and its instructions for calling tools.
TEMPLATE_TOKENS = 100
TOOLS_TOKENS = 1_000
# Providers scale an image down to a fixed number of tiles. gpt-4o-mini bills 33 times as many tokens for a tile.
IMAGE_TOKENS = 12_000
MINI_IMAGE_TOKENS = 50_000
# Rate limits count typical sizes, as the providers do. An upper bound would waste three quarters of a limit.
TYPICAL_BYTES_PER_TOKEN = 4
TYPICAL_IMAGE_TOKENS = 1_000
# Larger numbers in a request are cut to this, so that their product is still a valid amount.
NUMBER_MAX = 10**7

FREE_PATHS = re.compile(
    r"(/count[_-]tokens(:rawPredict)?|:countTokens|:computeTokens|/input_tokens|/(de)?tokenize|/moderations"
    r"|[/:]cancel|/token|/threads/[^/]+/messages|/chat/completions/[^/]+)$"
)
STORAGE_PATHS = re.compile(r"/(files|uploads|conversations|vector_stores)(/|$)")
EMBEDDING_PATHS = re.compile(r"(/embeddings|:embedContent|:batchEmbedContents)$")
GENERATION_PATHS = re.compile(
    r"(/completions|/responses|/responses/compact|/messages|/interactions|/invoke|/invoke-with-response-stream"
    r"|/converse|/converse-stream|:generateContent|:streamGenerateContent|:rawPredict|:streamRawPredict)$"
)
STORED_RESPONSE = re.compile(r"/(?:responses|interactions)/([^/:]+)([/:]cancel)?/?$")
MODEL_IN_PATH = re.compile(r"/models/([^/:]+):|/model/(.+)/[^/]+$|/deployments/([^/]+)/")

IMAGE_TYPES = ("image", "image_url", "input_image", "computer_screenshot")
FILE_TYPES = ("file", "input_file", "document", "input_audio", "audio", "audio_url", "video", "video_url")
BEDROCK_MEDIA_KEYS = ("image", "document", "video", "audio")
MEDIA_KEYS = ("inlineData", "inline_data", "fileData", "file_data")
# Fields that make the provider add input that it stores or fetches.
CONTEXT_KEYS = ("conversation", "cachedContent", "cached_content", "web_search_options", "mcp_servers", "container")
# Tools that the caller runs. The provider runs all others itself, and adds their results to the input.
CALLER_TOOLS = re.compile(r"function|custom|namespace|local_shell|apply_patch|computer|bash|text_editor|memory")
CONFIG_KEYS = ("generationConfig", "generation_config", "inferenceConfig")
PLAIN_TIERS = re.compile(r"none|auto|default|standard|on_demand|flex|unspecified")
FUNCTION_KEYS = {"functionDeclarations", "function_declarations"}
# The values of these keys are the caller's own JSON, in which "type": "image" does not mean an image.
SCHEMA_KEYS = ("tools", "toolConfig", "toolUse", "functions", "response_format", "args", "response")

Kind = Literal["free", "model", "unknown"]


@dataclass(frozen=True, slots=True)
class Assumptions:
    """The model tokens to assume for input that the request does not contain, and for output without a maximum."""

    input: int
    output: int


@dataclass(frozen=True, slots=True)
class ModelRequest:
    """The facts about one paid request. ``input`` and ``output`` are upper bounds in model tokens."""

    model: str
    input: int
    output: int
    # The model tokens to take from a rate limit.
    typical: int
    # The number of alternative answers.
    choices: int
    # The body to send instead, if the stream would otherwise not report its usage.
    body_with_usage: bytes | None
    # The name in the request, if the client maps it to ``model``.
    alias: str | None = None
    # The tools that the provider runs, with only their type and model.
    hosted: tuple[dict[str, str], ...] = ()
    # The tools and options whose fees are counted only if the response reports its cost.
    unpriced: tuple[str, ...] = ()
    # The requested service tier, if it may cost more than the standard one.
    tier: str | None = None
    background: bool = False
    # True if ``output`` is only assumed, because the request states no maximum.
    is_unbounded: bool = False


def kind_of(method: str, path: str) -> Kind:
    """Return whether a request is free, calls a model, or has a cost that cannot be read from it."""
    path = path.rstrip("/")
    if method != "POST" or FREE_PATHS.search(path):
        return "free"
    if GENERATION_PATHS.search(path) or EMBEDDING_PATHS.search(path):
        return "model"
    return "free" if STORAGE_PATHS.search(path) else "unknown"


def fetched_id(method: str, path: str) -> str | None:
    """Return the ID of the stored response that a request retrieves or cancels, or None."""
    found = STORED_RESPONSE.search(path)
    if not found:
        return None
    response_id, cancel = found.groups()
    expected_method = "POST" if cancel else "GET"
    return response_id if method == expected_method else None


def read_request(
    path: str,
    content: bytes,
    assumed: Assumptions,
    size_of: Callable[[str], int | None],
    models: Mapping[str, str] | None = None,
) -> ModelRequest:
    """Bound a model request. ``size_of`` returns the model tokens that an ID stands for, if they are known."""
    path = path.rstrip("/")
    body = as_object(parse_json(content))
    model, alias = _find_model(path, body, models or {})
    most, typical = _measure_input(body, len(content), model, assumed, size_of)
    if EMBEDDING_PATHS.search(path):
        return ModelRequest(model, input=most, output=0, typical=typical, choices=0, body_with_usage=None, alias=alias)

    most += TEMPLATE_TOKENS
    if any(map(body.get, ("tools", "functions", "toolConfig"))):
        most += TOOLS_TOKENS

    choices = count_choices(body)
    output_max, stated_output = _measure_output(body, choices, assumed)
    tier = str(body.get("service_tier") or body.get("serviceTier")).lower()
    return ModelRequest(
        model,
        input=most,
        output=output_max,
        typical=typical + stated_output,
        choices=choices,
        body_with_usage=_ask_for_usage(path, body),
        alias=alias,
        hosted=tuple(map(_summarize_tool, _list_hosted_tools(body))),
        unpriced=tuple(unpriced_in_request(path, body)),
        tier=None if PLAIN_TIERS.search(tier) else tier,
        background=body.get("background") is True,
        is_unbounded=not stated_output,
    )


def _find_model(path: str, body: dict[str, Any], models: Mapping[str, str]) -> tuple[str, str | None]:
    """Return a request's model, and its alias if ``models`` maps one to that model."""
    candidates = [body.get("model")]
    if in_path := MODEL_IN_PATH.search(path):
        candidates += in_path.groups()  # Only one of them is not None.
    names = [name.removeprefix("models/") for name in candidates if isinstance(name, str)]
    # Azure ignores the body's model if the URL names a deployment.
    for name in reversed(names):
        if name in models:
            return models[name], name
    model = names[0] if names else ""
    return model, None


def _measure_input(
    body: dict[str, Any], size_bytes: int, model: str, assumed: Assumptions, size_of: Callable[[str], int | None]
) -> tuple[int, int]:
    """Return the highest and the typical number of input tokens for a body of this size."""
    images = 0
    stored_tokens = 0  # the tokens of earlier responses whose size is known
    # The assumed tokens of content that the request only refers to.
    unseen_tokens = assumed.input if _has_unseen_context(body) else 0
    for kind, part in _attachments(body):
        if kind == "item":  # the output of an earlier response
            if known := size_of(str(part.get("id"))):
                stored_tokens += known
            else:
                unseen_tokens += assumed.output
            continue
        # Images and files are not billed by their bytes, so a fixed number of tokens replaces their size.
        size_bytes -= sum(len(each) for each in _strings(part))
        if kind == "image":
            images += 1
        else:
            unseen_tokens += assumed.input
    previous = body.get("previous_response_id") or body.get("previous_interaction_id")
    if isinstance(previous, str):
        if known := size_of(previous):
            stored_tokens += known
        else:
            unseen_tokens += assumed.input
    size_bytes = max(size_bytes, 0)
    tokens_per_image = MINI_IMAGE_TOKENS if "gpt-4o-mini" in model else IMAGE_TOKENS
    most = size_bytes + stored_tokens + unseen_tokens + images * tokens_per_image
    typical = size_bytes // TYPICAL_BYTES_PER_TOKEN + stored_tokens + images * TYPICAL_IMAGE_TOKENS
    return most, typical


def _measure_output(body: dict[str, Any], choices: int, assumed: Assumptions) -> tuple[int, int]:
    """Return the highest number of output tokens, and the maximum that the request states, or 0 without one."""
    config = _object(body, *CONFIG_KEYS)
    # With ``best_of``, a provider generates and bills more answers than it returns.
    answers = min(max(choices, _number(body, "best_of") * _count_prompts(body)), NUMBER_MAX)
    stated = _number(body, "max_completion_tokens", "max_output_tokens", "max_tokens")
    stated = stated or _number(config, "maxOutputTokens", "max_output_tokens", "maxTokens")

    # Gemini can think beyond the maximum output. Rejected tokens of a predicted output are billed as output.
    thinking = _number(_object(config, "thinkingConfig", "thinking_config"), "thinkingBudget", "thinking_budget")
    predicted = sum(len(each.encode(errors="replace")) for each in _strings(body.get("prediction")))
    per_answer = (stated or assumed.output) + thinking + predicted
    return answers * per_answer, answers * stated


def _summarize_tool(tool: dict[str, Any]) -> dict[str, str]:
    return {key: str(tool[key]) for key in ("type", "model") if tool.get(key)}


def count_choices(body: dict[str, Any]) -> int:
    """Return the number of answers that a request asks for, over all its prompts."""
    candidates = _number(_object(body, *CONFIG_KEYS), "candidateCount", "candidate_count")
    return (_number(body, "n") or candidates or 1) * _count_prompts(body)


def parse_json(content: bytes | bytearray) -> Any:
    """Return the value of a JSON document, or None if it is malformed."""
    try:
        return json.loads(content)
    except (ValueError, RecursionError):
        return None


def as_object(value: object) -> dict[str, Any]:
    return value if isinstance(value, dict) else {}


def _object(holder: dict[str, Any], *names: str) -> dict[str, Any]:
    """Return the first of these fields that holds a JSON object, or an empty one."""
    return next((holder[name] for name in names if isinstance(holder.get(name), dict)), {})


def _number(holder: dict[str, Any], *names: str) -> int:
    """Return the largest positive number among the fields, or 0."""
    values = [value for value in map(holder.get, names) if isinstance(value, (int, float)) and value > 0]
    return int(min(max(values, default=0), NUMBER_MAX))


def _count_prompts(body: dict[str, Any]) -> int:
    """Return the number of prompts of a text completion. A list of numbers is one prompt, given as tokens."""
    prompt = body.get("prompt")
    if not isinstance(prompt, list) or not prompt:
        return 1
    return 1 if isinstance(prompt[0], int) else len(prompt)


def _has_unseen_context(body: dict[str, Any]) -> bool:
    """Return whether the provider may add input that the request does not contain."""
    stored_prompt = isinstance(body.get("prompt"), dict)
    hosted = bool(_list_hosted_tools(body))
    # A compaction is a further model call, whose summary is billed as output and then as input.
    compacts = any(each.startswith("compact") for each in _strings(body.get("context_management")))
    return stored_prompt or hosted or compacts or any(body.get(key) is not None for key in CONTEXT_KEYS)


def _list_hosted_tools(body: dict[str, Any]) -> list[dict[str, Any]]:
    tools = body.get("tools")
    if not isinstance(tools, list):
        return []
    return [tool for tool in tools if isinstance(tool, dict) and _is_hosted(tool)]


def _is_hosted(tool: dict[str, Any]) -> bool:
    """Return whether the provider runs a tool itself."""
    kind = tool.get("type")
    if isinstance(kind, str):
        return not CALLER_TOOLS.match(kind)
    # Without a type, the caller's functions have a name (Anthropic) or only declarations (Gemini).
    is_callers_function = "name" in tool or tool.keys() <= FUNCTION_KEYS
    return not is_callers_function


def _attachments(body: dict[str, Any]) -> Iterator[tuple[str, dict[str, Any]]]:
    """Yield each "image", "file" and stored "item" of the request, with the part of the body that describes it."""
    pending: list[Any] = [body]
    while pending:
        value = pending.pop()
        if isinstance(value, list):
            pending += value
        elif isinstance(value, dict):
            kind = value.get("type")
            media = _object(value, *MEDIA_KEYS)
            bedrock_media = _object(value, *BEDROCK_MEDIA_KEYS)
            is_text = _object(value, "source").get("type") in ("text", "content")
            if media:  # Gemini
                mime = str(media.get("mimeType") or media.get("mime_type"))
                # Inline text is already bounded by the size of the body.
                is_inline_text = mime.startswith("text/") and "data" in media
                if not is_inline_text:
                    yield ("image" if mime.startswith("image/") else "file"), media
            elif "source" in bedrock_media:
                yield ("image" if "image" in value else "file"), bedrock_media
            elif kind == "item_reference" or (kind == "reasoning" and not value.get("encrypted_content")):
                yield "item", value  # The provider has stored the content, and the request has only its ID.
            elif kind in IMAGE_TYPES:
                yield "image", value
            elif kind in FILE_TYPES and not is_text:
                yield "file", value
            elif kind != "tool_use":  # A tool's arguments and schemas are text, even if they look like attachments.
                pending += [each for key, each in value.items() if key not in SCHEMA_KEYS]


def _strings(value: object) -> Iterator[str]:
    """Yield all texts in a JSON value, at any depth, without the keys."""
    pending = [value]
    while pending:
        value = pending.pop()
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            pending += value.values()
        elif isinstance(value, list):
            pending += value


def _ask_for_usage(path: str, body: dict[str, Any]) -> bytes | None:
    """Return a body that makes a completion stream report its usage, or None if no change is needed."""
    options = _object(body, "stream_options")
    is_completion_stream = path.endswith("/completions") and body.get("stream") is True
    if not is_completion_stream or options.get("include_usage"):
        return None
    return json.dumps({**body, "stream_options": {**options, "include_usage": True}}, separators=(",", ":")).encode()
