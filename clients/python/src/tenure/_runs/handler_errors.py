"""Tells the deferrals among a handler's exceptions from its failures."""

from __future__ import annotations

from tenure import errors
from tenure._base.marks import Mark, Suspension
from tenure._extensions.metering.rejections import rejection_in
from tenure._extensions.providers.errors import WITHHELD, classify
from tenure.run import NotNow, Permanent, Retry

__all__ = ["is_deferral", "is_deferred", "unwrap"]


def unwrap(error: BaseException) -> BaseException:
    """Return the Tenure error that an SDK or a framework has wrapped, unless the handler has chosen the outcome."""
    return error if isinstance(error, (Retry, Permanent)) else rejection_in(error) or _defer_withheld(error) or error


def _defer_withheld(error: BaseException) -> NotNow | None:
    """A run that has not been allowed to try the model uses up no attempt, even without `patient`."""
    verdict = classify(error)
    if verdict is None or verdict.withheld != WITHHELD:
        return None
    deferral = NotNow(verdict.reason)
    Mark.PROVIDER_FAILED.put_on(deferral)
    return deferral


def is_deferred(error: BaseException) -> bool:
    """Return whether a handler that raises ``error`` is deferred. At the job's own cap, the cluster fails the run."""
    found = [unwrap(each) for each in errors.flatten_group(error)]
    budgets = {each.budget for each in found if isinstance(each, errors.OverBudget)}
    return all(map(is_deferral, found)) and not budgets & {"max_cost_micros", "max_tokens"}


def is_deferral(error: BaseException) -> bool:
    if isinstance(error, errors.LimitReached):
        return error.reason == "LIMIT_REACHED" and error.retry_delay > 0
    return isinstance(error, errors.OverBudget | Suspension) or (isinstance(error, Retry) and error.not_now)
