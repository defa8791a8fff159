"""Detects calls of asynchronous steps, effects and checkpoints that the handler never awaits, and unread generators."""

from __future__ import annotations

import inspect
import logging
import sys
from collections.abc import Callable, Coroutine, Iterator
from typing import Any, TypeVar

from tenure._base import errors
from tenure._base.job_values.unfinished import FUTURES, GENERATORS, explain_unfinished, find_unfinished, has_started
from tenure._jobs.proxies import is_proxy

log = logging.getLogger("tenure")

T = TypeVar("T")
F = TypeVar("F", bound=Callable[..., Any])
# Finished calls are dropped when the list has grown to twice its size after the last time, plus this many.
SLACK = 16
# The description of every call of `Run.checkpoint`. It omits the state, which may be large or secret.
CHECKPOINT_CALL = "run.checkpoint(...)"


class Unawaited:
    """The calls of one run that may not have started, each with its description."""

    def __init__(self) -> None:
        self._calls: dict[Coroutine[Any, Any, Any], str] = {}
        self._prune_at = SLACK
        self._generators: dict[object, str] = {}  # those that steps have returned, with the errors for not reading them

    def track(self, coroutine: Coroutine[Any, Any, T], description: str) -> Coroutine[Any, Any, T]:
        if len(self._calls) >= self._prune_at:
            unstarted = self.list()  # This also forgets the calls that have started.
            self._prune_at = 2 * len(unstarted) + SLACK
        self._calls[coroutine] = description
        return coroutine

    def list(self) -> dict[Coroutine[Any, Any, Any], str]:
        """Return the calls that have not started, and forget the others."""
        for coroutine in tuple(self._calls):
            if inspect.getcoroutinestate(coroutine) != inspect.CORO_CREATED:
                self._calls.pop(coroutine, None)
        return dict(self._calls)

    def reject(self, value: object) -> None:
        """Raise InvalidArgument if ``value`` contains a call that was not awaited, even if formatted into a text."""
        # Skip the search of a large value in the usual case, in which all calls have started.
        if len(self._calls) <= SLACK and not self.list():
            return
        for each in _leaves(value):
            text = str(each) if isinstance(each, str) or inspect.iscoroutine(each) else ""
            if "<coroutine object" not in text:
                continue
            for coroutine, description in self.list().items():
                if repr(coroutine) in text:
                    message = f"{description} was never awaited, so it did not run. Write `await` before it"
                    raise errors.InvalidArgument(message)

    def check_step_result(self, name: str, value: object) -> None:
        """Raise if a step's result shows that its work was not done.

        Many SDKs stream through a generator, which the handler may still read, as it may wait for a future. Neither is
        stored, so no replay takes that work for done.
        """
        for work in find_unfinished(value):
            message = explain_unfinished(f"step {name!r}", work)
            if isinstance(work, GENERATORS):
                self._generators[work] = message
            elif not isinstance(work, FUTURES):
                raise errors.UnsupportedType(message)

    def explain_unread(self) -> str:
        """Return the error for a step's generator that nobody has started, or ""."""
        return next((message for each, message in self._generators.copy().items() if not has_started(each)), "")

    def close(self) -> None:
        """Log the calls that never started, in place of Python's warning."""
        for coroutine, description in self.list().items():
            log.error("%s was never awaited, so it did nothing. Write `await` before it", description)
            coroutine.close()
        self._calls.clear()
        self._generators.clear()


def _leaves(value: object) -> Iterator[object]:
    """Yield the values inside nested dicts, lists and tuples. Visit each container once, because they may be cyclic."""
    waiting = [value]
    seen = set[int]()
    while waiting:
        each = waiting.pop()
        if is_proxy(each):
            continue
        if not isinstance(each, (dict, list, tuple)):
            yield each
        elif id(each) not in seen:
            seen.add(id(each))
            waiting.extend(each.values() if isinstance(each, dict) else each)


def as_coroutine_function(function: F) -> F:
    """Make ``inspect.iscoroutinefunction`` true for a plain function that returns a native coroutine.

    An ``async def`` runs no code when it is called, so it could not notice a call that is never awaited.
    """
    if sys.version_info >= (3, 12):
        return inspect.markcoroutinefunction(function)
    # Python 3.11 only reports this flag. Whether a call makes a coroutine is decided by the function's instructions.
    function.__code__ = function.__code__.replace(co_flags=function.__code__.co_flags | inspect.CO_COROUTINE)
    return function
