"""The calls of an attempt that have raised, but have neither failed nor succeeded.

Such a call is *unfinished*: its effect may have happened, or a budget or a limit has kept it from working. Inside a
step or an effect, the second case is an ordinary error, whose fallback becomes a part of that call's result.

Rules
  * No new effect starts if it may be the fallback of such a call. It may be if it is in the call's `except` block, has
    the same value of ``key=``, or is the task's next effect and comes from a line that has made none so far.
  * A batch gets past that, because its next item comes from the same lines.
  * The attempt cannot succeed or save a checkpoint, unless the handler has made the call again.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from tenure._base import errors
from tenure._base.tracebacks import identify_error
from tenure._durable.calls import Call
from tenure._durable.explanations import explain_fallback
from tenure._durable.journal.handling import list_handled
from tenure._durable.journal.locations import TaskLocation, find_location
from tenure._jobs.deferrals.wrapped_errors import unwrap
from tenure._jobs.handler_errors import Retry

_REFUSALS = (errors.OverBudget, errors.LimitReached)


class _Unfinished(NamedTuple):
    call: Call
    error: Exception


class UnfinishedCalls:
    def __init__(self) -> None:
        self._calls: dict[str, _Unfinished] = {}  # by key
        # These have keys, and are not updated when a call is made again.
        self._by_error: dict[object, str] = {}
        self._by_task: dict[object, str] = {}  # for each task that may have got the error, until it continues a batch
        self._names: set[str] = set()
        self._lines: set[tuple[str, object]] = set()  # those of the effects so far, and of the unfinished calls

    def note_call(self, call: Call) -> bool:
        """Forget a call that is made again. Return whether its outcome was unknown."""
        if not self._calls:
            return False
        if not call.is_effect and (call.name, call.site) in self._lines:
            self._continue_batch(find_location())
        before = self._calls.pop(call.key, None)
        return before is not None and before.call.is_unknown

    def note_error(self, call: Call, error: BaseException) -> Exception | None:
        """If a call is unfinished, return the error with which the attempt ends unless it is made again."""
        if call.is_effect and call.own_error is not None:
            self._lines.add((call.name, call.site))
        if not (call.is_unknown or _is_refused(call, error)):
            return None
        self._by_error[identify_error(error)] = call.key
        if not isinstance(error, Exception):  # The handler's own timeout has cancelled it.
            cancellation = error
            error = Retry(f"{call} was cancelled, and may have happened")
            error.__cause__ = cancellation
        self._calls[call.key] = _Unfinished(call, error)
        self._by_task.update(dict.fromkeys(find_location().lineage, call.key))
        self._names.add(call.name)
        self._lines.add((call.name, call.site))
        return error

    def admit(self, effect: Call, *, is_new: bool) -> Exception | None:
        """Return the error to raise in place of an effect that may be a fallback."""
        if self._calls:
            # An effect that has begun may finish, unless the unfinished call is one of its own.
            running = next((each for each in effect.with_parents() if each.has_begun), None)
            for other, error in filter(None, map(self._calls.get, self._list_replaced(effect) if is_new else ())):
                if running is None or running in other.with_parents():
                    with suppress(Exception):  # An exception may be frozen.
                        if (note := explain_fallback(effect, other)) not in getattr(error, "__notes__", ()):
                            error.add_note(note)
                    return error
            self._continue_batch(_find_caller())
        self._lines.add((effect.name, effect.site))
        return None

    def _continue_batch(self, location: TaskLocation) -> None:
        for task in _list_deciding(location):
            self._by_task.pop(task, None)

    def _list_replaced(self, effect: Call) -> Iterator[str]:
        """Yield the keys of the calls whose fallback an effect may be."""
        location = find_location()
        yield from (self._by_error.get(each, "") for each in list_handled(sys.exception()) + location.list_inherited())
        if effect.key_for is not None:
            yield from map(effect.key_for, list(self._names))
        if (effect.name, effect.site) not in self._lines:
            yield from (self._by_task.get(task, "") for task in _list_deciding(_find_caller()))

    def find_error(self) -> Exception | None:
        """Return the errors that the handler has caught. The cluster itself holds the occurrence for a doubt."""
        caught = [error for call, error in list(self._calls.values()) if not call.is_in_doubt]
        return (
            ExceptionGroup("the handler has left calls unfinished", caught) if caught[1:] else next(iter(caught), None)
        )


def _find_caller() -> TaskLocation:
    """Return where the present effect was called."""
    inside = find_location()
    return inside.before or inside


def _list_deciding(location: TaskLocation) -> tuple[object, ...]:
    """Return the calling task. The first call of one, as in `asyncio.wait_for`, also counts for those above it."""
    return location.lineage if "/" in location.place else location.lineage[-1:]


def _is_refused(call: Call, error: BaseException) -> bool:
    _, *parents = call.with_parents()
    if not isinstance(error, Exception) or any(each.has_entry for each in parents):
        return False
    causes = (error, error.__cause__)  # The function may have raised its own error from Tenure's.
    return any(isinstance(unwrap(each), _REFUSALS) for each in causes if each is not None)
