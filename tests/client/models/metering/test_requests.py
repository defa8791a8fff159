"""The bounds that a metered client reads from a request."""

from __future__ import annotations

import json

import pytest
from hypothesis import given, strategies
from tenure._models.metering.requests import (
    IMAGE_TOKENS,
    MINI_IMAGE_TOKENS,
    TEMPLATE_TOKENS,
    TOOLS_TOKENS,
    Assumptions,
    kind_of,
    read_request,
)

ASSUMED = Assumptions(input=100_000, output=8_000)
CHAT = "/v1/chat/completions"
GEMINI = "/v1beta/models/gemini-2.5-pro:streamGenerateContent"
DATA = "A" * 500_000


def read(body, path=CHAT):
    return read_request(path, json.dumps(body, ensure_ascii=False).encode(), ASSUMED, {"known": 3_000}.get)


@pytest.mark.parametrize(
    ("kind", "paths"),
    [
        ("model", [CHAT, GEMINI, "/v1/responses/", "/v1/responses/compact", "/v1/messages", "/v1/embeddings"]),
        ("model", ["/openai/deployments/files/chat/completions", "/conversations/v1/messages", "/model/a/invoke"]),
        ("free", ["/v1/messages/count_tokens", "/v1/responses/input_tokens", "/v1/models/g:countTokens", "/v1/files"]),
        ("free", ["/v1/responses/r/cancel", "/v1/threads/t/messages", "/v1/chat/completions/c", "/v1/moderations"]),
        ("free", ["/v1/conversations/c/items", "/v1/publishers/anthropic/models/count-tokens:rawPredict"]),
        ("unknown", ["/v1/batches", "/v1/messages/batches", "/v1/audio/speech", "/v1/threads/t/runs"]),
    ],
)
def test_requests_are_classified_by_method_and_path(kind, paths):
    assert {path: kind_of("POST", path) for path in paths} == dict.fromkeys(paths, kind)
    assert {kind_of(method, path) for path in paths for method in ("GET", "DELETE")} == {"free"}


@pytest.mark.parametrize(
    ("body", "path", "model"),
    [
        ({"model": "gpt-5"}, "/openai/deployments/mine/chat/completions", "gpt-5"),
        ({}, "/openai/deployments/mine/chat/completions", "mine"),
        ({}, GEMINI, "gemini-2.5-pro"),
        ({}, "/model/us.anthropic.claude-v1:0/invoke", "us.anthropic.claude-v1:0"),
        ({}, "/model/us.anthropic.claude-v1:0/converse-stream", "us.anthropic.claude-v1:0"),
        ({"model": 5}, CHAT, ""),
    ],
)
def test_model_is_read_from_body_or_path(body, path, model):
    assert read(body, path).model == model


@pytest.mark.parametrize(
    ("body", "output"),
    [
        ({}, 8_000),
        ({"max_tokens": None, "n": 2}, 16_000),
        ({"max_tokens": -1}, 8_000),
        ({"max_completion_tokens": 10, "n": 3}, 30),
        ({"max_output_tokens": 10}, 10),
        ({"inferenceConfig": {"maxTokens": 10}}, 10),
        ({"max_tokens": 10, "prompt": ["a", "b"], "n": 2, "best_of": 3}, 60),
        ({"max_tokens": 10, "prompt": [1, 2, 3]}, 10),
        ({"max_tokens": 10, "prediction": {"content": "12345"}}, 15),
        ({"generationConfig": {"maxOutputTokens": 10, "candidateCount": 2}}, 20),
        ({"generationConfig": {"maxOutputTokens": 10, "thinkingConfig": {"thinking_budget": 90}}}, 100),
    ],
)
def test_output_bound_is_read_from_request(body, output):
    assert read(body).output == output


def test_max_input_tokens_use_byte_count_and_typical_uses_a_quarter():
    body = {"input": "語" * 1_000, "max_output_tokens": 10}
    request = read(body)
    embedding = read(body, "/v1/embeddings")
    assert 3_000 < request.input - TEMPLATE_TOKENS == embedding.input < 3_100 and embedding.output == 0
    assert request.typical == embedding.input // 4 + 10


@pytest.mark.parametrize(
    ("body", "more"),
    [
        ({"tools": [{"type": "function", "parameters": {"type": "image"}}]}, TOOLS_TOKENS),
        ({"tools": [{"name": "f"}, {"functionDeclarations": []}, {"type": "bash_20250124"}]}, TOOLS_TOKENS),
        ({"tools": [{"type": "web_search"}]}, TOOLS_TOKENS + 100_000),
        ({"tools": [{"googleSearch": {}}]}, TOOLS_TOKENS + 100_000),
        ({"messages": [{"content": [{"type": "image_url", "image_url": {"url": DATA}}] * 2}]}, 2 * IMAGE_TOKENS),
        ({"model": "gpt-4o-mini", "input": [{"type": "input_image", "file_id": "f"}]}, MINI_IMAGE_TOKENS),
        ({"contents": [{"parts": [{"inlineData": {"mimeType": "image/png", "data": DATA}}]}]}, IMAGE_TOKENS),
        ({"contents": [{"parts": [{"inlineData": {"mimeType": "text/plain", "data": DATA}}]}]}, len(DATA)),
        ({"contents": [{"parts": [{"fileData": {"fileUri": "u"}}]}]}, 100_000),
        ({"messages": [{"type": "document", "source": {"type": "base64", "data": DATA}}]}, 100_000),
        ({"messages": [{"type": "document", "source": {"type": "text", "data": DATA}}]}, len(DATA)),
        ({"messages": [{"type": "tool_use", "input": {"type": "image", "text": DATA}}]}, len(DATA)),
        ({"previous_response_id": "known"}, 3_000),
        ({"previous_response_id": "other"}, 100_000),
        ({"input": [{"type": "reasoning", "id": "known"}, {"type": "item_reference", "id": "other"}]}, 11_000),
        ({"input": [{"type": "reasoning", "id": "other", "encrypted_content": DATA}]}, len(DATA)),
        ({"conversation": "c"}, 100_000),
        ({"cachedContent": "c"}, 100_000),
        ({"prompt": {"id": "p"}}, 100_000),
        ({"context_management": {"edits": [{"type": "compact_20260112"}]}}, 100_000),
    ],
)
def test_non_text_input_has_a_token_bound(body, more):
    assert 0 < read(body).input - TEMPLATE_TOKENS - more < 200


def test_usage_is_requested_only_for_completion_streams():
    body = {"stream": True, "stream_options": {"include_usage": False, "other": 1}}
    asked = json.loads(read(body).body_with_usage)
    assert asked == {"stream": True, "stream_options": {"include_usage": True, "other": 1}}
    assert (
        read(asked).body_with_usage is read({}).body_with_usage is read(body, "/v1/responses").body_with_usage is None
    )


@pytest.mark.parametrize("content", [b"", b"\xff", b"[1]", b"[" * 100_000])
def test_a_body_that_is_not_a_json_object_counts_by_its_size(content):
    request = read_request(CHAT, content, ASSUMED, {}.get)
    assert (request.input, request.output) == (len(content) + TEMPLATE_TOKENS, 8_000)


KEYS = strategies.sampled_from(["type", "n", "max_tokens", "tools", "prompt", "source", "inlineData", "model", "id"])
VALUES = strategies.recursive(
    strategies.none() | strategies.floats() | strategies.integers() | strategies.sampled_from(["image", "reasoning"]),
    lambda inner: strategies.lists(inner, max_size=2) | strategies.dictionaries(KEYS, inner, max_size=3),
    max_leaves=5,
)


@pytest.mark.gate
@given(strategies.dictionaries(KEYS, VALUES, max_size=4))
def test_a_malformed_request_still_has_a_bound(body):
    request = read(body)
    assert request.input > 0 and 0 < request.output <= 10**15


@pytest.mark.parametrize(("kind", "tokens"), [("image", IMAGE_TOKENS), ("document", ASSUMED.input)])
def test_bedrock_attachments_use_assumed_size(kind, tokens):
    body = {"messages": [{"content": [{kind: {"source": {"bytes": DATA}}}]}]}
    assert tokens < read(body, "/model/a/converse").input < tokens + 1_000


@pytest.mark.parametrize(
    ("path", "body", "names"),
    [
        (CHAT, {"tools": [{"type": "function"}], "model": "user/llama:latest"}, []),
        (CHAT, {"model": "gpt-5-search-api"}, ["the search of model gpt-5-search-api"]),
        (CHAT, {"tools": [{"type": "web_search"}]}, ["the tool web_search"]),
        (CHAT, {"plugins": [{"id": "web"}], "model": "a/b:online"}, ["the plugin web", "the model variant :online"]),
        ("/v1/messages", {"tools": [{"name": "f"}, {"type": "bash_20250124"}, {"type": "web_fetch_20250910"}]}, []),
        ("/v1/responses", {"tools": [{"type": "shell"}, {"type": "mcp"}, {"type": "web_search_2025_08_26"}]}, []),
        (
            "/v1/responses",
            {"tools": [{"type": "shell", "environment": {"type": "container_auto"}}]},
            ["the tool shell"],
        ),
        (GEMINI, {"tools": [{"functionDeclarations": [], "googleSearch": {}, "codeExecution": {}}]}, []),
        (GEMINI, {"tools": [{"googleMaps": {}}]}, ["the tool google_maps"]),
        (
            "/model/m/converse",
            {"toolConfig": {"tools": [{"toolSpec": {}}, {"systemTool": {"name": "g"}}]}},
            ["the tool g"],
        ),
    ],
)
def test_tools_without_a_known_price_are_named(path, body, names):
    assert list(read(body, path).unpriced) == names
