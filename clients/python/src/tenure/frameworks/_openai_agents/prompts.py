"""The system prompt of a turn, and the parts of it that are built inside the run."""

from __future__ import annotations

import json
from contextlib import suppress
from typing import Any

from tenure._models.loops.loop import Loop
from tenure._models.loops.prompts import Prompt


def list_contents(items: object, *roles: str) -> list[Any]:
    if not isinstance(items, list):
        return []
    return [each.get("content") for each in items if isinstance(each, dict) and each.get("role") in roles]


def read_prompt(loop: Loop, agent: Any, instructions: str | None, template: object, items: object) -> Prompt:
    """Return a turn's prompt. Whatever differs from the agent's constant attributes counts as built in the run."""
    messages = list_contents(items, "system", "developer")
    built = [
        None if instructions == agent.instructions else instructions,
        template if callable(agent.prompt) else None,
        messages,
    ]
    text = json.dumps([instructions, template, messages], default=str)
    # A handler can also assign a new prompt to an old agent.
    is_new = not all(loop.predates(each) for each in (agent, agent.instructions, agent.prompt) if each)
    return Prompt(text, json.dumps(built, default=str) if any(built) else "", is_new)


async def preview_prompt(loop: Loop, agent: Any, context: Any, items: object) -> Prompt:
    """Build the first turn's prompt ahead of the SDK."""
    instructions = None
    template = None
    with suppress(Exception):  # A function may rely on a hook that has not run yet. The SDK calls it again.
        instructions = await agent.get_system_prompt(context)
        template = await agent.get_prompt(context)
    return read_prompt(loop, agent, instructions, template, items)
