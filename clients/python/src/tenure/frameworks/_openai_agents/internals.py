"""Reads facts that the SDK does not publish. Each answer is the safe one if a version lacks the attribute."""

from __future__ import annotations

import inspect
from typing import Any

import agents
from agents.tool import get_function_tool_origin


def find_inner_agent(tool: Any) -> Any:
    """Return the agent behind ``as_tool()`` if that agent inherits the run's configuration, or else None."""
    agent = getattr(tool, "_agent_instance", None)
    if agent is None:
        return None
    # Find the ``run_config`` that was passed to ``as_tool()``. Versions of the SDK keep it in different places.
    try:
        if hasattr(tool, "_resolve_agent_tool_run_config"):
            own_config = tool._resolve_agent_tool_run_config(None)
        else:
            own_config = inspect.getclosurevars(tool.on_invoke_tool._invoke_tool_impl).nonlocals["run_config"]
    except (AttributeError, KeyError, TypeError):
        return None
    return agent if own_config is None else None


def find_handoff_target(handoff: Any) -> Any:
    """Return the agent that was passed to ``handoff()``, or None if the handoff has no reference to an agent."""
    return _dereference(handoff, "_agent_ref")


def is_mcp_tool(tool: Any) -> bool:
    origin = get_function_tool_origin(tool)
    return origin is not None and origin.type == agents.ToolOriginType.MCP


def list_mcp_servers(tool: Any, agent: Any) -> list[Any]:
    """Return the servers that a tool may come from."""
    if not is_mcp_tool(tool):
        return []
    if (server := _dereference(tool, "_mcp_server_ref")) is not None:
        return [server]
    # The tool has no reference to its server. Go by the server's name, and if none matches, it may be any of them.
    name = get_function_tool_origin(tool).mcp_server_name
    with_same_name = [each for each in agent.mcp_servers if each.name == name]
    return with_same_name or list(agent.mcp_servers)


def _dereference(owner: object, name: str) -> Any:
    """Return the target of the weak reference in an attribute, or None."""
    reference = getattr(owner, name, None)
    return reference() if callable(reference) else None
