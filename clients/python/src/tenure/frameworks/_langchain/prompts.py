"""Splits the system prompt of a model call into the agent's constant part and the input of this loop."""

from __future__ import annotations

import inspect
from typing import Any

from langgraph.config import get_config

from tenure._base.runtime.drivers import Driver
from tenure._inspection.identity.graph_arguments import has_throwaway_thread
from tenure._models.loops.loop import Loop
from tenure._models.loops.prompts import Prompt


class _ThreadPrompt(Prompt):
    """A prompt whose key always includes the LangGraph thread's ID, even if that ID does not count as input."""

    keyed_text: str

    def digest_for_key(self) -> str:
        return Prompt(self.keyed_text).digest_for_key()


async def describe_prompt(loop: Loop, driver: Driver, request: Any, agent: Any, *, is_agent_new: bool) -> Prompt:
    """Return a model call's prompt: its system prompt, the conversation's system messages and the thread's ID."""
    config = get_config()
    system = str(request.system_prompt or "")
    thread = str(config["configurable"].get("thread_id", ""))
    # Drop duplicates, because a checkpointer may have stored the same message in an earlier attempt.
    instructions = "\n".join(dict.fromkeys(each.text for each in request.messages if _is_instruction(each)))
    # Release 0.4.0 left system messages out of the prompt. Do the same to continue a loop that it has recorded.
    if instructions and await loop.is_recorded_without_input(driver, Prompt(f"{system} {thread}")):
        instructions = ""

    # The ID of a throwaway thread is new in each attempt, so it is no input. Only the loop's key includes it.
    lasting_thread = "" if has_throwaway_thread(config) else thread
    added = system.replace(_find_constant(agent), "", 1)  # the part that was built inside the run
    prompt = _ThreadPrompt(
        text=f"{system}{instructions} {lasting_thread}",
        built=f"{added}{instructions} {lasting_thread}".strip(),
        is_agent_new=is_agent_new,
    )
    prompt.keyed_text = f"{system}{instructions} {thread}"
    return prompt


def _is_instruction(message: Any) -> bool:
    """Return whether a message is a system message of the application, and not one that LangChain has added."""
    is_system = getattr(message, "role", message.type) in ("system", "developer")
    return is_system and "lc_source" not in message.additional_kwargs


def _find_constant(agent: Any) -> str:
    """Return the system prompt that was passed to `create_agent`. Only the closure of the model's node has it.

    Return "" if the prompt cannot be found. A model call's whole prompt then counts as input.
    """
    try:
        variables = inspect.getclosurevars(agent.nodes["model"].bound.func).nonlocals
    except (AttributeError, KeyError, TypeError, ValueError):
        return ""
    prompt = variables.get("system_message") or variables.get("system_prompt") or ""
    return str(getattr(prompt, "text", prompt))
