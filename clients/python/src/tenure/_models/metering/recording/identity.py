"""Identifies a model request by what the model gets to see, apart from generated IDs and the system prompt's times."""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from typing import Any, NamedTuple

from tenure._models.loops.prompts import Prompt
from tenure._models.loops.times import list_moments
from tenure._models.metering.requests import as_object, count_choices, parse_json

# Frameworks put the IDs of their traces and sessions here.
LABELS = ("metadata", "prompt_cache_key")
SYSTEM_KEYS = ("system", "instructions", "systemInstruction", "system_instruction")
CONVERSATION_KEYS = ("messages", "input", "contents")
# These lead to the parts of a message, and never into a tool's arguments or result, where an ID is data.
PART_KEYS = ("content", "parts", "tool_calls", "functionCall", "functionResponse", "toolUse", "toolResult")
ID_KEYS = ("id", "call_id", "tool_call_id", "tool_use_id", "toolUseId")
# The ID of a part without any of these refers to content that the provider stores.
CONTENT_KEYS = ("content", "name", "function", "output")


class Identity(NamedTuple):
    digest: str
    dates: str  # a digest of the system prompt's dates, or ""
    is_stream: bool
    is_background: bool = False
    choices: int = 1
    # The system prompt's times, as in loops/times.py.
    clocks: tuple[str, ...] = ()
    moments: tuple[str, ...] = ()


def identify(url: str, content: bytes) -> Identity:
    """Return a request's identity. A body that is no JSON object counts byte for byte."""
    body = as_object(parse_json(content))
    operation = url.rpartition("/")[2].rpartition(":")[2]  # such as converse-stream or streamGenerateContent
    is_stream = body.get("stream") is True or "stream" in operation
    if not body:
        return Identity(_digest([url, content.hex()]), "", is_stream)

    # Remove what differs between attempts. All these edits change ``body`` in place.
    for key in LABELS:
        body.pop(key, None)
    messages = [each for key in CONVERSATION_KEYS for each in _objects(body.get(key))]
    _number_ids(messages, {})
    texts: list[str] = []
    prompts = [(body, key) for key in SYSTEM_KEYS if key in body]
    prompts += [(each, "content") for each in messages if each.get("role") in ("system", "developer")]
    for holder, key in prompts:
        holder[key] = _without_times(holder.get(key), texts)
    dates = [Prompt(each).digest_dates() for each in texts]
    return Identity(
        digest=_digest([url, body]),
        dates=_digest(dates) if any(dates) else "",
        is_stream=is_stream,
        is_background=body.get("background") is True,
        choices=count_choices(body),
        clocks=tuple(clock for each in texts for clock in Prompt(each).list_clocks()),
        moments=tuple(moment for each in texts for moment in list_moments(each)),
    )


def _objects(value: object) -> Iterator[dict[str, Any]]:
    values = value if isinstance(value, list) else [value]
    return (each for each in values if isinstance(each, dict))


def _number_ids(parts: list[dict[str, Any]], numbers: dict[str, int]) -> None:
    """Replace generated IDs by 0, 1, 2 and so on, in place. A tool call and its result still share one number."""
    for part in parts:
        # A part without content keeps its ID, because only the ID identifies what the provider has stored for it.
        has_content = part.get("type") != "reasoning" and any(key in part for key in CONTENT_KEYS)
        for key in ID_KEYS:
            if has_content and isinstance(part.get(key), str):
                part[key] = numbers.setdefault(part[key], len(numbers))
        _number_ids([each for key in PART_KEYS for each in _objects(part.get(key))], numbers)


def _without_times(value: object, texts: list[str]) -> object:
    """Replace each text in ``value`` by a digest that omits times, and collect it in ``texts``."""
    if isinstance(value, str):
        texts.append(value)
        return Prompt(value).digest_whole()
    if isinstance(value, dict):
        return {key: _without_times(value[key], texts) for key in sorted(value)}
    return [_without_times(each, texts) for each in value] if isinstance(value, list) else value


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:32]
