"""Finds the state that capabilities share with tools. pydantic-ai gives each tool call its own copy of it."""

from __future__ import annotations

import inspect
from contextlib import suppress

import pydantic_ai as ai
from pydantic_ai import capabilities

__all__ = ["find_capability_state"]


def find_capability_state(ctx: ai.RunContext) -> dict[str, object]:
    """Return this tool call's copies of the capabilities' state, by names that are equal in every attempt."""
    # A capability declares its state in class attributes of this type. In versions without it, () matches nothing.
    declaration = getattr(capabilities, "CapabilityState", ())
    found = {}
    for capability in ctx.capabilities.values():
        for owner in inspect.getmro(type(capability)):
            for name, each in vars(owner).items():
                if isinstance(each, declaration) and each.tool_access == "copy":
                    with suppress(ai.UserError):  # The tool cannot read it either.
                        found[f"{capability.id or owner.__name__}.{name}"] = getattr(capability, name)(ctx)
    return found
