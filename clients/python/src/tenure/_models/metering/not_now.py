"""Decides whether a provider's error defers the run. That depends on what the run's failed requests may have cost."""

from __future__ import annotations

from tenure._base.marks import Mark
from tenure._jobs.active_run import ActiveRun
from tenure._jobs.handler_errors import NotNow, Permanent, Retry
from tenure._jobs.library_errors.provider_errors import classify, is_unanswered
from tenure._jobs.library_errors.rejections import rejection_in
from tenure._jobs.views import current_run
from tenure._models.providers.body_errors import find_temporary_cause
from tenure._models.providers.outages import RunRequests


def not_now(error: BaseException) -> NotNow | None:
    """Convert a provider's rate limit, overload or outage to `tenure.NotNow`. Return None for any other error.

    A billing error or a request that can never fit also returns None, because waiting does not help. If a framework has
    wrapped the provider's error, it is found among the causes.
    """
    # The handler has chosen the outcome by raising one of these, so do not examine the error's cause.
    if isinstance(error, (Retry, Permanent)):
        return error if isinstance(error, NotNow) else None
    verdict = classify(error)
    run = current_run()
    # The exception may be only the consequence of an error that a metered client has read inside a 200.
    cause = None
    is_decided = verdict is not None and (verdict.defer or verdict.permanent)
    if run is not None and not is_decided:
        cause = find_temporary_cause(error, list(run.account.notes(RunRequests).body_errors.values()))
    if cause is not None:
        error = cause
        verdict = classify(cause)

    # A request to slow down always defers. For a failure, the run's other requests decide.
    if verdict is not None and verdict.defer:
        is_outage = verdict.failed or verdict.withheld
        if not is_outage:
            deferral = NotNow(verdict.reason, after=error)
            if cause is not None:  # The exception may be the handler's own bug, so the wait must be bounded.
                Mark.PROVIDER_FAILED.put_on(deferral)
            return deferral

    # Rule out what waiting cannot cure. ``failed`` maps each failed metered request to whether it is at fault.
    failed = {} if run is None else run.account.notes(RunRequests).failed.copy()
    is_request_at_fault = any(failed.values())
    is_permanent = verdict is not None and verdict.permanent
    if is_request_at_fault or rejection_in(error) or is_permanent:
        return None
    # The run has paid for a failure that no metered client has seen. Without a metered client's backoff, every
    # deferred try could be billed again.
    if not failed and cause is None and run is not None and run.account.has_paid_for_failure:
        return None

    # What remains is an outage. Only the provider's own error can name a delay.
    if verdict is not None and verdict.defer:
        deferral = NotNow(verdict.reason, after=error if verdict.failed else None)
    elif cause is not None or ((failed or _has_failed_free_read(run)) and is_unanswered(error)):
        deferral = NotNow(verdict.reason if verdict else f"the provider has not answered: {type(error).__name__}")
    else:
        return None
    Mark.PROVIDER_FAILED.put_on(deferral)
    return deferral


def _has_failed_free_read(run: ActiveRun | None) -> bool:
    """Return whether a GET has failed in an attempt without any cost, which every deferred try could repeat."""
    if run is None or run.account.has_spent_or_reserved:
        return False
    requests = run.account.notes(RunRequests)
    return bool(requests.failed_reads) and not requests.has_unmetered_post
