"""Finds the Tenure error or the deferral behind an exception of a provider's SDK or of a framework."""

from __future__ import annotations

from tenure._base.marks import Mark
from tenure._jobs.handler_errors import NotNow, Permanent, Retry
from tenure._jobs.library_errors.provider_errors import WITHHELD, classify
from tenure._jobs.library_errors.rejections import rejection_in


def unwrap(error: BaseException) -> BaseException:
    """Return the Tenure error that an SDK or a framework has wrapped, unless the handler has chosen the outcome."""
    if isinstance(error, (Retry, Permanent)):
        return error
    return rejection_in(error) or _defer_withheld(error) or error


def _defer_withheld(error: BaseException) -> NotNow | None:
    """Return a deferral if the backoff has withheld the request, or else None.

    A run that has not been allowed to try the model uses up no attempt, even without `patient`.
    """
    verdict = classify(error)
    if verdict is None or verdict.withheld != WITHHELD:
        return None
    deferral = NotNow(verdict.reason)
    Mark.PROVIDER_FAILED.put_on(deferral)
    return deferral
