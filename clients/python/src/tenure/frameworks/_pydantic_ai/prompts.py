"""The system prompt of a turn, and the parts of it that are built inside the run."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pydantic_ai as ai

from tenure._models.loops.prompts import Prompt

# A request does not tell an agent's own texts from those of `override` or of a system prompt's function. If a version
# lacks one of these attributes, its texts count as built, which is the safe side.
CONSTANTS = ("_system_prompts", "_instructions", "_cap_instructions")


def list_contents(messages: list[ai.ModelMessage], kind: Any) -> list[Any]:
    return [part.content for message in messages for part in message.parts if isinstance(part, kind)]


def read_prompt(agent: ai.Agent, is_agent_new: bool, messages: list[ai.ModelMessage]) -> Prompt:
    """Return a turn's prompt. Its built part is the text that remains after removing the agent's constant texts."""
    texts = [*list_contents(messages, ai.SystemPromptPart), getattr(messages[-1], "instructions", None)]
    text = "\n".join(filter(None, texts))

    # Remove the longest constants first, and only as whole lines, so that none is cut out of another text.
    built = f"\n{text}\n"
    for constant in sorted(_find_constants(agent), key=len, reverse=True):
        # Instructions are stripped, and system prompts are not.
        lines = f"\n{constant}\n" if constant in texts else f"\n{constant.strip()}\n"
        built = built.replace(lines, "\n", 1)
    built_lines = [line for line in built.splitlines() if line]
    return Prompt(text, "\n".join(built_lines), is_agent_new)


def _find_constants(agent: ai.Agent) -> Iterator[str]:
    """Yield the system prompts and instructions that the agent has as plain text, and not as functions."""
    for name in CONSTANTS:
        for each in getattr(agent, name, None) or ():
            # An entry is a text or a function, which pydantic-ai may have wrapped in up to two objects.
            instruction = getattr(each, "instruction", each)
            text = getattr(instruction, "content", instruction)
            if isinstance(text, str):
                yield text
