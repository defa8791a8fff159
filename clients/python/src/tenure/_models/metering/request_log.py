"""Decides whether a reservation that ended with an error can be freed.

An error describes only the last request. The ``with`` block may have made others before it, as a framework's tool loop
does, so the HTTP requests that start inside the block are recorded too. One that was not rejected may have been billed.
"""

from __future__ import annotations

from contextvars import ContextVar

from tenure._base import errors
from tenure._base.marks import Mark, Suspension
from tenure._base.runtime.host_process.executors import pass_to_thread_pools
from tenure._base.runtime.host_process.requests import OnRequestEnd, watch_requests
from tenure._base.runtime.sent_requests import SentEmail, SentRequest
from tenure._inspection.library_errors.error_outcomes import (
    IN_DOUBT,
    NOT_DONE,
    outcome_of,
    outcome_of_response,
    outcome_of_status,
)
from tenure._jobs.library_errors.provider_errors import classify, is_own_error
from tenure._jobs.library_errors.provider_names import is_model_request
from tenure._jobs.library_errors.rejections import rejection_in
from tenure._jobs.library_errors.retry_after import attribute, headers_of, status_of

current_logs: ContextVar[tuple[RequestLog, ...]] = ContextVar("tenure_request_logs", default=())
pass_to_thread_pools(current_logs)


class RequestLog:
    """Records the HTTP requests of the current context, and of the tasks that it starts, until it is closed."""

    __slots__ = ("billable", "is_open", "saw_request")

    def __init__(self) -> None:
        watch_requests(_record_request)
        self.billable: set[object] = set()  # the requests that are not known to have been rejected
        self.is_open = True
        self.saw_request = False
        # A block may end in another context than it started in, so closed logs are dropped here and not on exit.
        current_logs.set((*(log for log in current_logs.get() if log.is_open), self))

    def cost_nothing(self, error: BaseException) -> bool:
        """Return whether the block that raised ``error`` is known to have made no billable request."""
        return not self.billable and was_rejected(error, retries_known=self.saw_request)


def _record_request(sent: SentRequest) -> OnRequestEnd | None:
    """Count a request as billable in all open logs. Return a callback that undoes this if it is rejected."""
    if isinstance(sent, SentEmail):
        return None
    logs = [log for log in current_logs.get() if log.is_open]
    request = object()
    for log in logs:
        log.saw_request = True
        log.billable.add(request)

    def finish(result: object) -> None:
        if _is_rejection(sent, result):
            for log in logs:
                log.billable.discard(request)

    return finish if logs else None


def _is_rejection(sent: SentRequest, result: object) -> bool:
    """Return whether a request's response or exception shows that the request was not billed."""
    if isinstance(result, BaseException):
        return outcome_of(result, retries_known=True, trusts_503=True) == NOT_DONE or bool(rejection_in(result))
    # A model provider does not bill its own 500. Behind a gateway's 500, the model may have worked.
    if status_of(result) == 500 and is_model_request(sent.url.partition("?")[0]):
        return is_own_error(500, headers_of(result) or {})
    return outcome_of_response(result, trusts_503=True) == NOT_DONE


def cause_of(error: BaseException | str | None) -> str:
    """Return the code of `CostCause` for a call that ended with an error, or with a text such as "HTTP 500"."""
    if isinstance(error, str):
        if not error.startswith("HTTP "):
            return "error"
        status_digits = error.removeprefix("HTTP ")[:3]
        return f"http_{status_digits}"
    if not isinstance(error, Exception):  # no error, or an interruption such as a cancellation
        return "unsettled"
    status = status_of(error) or 0
    if status >= 400:
        return f"http_{status}"
    if any("Timeout" in kind.__name__ for kind in type(error).__mro__):
        return "timeout"
    return "connection" if outcome_of(error, retries_known=True, trusts_503=True) == IN_DOUBT else "error"


def was_rejected(error: BaseException, *, retries_known: bool = False) -> bool:
    """Return whether the call that raised ``error`` never reached the provider, or was rejected by it.

    ``retries_known`` means that all requests were observed, so an SDK cannot have hidden an earlier, billed try.
    """
    if isinstance(error, Suspension | errors.ApprovalRejected) or Mark.ENDED_A_WAIT.is_on(error):
        return True
    if retries_known:
        verdict = classify(error)
        is_providers_own_500 = verdict is not None and verdict.failed
        if is_providers_own_500:  # Providers do not bill these.
            return True
    outcome = outcome_of(error, retries_known=retries_known, trusts_503=True)
    if outcome is not None:
        return outcome != IN_DOUBT

    # The error's outcome is unknown so far. Tenure's own rejections come before the request is sent.
    if isinstance(error, errors.LimitReached | errors.OverBudget) or attribute(error, "not_now") is True:
        return True
    if rejection_in(error):
        return True
    status = status_of(error) or 0
    return 400 <= status < 600 and outcome_of_status(status) == NOT_DONE
