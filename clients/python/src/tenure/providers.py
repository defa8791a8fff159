"""Recognizes the rate-limit and overload errors of model providers, without importing their clients.

::

    @agent.job("research")
    @tenure.providers.patient  # "too many requests" defers the run until the time that the provider names
    async def research(run: tenure.Run) -> None:
        await openai.responses.create(...)

This works with the exceptions, responses and headers of openai, anthropic, httpx, requests, aiohttp and urllib.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import TracebackType
from typing import Any, TypeVar

from tenure import errors
from tenure._compat import forward_old_names
from tenure._provider_errors import classify, retry_after
from tenure._worker.handlers import is_async
from tenure.run import NotNow, Permanent, Retry

__all__ = ["not_now", "patient", "retry_after"]

F = TypeVar("F", bound=Callable[..., Any])


def not_now(error: BaseException) -> NotNow | None:
    """Convert a provider's rate-limit or overload error to `tenure.NotNow`. Return None for any other error.

    An exhausted billing quota also returns None, because waiting does not help. If a framework has wrapped the
    provider's error, it is found through ``__cause__``.
    """
    # The handler has chosen the outcome by raising one of these, so do not examine the error's cause.
    if isinstance(error, (Retry, Permanent)):
        return error if isinstance(error, NotNow) else None
    verdict = classify(error)
    return NotNow(verdict.reason, after=verdict.after) if verdict is not None and verdict.defer else None


class _Patient:
    """The type of `patient`."""

    def __call__(self, function: F) -> F:
        @functools.wraps(function)
        async def call_async(*args: Any, **kwargs: Any) -> Any:
            with self:
                return await function(*args, **kwargs)

        @functools.wraps(function)
        def call_sync(*args: Any, **kwargs: Any) -> Any:
            with self:
                return function(*args, **kwargs)

        return call_async if is_async(function) else call_sync  # type: ignore[return-value]

    def __enter__(self) -> None:
        return None

    def __exit__(self, kind: type[BaseException] | None, error: BaseException | None, _: TracebackType | None) -> None:
        """Convert a rate-limit error to NotNow.

        An exception group is converted only if all its errors are rate-limit errors. The longest delay then applies.
        """
        deferrals = [not_now(each) for each in errors.flatten_group(error)] if isinstance(error, Exception) else []
        waits = [each for each in deferrals if each is not None]
        if waits and len(waits) == len(deferrals):
            raise max(waits, key=lambda each: each.after) from error


patient = _Patient()
"""A decorator and context manager that turns a provider's rate-limit and overload errors into `tenure.NotNow`."""


forward_old_names(__name__)
