"""Keeps a stored result's references to the messages among the call's arguments, whose IDs are new in every attempt.

LangGraph merges messages by their IDs. With an old ID, a node that returns the conversation would double it, and one
that removes a message would fail. So such an ID is stored together with the position of its message.
"""

from __future__ import annotations

import functools
import inspect
from collections.abc import Callable
from typing import Any

from tenure._inspection.databases.lazy_values import may_load
from tenure._inspection.identity.graph_arguments import (
    has_graph_parts,
    is_generated,
    is_injected,
    is_message,
    is_runtime,
)
from tenure._inspection.identity.parts import DESCEND, replace_parts

SEPARATOR = "@message-"


class MessageIds:
    def __init__(self, arguments: object) -> None:
        self._ids: list[str] = []
        if has_graph_parts(arguments):
            replace_parts(arguments, self._collect, skips_scalars=True)
        self._positions = {each: at for at, each in enumerate(self._ids) if is_generated(each)}

    def _collect(self, value: Any) -> Any:
        """Note the ID of a message. This is a visitor for `replace_parts` that replaces nothing."""
        if is_message(value):
            self._ids.append(value.id)
        elif is_runtime(value):
            # Of the objects that LangGraph passes in, only a runtime's state is searched for messages.
            replace_parts(getattr(value, "state", None), self._collect, skips_scalars=True)
        elif not is_injected(value) and not may_load(value):
            return DESCEND
        return value

    def marking(self, function: Callable[..., Any]) -> Callable[..., Any]:
        """Wrap ``function``, so that each generated ID in its result is marked with the position of its message."""
        if not self._positions:
            return function

        async def mark_later(result: Any) -> Any:
            return replace_parts(await result, self._mark)

        async def call_async(*args: Any, **kwargs: Any) -> Any:
            return await mark_later(function(*args, **kwargs))

        def call(*args: Any, **kwargs: Any) -> Any:
            result = function(*args, **kwargs)
            return mark_later(result) if inspect.isawaitable(result) else replace_parts(result, self._mark)

        return functools.wraps(function)(call_async if inspect.iscoroutinefunction(function) else call)

    def resolve(self, result: Any) -> Any:
        """Return a marked result with the IDs of this attempt."""
        return replace_parts(result, self._resolve) if self._ids else result

    def _mark(self, value: Any) -> Any:
        """Append its message's position to a generated ID."""
        is_reference = type(value) is str and value in self._positions
        return f"{value}{SEPARATOR}{self._positions[value]}" if is_reference else DESCEND

    def _resolve(self, value: Any) -> Any:
        """Replace a marked ID with that of the message which is now at its position."""
        if type(value) is not str:
            return DESCEND
        recorded, _, position = value.partition(SEPARATOR)
        is_marked_id = position.isdecimal() and is_generated(recorded)
        if not is_marked_id:
            return value
        if recorded in self._positions:
            return recorded  # The message still has its recorded ID.
        if int(position) >= len(self._ids):
            return recorded  # No message is at that position. A call with ``key=`` can get a shorter conversation.
        return self._ids[int(position)]
