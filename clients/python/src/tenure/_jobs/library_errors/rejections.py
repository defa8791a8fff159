"""Carries Tenure's errors from a metered request through the SDK and the framework that made the request."""

from __future__ import annotations

import functools
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from tenure._base import errors
from tenure._base.marks import Mark
from tenure._base.raised import first_error

WRAPPERS_MAX = 20


@contextmanager
def carried(*, through_anthropic: bool, is_retry: bool = False) -> Iterator[None]:
    """Mark a TenureError from the block as the reason why a metered request was not sent."""
    try:
        yield
    except errors.TenureError as error:
        Mark.STOPPED_A_REQUEST.put_on(error)
        if is_retry:
            Mark.STOPPED_A_RETRY.put_on(error)
        # Anthropic's SDK lets only an AnthropicError pass. It would wrap any other error, and retry the request.
        base = getattr(sys.modules.get("anthropic"), "AnthropicError", None)
        if through_anthropic and base is not None:
            add_base(error, base)
        raise


def add_base(error: BaseException, base: type[Exception]) -> None:
    """Make ``error`` an instance of ``base`` too, so that a library lets it pass. A built-in error stays as it is."""
    if not isinstance(error, base):
        with suppress(TypeError):
            error.__class__ = _combine(type(error), base)  # type: ignore[arg-type]


@functools.cache
def _combine(ours: type[BaseException], theirs: type[Exception]) -> type[BaseException]:
    """Return a subclass of both classes that is named like ours, and that is pickled as ours alone."""
    members = {"__module__": ours.__module__, "__reduce__": lambda self: (ours, self.args, self.__dict__)}
    return type(ours.__name__, (ours, theirs), members)


def rejection_in(error: BaseException) -> errors.TenureError | None:
    """Return the Tenure error that stopped a metered request, if ``error`` is that error or wraps it.

    Use this to recognize `OverBudget` behind the exceptions of LiteLLM or of an older SDK.
    """
    seen: BaseException | None = error
    for _ in range(WRAPPERS_MAX):
        if seen is None:
            return None
        if isinstance(seen, errors.TenureError):
            return seen if Mark.STOPPED_A_REQUEST.is_on(seen) else None
        # LiteLLM wraps errors without `from`. Elsewhere, a context is an earlier error that was already handled.
        by_litellm = type(seen).__module__.startswith("litellm.")
        context = seen.__context__ if by_litellm else None
        seen = first_error(seen.__cause__, context)
    return None
