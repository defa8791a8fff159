"""The exceptions with which a handler chooses its outcome, and the difference between a deferral and a failure."""

from __future__ import annotations

import math
from collections.abc import Callable
from datetime import timedelta
from types import EllipsisType

from tenure._base import durations, errors
from tenure._base.durations import Seconds
from tenure._base.marks import Mark, Suspension
from tenure._jobs.library_errors.provider_errors import (
    Verdict,
    find_delay,
    has_left_limit,
    mark_left_limit,
)
from tenure._jobs.library_errors.retry_after import Answer

DELAY_MAX_S = 30 * 86_400


class Retry(Exception):
    """Raise this in a handler to fail the attempt. The job is retried if it has attempts left.

    ``after`` is the minimum delay, up to 30 days. The job's backoff applies if it is longer. ``after`` can also be a
    provider's response or exception. If that names a retry time, the run is deferred as with `NotNow`, which uses up no
    attempt. A billing error or a request that can never fit stays a failure.
    """

    def __init__(self, message: str = "", *, after: Seconds | Answer | None = 0.0) -> None:
        super().__init__(message)
        self.not_now = False
        self.nothing_done = False
        self.limit: str | EllipsisType | None = ...
        self._verdict: Verdict | None = None
        # Anything but a duration is a provider's response or exception.
        if after is not None and not isinstance(after, (int, float, str, timedelta)):
            # A limit has already seen this error, so the deferral must not choose another one to back off.
            if isinstance(after, BaseException) and has_left_limit(after):
                mark_left_limit(self)
            delay, self._verdict = find_delay(after)
            after = None if delay is None else delay.seconds
            is_permanent = self._verdict is not None and self._verdict.permanent
            # A provider that names a delay turns the retry into a deferral, which uses up no attempt.
            self.not_now = delay is not None and not is_permanent
        elif after != math.inf and durations.seconds(after or 0, "after") > DELAY_MAX_S:
            message = f"after must be at most 30 days, not {after!r}. For later work, apply a job that runs once"
            raise errors.InvalidArgument(message, facts={"field": "after"})
        self.after = durations.seconds(after or 0, "after")
        """The minimum delay before the next attempt, in seconds."""


class NotNow(Retry):
    """Raise this in a handler to defer the run without using up an attempt, for example after an HTTP 429.

    The run ends, and starts again on any agent after ``after`` seconds. Without ``after``, the job's retry backoff
    applies. The occurrence is missed if it cannot continue within the job's ``starting_deadline``; time spent running
    does not count toward that. ``tenure explain`` shows ``reason``. `tenure.providers.patient` raises this for you.

    Consecutive deferrals back off until the run saves a new step or checkpoint. A number of at least 5 seconds is
    taken for polling, and does not grow.

    ``limit`` names a shared limit to hold on all replicas for the same time, and None holds none. By default, only a
    provider's error holds a limit: the one among the job's ``limits`` that is named after that provider.

    An ``at_most_once`` job starts again only with ``nothing_done=True``, which states that this attempt has had no
    effect yet. Otherwise the occurrence is held for review.
    """

    def __init__(
        self,
        reason: str = "",
        *,
        after: Seconds | Answer | None = None,
        nothing_done: bool = False,
        limit: str | EllipsisType | None = ...,
    ) -> None:
        super().__init__(reason, after=after)
        self.limit = check_limit(limit)
        self.not_now = True
        self.nothing_done = nothing_done


class Permanent(Exception):
    """Raise this in a handler to fail the occurrence without further attempts. Its group, if any, continues."""


def final_error(message: str) -> Permanent:
    """Return a `Permanent` that Tenure raises in the handler's place. Unlike the handler's own, it stops a group."""
    error = Permanent(message)
    Mark.STOPS_GROUP.put_on(error)
    return error


def check_limit(limit: str | EllipsisType | None) -> str | EllipsisType | None:
    """Return the argument ``limit`` of a deferral. Raises InvalidArgument if it cannot be the name of a limit."""
    is_name = isinstance(limit, str) and limit != ""
    if is_name or limit is None or limit is ...:
        return limit
    message = f"limit must be the name of a shared limit, or None to hold no limit, not {limit!r}"
    raise errors.InvalidArgument(message, facts={"field": "limit"})


def verdict_of(retry: Retry) -> Verdict | None:
    """Return the meaning of the provider's answer that was passed as ``after``, if any."""
    return retry._verdict


def is_deferred(error: BaseException, unwrap: Callable[[BaseException], BaseException]) -> bool:
    """Return whether a handler that raises ``error`` is deferred. At the job's own cap, the cluster fails the run."""
    found = [unwrap(each) for each in errors.flatten_group(error)]
    budgets = {each.budget for each in found if isinstance(each, errors.OverBudget)}
    is_at_own_cap = bool(budgets & {"max_cost_micros", "max_tokens"})
    return all(map(is_deferral, found)) and not is_at_own_cap


def is_deferral(error: BaseException) -> bool:
    """Return whether one unwrapped error defers the run, rather than failing it."""
    if isinstance(error, errors.LimitReached):
        # Waiting helps only for a shared limit that states when it has capacity again, and not for a quota.
        return error.reason == "LIMIT_REACHED" and error.retry_delay > 0
    if isinstance(error, errors.OverBudget | Suspension):
        return True
    return isinstance(error, Retry) and error.not_now
