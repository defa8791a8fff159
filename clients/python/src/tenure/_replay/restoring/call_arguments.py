"""Notices when a call changes its arguments, or a step its ``self``. A replay lacks that change."""

from __future__ import annotations

import functools
import inspect
import itertools
from collections.abc import Iterator
from typing import Any

from tenure._base.codec.object_state import declares_fields, has
from tenure._replay.calls import Call
from tenure._replay.changes.edits import compare
from tenure._replay.changes.objects import SCALARS, Path, has_same_parts, is_client, layout_of, read_parts, walk
from tenure._replay.identity.graph_arguments import is_injected
from tenure._replay.state import RunState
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
        if not given:
            return
        # `walk` skips clients unless they are its root, so the method's own object may need a walk of its own.
        instance = given[0]
        if id(instance) not in self._before and _has_method(instance, function):
            self._before |= walk(instance, OBJECTS_MAX, self._read).found  # An API key makes it look like a client.

    def _read(self, value: object) -> Any:
        """Like `read_parts`, but skip a loop's state and context, whose changes a replay does restore."""
        is_restored = issubclass(type(value), self._call.loop.contexts) or self._run.changes.is_watching(value)
        return None if is_restored else read_parts(value)

    def warn_if_changed(self) -> None:
        call = self._call
        changes = itertools.starmap(_find_change, self._before.values())
        place = next(filter(None, changes), "")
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
    given = [each for each in given if type(each) not in SCALARS and not is_injected(each)]
    for argument in given.copy():
        given += _list_exposed(argument)
    return given


def _has_method(value: object, function: functools.partial[Any]) -> bool:
    """Return whether ``value`` looks like the ``self`` of an unbound method: its class has that function's name."""
    return has(type(value), getattr(function.func, "__name__", "")) and not inspect.ismethod(function.func)


def _find_change(value: object, path: Path, before: Any) -> str:
    """Return the name of a changed part, or ""."""
    now = read_parts(value)
    if has_same_parts(before, now):
        return ""
    # The first edit is enough. There is none if parts were only replaced by equal values.
    for _, key, _ in compare(value, before, now, (), is_root=False):
        place = (*path, key) if type(now) is dict else path
        name = ".".join(each for each in place if type(each) is str)
        return name or f"a {type(value).__name__}"
    return ""


def _has_property(cls: type, name: str) -> bool:
    return any(type(vars(base).get(name)) is property for base in cls.__mro__)


def _list_exposed(value: object) -> Iterator[object]:
    """Yield the private data that a property of the same name makes public, such as the ``state`` of a flow."""
    cls: type = type(value)
    if cls in (list, dict, tuple) or type(read_parts(value)) is not dict:
        return
    attributes = layout_of(cls).read(value)
    attributes.update(attributes.get("__pydantic_private__") or {})
    for name, each in attributes.items():
        if name[:1] != "_" or not _has_property(cls, name[1:]):
            continue
        kind: type = type(each)
        if issubclass(kind, list | dict | set) or declares_fields(kind):
            yield each
        elif has(kind, "__setitem__") and not is_client(value):  # a mapping around private dicts
            yield from (inner for inner in layout_of(kind).read(each).values() if type(inner) is dict)
