"""Finds the state that capabilities share with tools. pydantic-ai gives each tool call its own copy of it."""

from __future__ import annotations

import functools
import inspect
from contextlib import suppress

import pydantic_ai as ai
from pydantic_ai import capabilities


def find_capability_state(ctx: ai.RunContext) -> dict[str, object]:
    """Return this tool call's copies of the capabilities' state, by names that are equal in every attempt."""
    found = {}
    for capability in ctx.capabilities.values():
        cls: type = type(capability)
        for owner, name in _list_copied_state(cls):
            with suppress(ai.UserError):  # The tool cannot read it either.
                found[f"{capability.id or owner}.{name}"] = getattr(capability, name)(ctx)
    return found


@functools.lru_cache(maxsize=1_024)
def _list_copied_state(cls: type) -> tuple[tuple[str, str], ...]:
    """Return the names of the declaring class and of the attribute, for each state of which tools get a copy."""
    # A capability declares its state in class attributes of this type. In versions without it, () matches nothing.
    declaration = getattr(capabilities, "CapabilityState", ())
    found = []
    for owner in inspect.getmro(cls):
        for name, each in vars(owner).items():
            if isinstance(each, declaration) and each.tool_access == "copy":
                found.append((owner.__name__, name))
    return tuple(found)
