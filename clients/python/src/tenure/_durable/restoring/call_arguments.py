"""Notices when a call changes its arguments, or a step its ``self``. A replay lacks that change."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from typing import Any

from tenure._durable.calls import Call
from tenure._durable.changes.edits import Edit, compare
from tenure._durable.changes.objects import (
    SCALARS,
    Path,
    has_property,
    has_same_parts,
    is_client,
    layout_of,
    read_parts,
    walk,
)
from tenure._durable.changes.rows import find_session
from tenure._durable.changes.unrestored import Unrestored
from tenure._durable.codec.loaded_classes import derives
from tenure._durable.codec.object_state import declares_fields, has
from tenure._durable.identity.graph_arguments import is_injected
from tenure._durable.identity.tool_contexts import data_of, is_context
from tenure._durable.state import RunState
from tenure.v1 import job_pb2

__all__ = ["CallArguments"]

# Every call pays for this check, so it covers only the outer parts of large arguments.
OBJECTS_MAX = 100


class CallArguments:
    def __init__(self, run: RunState, call: Call, function: functools.partial[Any]) -> None:
        """Take a snapshot of the mutable arguments, before the function runs."""
        self._run = run
        self._call = call
        given = _list_watched_arguments(function, is_effect=call.has_begun)
        self._before = walk(given, OBJECTS_MAX, self._read).found if given else {}
        # `walk` skips clients unless they are its root, so the method's own object may need a walk of its own.
        if given and id(given[0]) not in self._before and _has_method(given[0], function):
            self._before |= walk(given[0], OBJECTS_MAX, self._read).found  # An API key makes it look like a client.
        before = self._before
        is_watching = run.changes.is_watching
        self._unrestored = Unrestored(
            before.values(), lambda each: id(each) in before or is_watching(each), OBJECTS_MAX
        )

    def _read(self, value: object) -> Any:
        """Like `read_parts`, but skip a loop's state and context, whose changes a replay does restore."""
        is_restored = issubclass(type(value), self._call.loop.contexts) or self._run.changes.is_watching(value)
        parts = None if is_restored else read_parts(value)
        # A session is a client here. Only the rows among the arguments count.
        return None if type(parts) is int and find_session(value) is not None else parts

    @functools.cached_property
    def _edits(self) -> list[Edit]:
        """The changes so far. Read this only after the function has ended."""
        edits = list(self._unrestored.list_edits())
        for value, path, before in self._before.values():
            now = read_parts(value)
            if not has_same_parts(before, now):
                edits += (Edit(path, operation, key) for operation, key, _ in compare(value, before, now, ()))
        return edits

    def has_omitted_change(self, *, has_failed: bool) -> bool:
        """Return whether there is a change that only a replay reports. After a failure, that is any change."""
        return any(has_failed or self._is_omitted(each) for each in self._edits)

    def _is_omitted(self, edit: Edit) -> bool:
        """Return whether an edit may only be the loading of a private collection, or of Django's deferred field."""
        if edit.operation != "put":
            return edit.operation == "omit"
        cls = self._class_at(edit.path)
        is_private = str(edit.key).startswith("_") and not issubclass(cls, dict)
        return is_private or derives(cls, "django.db.models.base", "Model")

    def _class_at(self, path: Path) -> type:
        return next(type(value) for value, at, _ in self._before.values() if at == path)

    def _describe(self, edit: Edit) -> str:
        name = ".".join(each for each in edit.place if type(each) is str) or f"a {self._class_at(edit.path).__name__}"
        return f"{name} ({edit.key})" if edit.operation == "lost" else name

    def warn_if_changed(self) -> None:
        call = self._call
        place = next((self._describe(each) for each in self._edits if not self._is_omitted(each)), "")
        if place:
            what = f"has changed {place} in its arguments or self"
            text = f"{what}, which a replay does not restore. Return that data, and assign it outside the call"
            self._run.calls.notice(job_pb2.CALL_NOTICE_STATE_NOT_RESTORED, call.name, "", call.key, text)
            self._run.replay.note_unreplayable(f"{call.name} {what}")


def _list_watched_arguments(function: functools.partial[Any], *, is_effect: bool) -> list[object]:
    """Return the mutable arguments with a step's ``self`` first, and then the data that their properties expose."""
    bound_self = getattr(function.func, "__self__", None)
    given: list[object] = [*function.args, *function.keywords.values()]
    if is_effect:  # An effect's ``self`` is usually a client, which may count what it has sent.
        given = [each for each in given if not _has_method(each, function)]
    else:
        given.insert(0, bound_self)
    # A framework changes the rest of its context itself, as when it counts a parallel tool.
    given = [data_of(each) if is_context(each) else each for each in given]
    given = [each for each in given if type(each) not in SCALARS and not is_injected(each)]
    for argument in given.copy():
        given += _list_exposed(argument)
    return given


def _has_method(value: object, function: functools.partial[Any]) -> bool:
    """Return whether ``value`` looks like the ``self`` of an unbound method: its class has that function's name."""
    return has(type(value), getattr(function.func, "__name__", "")) and not inspect.ismethod(function.func)


def _list_exposed(value: object) -> Iterator[object]:
    """Yield the private data that a property of the same name makes public, such as the ``state`` of a flow."""
    cls: type = type(value)
    if cls in (list, dict, tuple) or type(read_parts(value)) is not dict:
        return
    attributes = layout_of(cls).read(value)
    attributes.update(attributes.get("__pydantic_private__") or {})
    for name, each in attributes.items():
        if name[:1] != "_" or not has_property(cls, name):
            continue
        kind: type = type(each)
        if declares_fields(kind) or (issubclass(kind, list | dict | set) and is_client(value)):
            yield each
        elif has(kind, "__setitem__") and not is_client(value):  # a mapping around private dicts
            yield from (inner for inner in layout_of(kind).read(each).values() if type(inner) is dict)
