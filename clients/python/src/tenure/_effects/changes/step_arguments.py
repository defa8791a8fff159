"""Notices when a step changes its arguments or ``self``. A replay skips the step, and so lacks that change."""

from __future__ import annotations

import functools
import inspect
from collections.abc import Iterator
from typing import Any

from tenure._codec.object_state import declares_fields, has
from tenure._effects.calls import Call
from tenure._effects.changes.edits import compare
from tenure._effects.changes.objects import SCALARS, has_same_parts, layout_of, read_parts, walk
from tenure._effects.graphs.arguments import is_injected
from tenure._effects.state import RunState
from tenure.v1 import job_pb2

__all__ = ["StepArguments"]

# Every step pays for this check, so it covers only the outer parts of large arguments.
OBJECTS_MAX = 100


class StepArguments:
    def __init__(self, run: RunState, call: Call, function: functools.partial[Any]) -> None:
        self._run = run
        self._call = call
        given = [getattr(function.func, "__self__", None), *function.args, *function.keywords.values()]
        given = [each for each in given if type(each) not in SCALARS and not is_injected(each)]
        given += [state for each in given for state in _list_exposed(each)]
        self._before = walk(given, OBJECTS_MAX, self._read).found if given else {}
        for instance in (each for each in given[:1] if id(each) not in self._before and _has_method(each, function)):
            self._before |= walk(instance, OBJECTS_MAX, self._read).found  # An API key makes it look like a client.

    def _read(self, value: object) -> Any:
        is_restored = issubclass(type(value), self._call.loop.contexts) or self._run.changes.is_watching(value)
        return None if is_restored else read_parts(value)

    def warn_if_changed(self) -> None:
        call = self._call
        if any(_has_changed(value, parts) for value, _, parts in self._before.values()):
            self._run.calls.notice(job_pb2.CALL_NOTICE_STATE_NOT_RESTORED, call.name, call.detail, call.key)
            self._run.replay.note_unreplayable(f"the step {call} has changed its arguments or self")


def _has_method(value: object, function: functools.partial[Any]) -> bool:
    return has(type(value), getattr(function.func, "__name__", "")) and not inspect.ismethod(function.func)


def _has_changed(value: object, before: Any) -> bool:
    now = read_parts(value)
    return not has_same_parts(before, now) and any(compare(value, before, now, (), is_root=False))


def _list_exposed(value: object) -> Iterator[object]:
    """Yield the private data that a property of the same name makes public, such as the ``state`` of a flow."""
    cls: type = type(value)
    if cls in (list, dict, tuple) or type(read_parts(value)) is not dict:
        return
    attributes = layout_of(cls).read(value)
    attributes.update(attributes.get("__pydantic_private__") or {})
    for name, each in attributes.items():
        is_data = issubclass(type(each), list | dict | set) or declares_fields(type(each))
        if name[:1] == "_" and is_data and any(type(vars(base).get(name[1:])) is property for base in cls.__mro__):
            yield each
