"""Reduces the arguments of a graph's node to what is the same in every attempt.

Rules
  * A UUID as the ID of a message or of a content block is generated, and does not count. Any other ID does.
  * The same goes for the ID of a thread, unless a checkpointer keeps that thread beyond the process.
  * A config and a runtime count by the data that the application has put there. A store and a writer do not count.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Mapping
from contextlib import suppress
from types import FunctionType
from typing import Any

from tenure._inspection.codec import codec
from tenure._inspection.codec.loaded_classes import derives, find_loaded
from tenure._inspection.codec.object_state import by_class, holds_access
from tenure._inspection.databases.lazy_values import may_load
from tenure._inspection.identity.arguments import digest, fields_of
from tenure._inspection.identity.instances import plain_data, public_attributes
from tenure._inspection.identity.parts import DESCEND, has_part, replace_parts
from tenure._inspection.identity.plain_values import plain_values

# The entry of a node's config that writes to the graph's channels.
SEND = "__pregel_send"
MESSAGES = "langchain_core.messages.base"
# The configurable values that are LangGraph's own, or may be new in every attempt.
IGNORED = ("_", "thread_id", "checkpoint_", "run_id")
_GENERATED = re.compile(r"(lc_)?(run-+)?[0-9a-f]{8}(-?[0-9a-f]{4}){3}-?[0-9a-f]{12}(-\d+)?")


def has_graph_parts(value: object) -> bool:
    """Return whether a value may contain a message, or an object that LangGraph passes in."""
    return MESSAGES in sys.modules and has_part(value, is_graph_part, key="configurable")


def is_graph_part(value: object) -> bool:
    # Reading a lazy dict to see whether it is a config would load it.
    return is_message(value) or is_runtime(value) or (not may_load(value) and is_injected(value))


def is_generated(identifier: object) -> bool:
    return _GENERATED.fullmatch(str(identifier)) is not None


def is_message(value: object) -> bool:
    return _is_message_class(type(value))


@by_class
def _is_message_class(cls: type) -> bool:
    return derives(cls, MESSAGES, "BaseMessage")


def is_runtime(value: object) -> bool:
    cls = type(value)
    return cls.__name__ in ("Runtime", "ToolRuntime") and cls.__module__.startswith(("langgraph.", "langchain."))


def is_injected(value: object) -> bool:
    """Return whether a value is a node's config, store or stream writer."""
    if type(value) is FunctionType:
        return str(value.__module__).startswith("langgraph.") and "writer" in value.__qualname__
    return _is_config(value) or derives(type(value), "langgraph.store.base", "BaseStore")


def _is_config(value: Any) -> bool:
    configurable = value.get("configurable") if issubclass(type(value), dict) else None
    return isinstance(configurable, dict) and SEND in configurable


def list_configured(config: Mapping[str, Any]) -> dict[str, Any]:
    """Return the values that the application has passed in a config."""
    return {name: each for name, each in config.get("configurable", {}).items() if not name.startswith(IGNORED)}


def has_throwaway_thread(config: Mapping[str, Any]) -> bool:
    """Return whether a graph's thread has a generated ID, and no checkpointer keeps it beyond this process."""
    configurable = config.get("configurable", {})
    saver = configurable.get("__pregel_checkpointer")
    is_kept = saver is not None and not derives(type(saver), "langgraph.checkpoint.memory", "InMemorySaver")
    return is_generated(configurable.get("thread_id")) and not is_kept


def list_threads(arguments: list[Any]) -> list[str]:
    """Return the IDs of the threads that a function can read from its arguments."""
    configs: list[Any] = [getattr(each, "config", None) if is_runtime(each) else each for each in arguments]
    return [str(each["configurable"].get("thread_id")) for each in configs if _is_config(each)]


def stabilize(value: Any) -> Any:
    """Return a value without the parts that differ between attempts, or the value itself if it has none."""
    return replace_parts(value, _stabilize_part, skips_scalars=True) if has_graph_parts(value) else value


def _stabilize_part(value: Any) -> Any:
    """Return a stable replacement for a message or an object of LangGraph, or DESCEND to check a value's parts."""
    if may_load(value) or isinstance(value, str | int | float | None):
        return value
    if is_message(value):
        changes = blank_generated_ids(value.id, value.content)
        return value.model_copy(update=changes) if changes else value
    if _is_config(value):
        return _data_in(split_injected(value))
    if is_runtime(value):
        parts = {name: stabilize(getattr(value, name, None)) for name in ("config", "state")}
        context = _data_in(value.context)
        others = {name: _data_in(each) for name, each in parts.items() if each}
        return {"context": context, **others}
    # Any other object that LangGraph passes in, such as a store, becomes a constant, and so does not count.
    return "LangGraph" if is_injected(value) else DESCEND


def split_injected(value: Any) -> dict[str, Any] | None:
    """Return all that the application has put into a config or a runtime, and None for a store or a writer."""
    if _is_config(value):
        thread = None if has_throwaway_thread(value) else value["configurable"].get("thread_id")
        return list_configured(value) | {"thread_id": thread}
    return {name: getattr(value, name, None) for name in ("context", "config", "state")} if is_runtime(value) else None


def blank_generated_ids(identifier: object, content: object) -> dict[str, object]:
    """Return those of a message's two fields that have generated IDs, without them."""
    changes: dict[str, object] = {"id": None} if is_generated(identifier) else {}
    if isinstance(content, list) and any(map(_is_generated_block, content)):
        changes["content"] = [each | {"id": None} if _is_generated_block(each) else each for each in content]
    return changes


def _is_generated_block(block: object) -> bool:
    return isinstance(block, dict) and is_generated(block.get("id"))


def _data_in(holder: object) -> dict[Any, object]:
    """Return the fields of a context: plain data in full, and any other object reduced to its names and IDs."""
    fields = stabilize(dict(holder) if isinstance(holder, Mapping) else public_attributes(holder))
    names = plain_values(fields)
    reduced_fields = plain_data(names) if isinstance(names, dict) else {}
    plain_fields = plain_data(fields)
    return reduced_fields | plain_fields


def describe_objects(arguments: Any) -> Any:
    """Replace the arguments that `digest` rejects with descriptions, but only inside a graph's node.

    A node cannot choose what the graph's state holds.
    """
    config = find_loaded("langchain_core.runnables.config", "var_child_runnable_config")
    is_in_node = config is not None and _is_config(config.get())
    return replace_parts(arguments, _describe_object) if is_in_node else arguments


def _describe_object(value: Any) -> Any:
    """Return a replacement that `digest` accepts, or DESCEND to have the value's parts replaced one by one."""
    if isinstance(value, list | tuple | dict):
        return DESCEND
    if type(value) is str:
        return value
    with suppress(TypeError, ValueError, RecursionError):
        # This raises for a value that cannot be compared as it is.
        digest(value)
        return value
    # A client or a chat model counts by its class, and by the names and IDs among its attributes.
    if holds_access(value) or derives(type(value), "langchain_core.runnables.base", "Runnable"):
        return [type(value).__name__, plain_values({"object": value})]
    # Any other object that declares no fields counts by its stored form.
    if fields_of(value) is None:
        with suppress(TypeError, ValueError):
            return codec.encode(value, database_objects=False)
    return DESCEND
