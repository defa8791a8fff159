"""Recognizes the rate limits, overload and outages of model providers, without importing their clients.

::

    @agent.job("research")
    @tenure.providers.patient  # "too many requests" defers the run until the time that the provider names
    async def research(run: tenure.Run) -> None:
        await openai.responses.create(...)

This works with the exceptions of openai, anthropic, google-genai, boto3, httpx, requests, aiohttp and urllib, also
through LiteLLM, LangChain, pydantic-ai and the OpenAI Agents SDK.
"""

from __future__ import annotations

import functools
from collections.abc import Callable
from types import EllipsisType, TracebackType
from typing import Any, TypeVar, overload

from tenure import errors
from tenure._base.forwarding import forward_old_names
from tenure._base.marks import Mark
from tenure._extensions.metering.rejections import rejection_in
from tenure._extensions.providers.errors import classify, has_left_limit, is_unanswered, retry_after
from tenure._runs.handlers import is_async
from tenure.run import NotNow, Permanent, Retry, check_limit, current, state_of, verdict_of

__all__ = ["not_now", "patient", "retry_after"]

F = TypeVar("F", bound=Callable[..., Any])


def not_now(error: BaseException) -> NotNow | None:
    """Convert a provider's rate limit, overload or outage to `tenure.NotNow`. Return None for any other error.

    A billing error or a request that can never fit also returns None, because waiting does not help. If a framework has
    wrapped the provider's error, it is found among the causes.
    """
    # The handler has chosen the outcome by raising one of these, so do not examine the error's cause.
    if isinstance(error, (Retry, Permanent)):
        return error if isinstance(error, NotNow) else None
    verdict = classify(error)
    if verdict is not None and verdict.defer and not (verdict.failed or verdict.withheld):
        return NotNow(verdict.reason, after=error)
    run = current.get(None)
    failed = {} if run is None else state_of(run).account.requests.failed.copy()
    if any(failed.values()) or rejection_in(error) or (verdict is not None and verdict.permanent):
        return None
    # If each try may be billed, only the backoff of a metered client makes it safe to keep trying.
    if not failed and run is not None and state_of(run).account.has_paid_for_failure:
        return None
    if verdict is not None and verdict.defer:
        deferral = NotNow(verdict.reason, after=error if verdict.failed else None)
    elif failed and is_unanswered(error):
        deferral = NotNow(verdict.reason if verdict else f"the model has not answered: {type(error).__name__}")
    else:
        return None
    Mark.PROVIDER_FAILED.put_on(deferral)
    return deferral


class _Patient:
    """The type of `patient`."""

    def __init__(self, limit: str | EllipsisType | None = ...) -> None:
        self._limit = check_limit(limit)

    @overload
    def __call__(self, function: F) -> F: ...
    @overload
    def __call__(self, *, limit: str | None) -> _Patient: ...
    def __call__(self, function: F | None = None, *, limit: str | EllipsisType | None = ...) -> F | _Patient:
        if function is None:
            return _Patient(limit)
        if not callable(function):
            message = f"patient takes a function, not {function!r}. To name a limit, write patient(limit=NAME)"
            raise errors.UnsupportedType(message)
        return (self if limit is ... else _Patient(limit))._decorate(function)

    def _decorate(self, function: F) -> F:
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
        if not isinstance(error, Exception) or isinstance(error, Retry):
            return
        deferral = not_now(error)
        if deferral is None:
            # A group can also contain deferrals that its tasks have raised themselves.
            found = [each for each in map(not_now, errors.flatten_group(error)) if each is not None]
            if len(found) < len(errors.flatten_group(error)):
                return
            deferral = max(found, key=lambda each: each.after)
        if deferral.limit is ... and verdict_of(deferral) is not None and not has_left_limit(deferral):
            deferral.limit = self._limit
        raise deferral from error


patient = _Patient()
"""A decorator and context manager that turns a provider's rate limits, overload and outages into `tenure.NotNow`.

``patient(limit="model")`` names the shared limit that such an error holds, and ``patient(limit=None)`` holds none.
"""


forward_old_names(__name__)
