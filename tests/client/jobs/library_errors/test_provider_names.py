"""Which of a job's limits belongs to the provider that sent an error."""

from __future__ import annotations

import pytest
from tenure._jobs.library_errors.provider_names import identify_provider


@pytest.mark.parametrize(
    ("url", "module", "limits", "found"),
    [
        ("api.openai.com/v1/responses", "openai", ["model"], "model"),
        ("api.openai.com/v1/responses", "openai", ["db", "model", "openai-tier-2"], "openai-tier-2"),
        ("api.openai.com/v1/responses", "openai", ["db"], None),
        ("api.openai.com/v1/responses", "openai", ["anthropic-models"], None),
        ("api.openai.com/v1/responses", "openai", ["openai-mini", "openai-large"], None),
        ("api.groq.com/openai/v1/chat/completions", "openai", ["openai"], None),
        ("api.groq.com/openai/v1/chat/completions", "openai", ["openai", "groq"], "groq"),
        ("10.0.0.7/v1/chat/completions", "aiohttp", ["vllm"], "vllm"),
        ("gateway/v1/messages", "anthropic", ["claude"], "claude"),
        ("hooks.slack.com/services/T0", "httpx", ["model"], None),
        ("hooks.slack.com/services/T0", "httpx", ["model", "slack"], "slack"),
        ("discord.com/api/channels/1/messages", "httpx", ["model"], None),
        ("", "", ["model"], None),
    ],
)
def test_a_limit_is_found_by_its_name(url: str, module: str, limits: list[str], found: str | None) -> None:
    assert identify_provider(url, [module], []).find_limit(limits) == found
