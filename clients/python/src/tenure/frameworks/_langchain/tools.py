"""Decides which tools are safe to run again. One that is not recognized stays an effect."""

from __future__ import annotations

import inspect
from typing import Any

from langchain_core.tools import BaseTool

from tenure._base.runtime.drivers import IN_LOOP, Driver
from tenure._inspection.codec.loaded_classes import find_loaded
from tenure._inspection.identity.arguments import captured_by
from tenure._models.loops.tools import Kind, kind_of

FILE_READERS = ("ls", "read_file", "glob", "grep")
FILE_WRITERS = ("write_file", "edit_file", "delete")


def find_kind(tool: Any, arguments: dict[str, Any], driver: Driver, *, one_write: bool) -> Kind:
    function = find_function(tool, driver)
    read_only = _is_declared_safe(tool) or _is_known_safe(tool, function, arguments)
    return kind_of(function, read_only=read_only, one_write=one_write)


def find_function(tool: Any, driver: Driver) -> Any:
    """Return the function that does a tool's work, skipping the defaults that it inherits from `BaseTool`."""
    names = ("coroutine", "func", "_arun", "_run") if driver is IN_LOOP else ("func", "_run")
    for name in names:
        function = getattr(tool, name, None)
        if function and inspect.getmodule(function) != inspect.getmodule(BaseTool):
            return function
    return None


def is_delegation(tool: Any) -> bool:
    """Return whether a tool is the one with which deepagents starts a sub-agent."""
    return _module_of(getattr(tool, "func", None)) == "deepagents.middleware.subagents"


def _is_declared_safe(tool: Any) -> bool:
    """Return whether a tool's metadata marks it as read-only, or as a handoff to another agent."""
    metadata = getattr(tool, "metadata", None) or {}
    hints = metadata | metadata.get("mcp", {}).get("tool", {}).get("annotations", {})
    reads = hints.get("readOnlyHint") is True or hints.get("read_only_hint") is True
    return reads or "__handoff_destination" in metadata


def _is_known_safe(tool: Any, function: Any, arguments: dict[str, Any]) -> bool:
    """Return whether a built-in tool only reads, changes the graph's state, or runs an agent with the middleware."""
    module = _module_of(function)
    if module == "langchain_core.tools.convert":  # agent.as_tool()
        return any(map(_has_middleware, captured_by(function)))
    if is_delegation(tool):
        name = str(arguments.get("subagent_type"))
        return any(_has_middleware(each.get(name)) for each in captured_by(function) if isinstance(each, dict))
    if module == "deepagents.middleware.filesystem":
        backends = [type(getattr(each, "backend", None)) for each in captured_by(function)]
        # That backend keeps its files in the graph's state, so a write has no outside effect.
        is_in_state = find_loaded("deepagents.backends.state", "StateBackend") in backends
        return tool.name in FILE_READERS or (tool.name in FILE_WRITERS and is_in_state)
    return module == "langchain.agents.middleware.todo"


def _has_middleware(agent: object) -> bool:
    """Return whether a compiled graph has TenureMiddleware, which adds this channel."""
    return "tenure_marker" in getattr(agent, "channels", ())


def _module_of(function: object) -> str:
    """Return the name of the module that defines a function's code.

    ``__module__`` would not do: a user's wrapper copies it from a safe built-in tool, but may have effects of its own.
    """
    return str(getattr(function, "__globals__", {}).get("__name__"))
