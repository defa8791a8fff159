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

from tenure._api.run import Retry
from tenure._base import errors
from tenure._jobs.handler_errors import check_limit, verdict_of
from tenure._jobs.library_errors.provider_errors import has_left_limit, retry_after
from tenure._models.metering.not_now import not_now
from tenure._session.serving.handler_calls import is_async

__all__ = ["not_now", "patient", "retry_after"]

F = TypeVar("F", bound=Callable[..., Any])


class _Patient:
    """The type of `patient`."""

    def __init__(self, limit: str | EllipsisType | None = ...) -> None:
        self._limit = check_limit(limit)

    @overload
    def __call__(self, function: F) -> F: ...
    @overload
    def __call__(self, *, limit: str | None) -> _Patient: ...
    def __call__(self, function: F | None = None, *, limit: str | EllipsisType | None = ...) -> F | _Patient:
        if function is None:  # written with an option, as `patient(limit="model")`
            return _Patient(limit)
        if not callable(function):
            message = f"patient takes a function, not {function!r}. To name a limit, write patient(limit=NAME)"
            raise errors.UnsupportedType(message)
        is_limit_given = limit is not ...
        decorator = _Patient(limit) if is_limit_given else self
        return decorator._decorate(function)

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
            members = errors.flatten_group(error)
            deferrals = [each for each in map(not_now, members) if each is not None]
            has_other_errors = len(deferrals) < len(members)
            if has_other_errors:
                return
            deferral = max(deferrals, key=lambda each: each.after)
        # Assign this block's limit, unless inner code has named a limit or an inner limit has handled the error.
        is_from_provider = verdict_of(deferral) is not None
        names_no_limit = deferral.limit is ...
        if is_from_provider and names_no_limit and not has_left_limit(deferral):
            deferral.limit = self._limit
        raise deferral from error


patient = _Patient()
"""A decorator and context manager that turns a provider's rate limits, overload and outages into `tenure.NotNow`.

``patient(limit="model")`` names the shared limit that such an error holds, and ``patient(limit=None)`` holds none.
"""
