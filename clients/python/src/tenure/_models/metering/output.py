"""Estimates the model tokens of a stream's output, which count if its usage never arrives."""

from __future__ import annotations

import re
from typing import Any

# For a body that cannot be read until it is whole.
BYTES_PER_TOKEN = 3
# Each match stands for a token. Tokenizers keep longer words whole, so this errs on the high side for ordinary text.
TOKEN = re.compile(r"[A-Za-z]{1,5}|[0-9]{1,3}|[^ ]| {2,8}")
# The fields that lead to new output, or hold it, in the events of any provider.
OUTPUT_KEYS = frozenset(
    {"choices", "candidates", "outputs", "delta", "content", "parts", "reasoningContent"}
    | {"tool_calls", "function", "function_call", "functionCall", "toolUse"}
    | {"text", "thinking", "reasoning", "reasoning_content", "refusal", "generation", "outputText", "completion"}
    | {"arguments", "args", "input", "partial_json"}
)


def estimate_output(event: dict[str, Any]) -> int:
    """Return the model tokens of the text, the reasoning and the tools' arguments that an event adds."""
    if str(event.get("type")).endswith(".done"):  # OpenAI repeats the whole text.
        return 0
    tokens = 0
    pending: list[object] = [event]
    for value in pending:
        if isinstance(value, dict):
            # Gemini sends a tool's arguments as an object.
            pending += [str(value[key]) if key == "args" else value[key] for key in OUTPUT_KEYS.intersection(value)]
        elif isinstance(value, list):
            pending += value
        elif isinstance(value, str) and value:
            tokens += len(TOKEN.findall(value)) or 1
    return tokens
