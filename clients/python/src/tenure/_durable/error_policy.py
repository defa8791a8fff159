"""Decides what an effect's error means: not done, failed permanently, or in doubt.

An effect can be tried again only with proof that it has not happened. Any other error leaves it in doubt, because a
timeout or a bug may follow a request that the receiver has already processed.

A `Failure` that is ``retryable`` and ``rejected`` means "not done", and one without flags is permanent. A call *has
written* if it has made a request or started a command that may have changed something.
"""

from __future__ import annotations

from typing import Protocol

from tenure._base import errors
from tenure._base.marks import Mark
from tenure._durable.calls import Call
from tenure._durable.library_errors.error_outcomes import outcome_of
from tenure._session.records.attempts import Failure
from tenure._session.records.older_formats import mark_interrupted
from tenure._stored_response import error_for, status_of

__all__ = ["ErrorPolicy", "ProofPolicy", "find_unconfirmed_write", "is_proof", "judge_declined", "repeatable_failure"]


class ErrorPolicy(Protocol):
    """Judges the function of one attempt. ``call`` is None for an idempotent function, which is no call of a run."""

    # If true, the caller gets the result of `error_in` as an exception. Otherwise it gets the function's value.
    raises_returned_errors: bool

    def prepare(self, call: Call) -> None:
        """Start to collect evidence, just before the function is called."""

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        """Return the error that a function has returned, or has ignored, instead of raising it."""

    def failure(
        self, error: BaseException, handled: BaseException | None, call: Call | None, *, may_repeat: bool
    ) -> Failure:
        """Decide how an error ends the attempt. With ``may_repeat``, a doubt does not block the next try.

        ``handled`` is the exception that the caller was already handling when the call started. It is ignored, because
        it is unrelated to this call.
        """


class ProofPolicy:
    """The policy of `tenure.effect`. With ``is_tool``, a function that has not written may report errors, or defer."""

    raises_returned_errors = True

    def __init__(self, *, is_tool: bool = False) -> None:
        self._is_tool = is_tool

    def prepare(self, call: Call) -> None:
        call.observe_requests()

    def error_in(self, value: object, call: Call | None) -> BaseException | None:
        """Return the failure behind a normal return: a rejected inner call, an error response or a failed request."""
        status = status_of(value)
        if call is not None and call.rejection is not None:
            return call.rejection
        # 307 and 308 ask for the same request at another address, so it has not been processed.
        if status >= 400 or status in (307, 308):
            return error_for(value)
        if call is None:
            return None
        # A tool that has only read may describe the failure to the model, as its ordinary result.
        may_report_error = self._is_tool and not call.has_written
        if call.requests.has_only_failures and not may_report_error:
            if why := call.requests.explain_doubt():
                return errors.Indefinite(f"{call.name} returned, but {why}")
            message = f"{call.name} returned although none of its HTTP requests succeeded, lookups and logins aside"
            remedy = "Return the response, or raise an error for its status"
            return errors.Indefinite(f"{message}, so it is in doubt. {remedy}")
        return find_unconfirmed_write(call)

    def failure(
        self, error: BaseException, handled: BaseException | None, call: Call | None, *, may_repeat: bool
    ) -> Failure:
        # This recognizes `NotNow`, which belongs to a higher layer and cannot be imported here.
        defers = self._is_tool and getattr(error, "not_now", None) is True
        defers &= call is None or not call.has_pending_work
        declined = judge_declined(error, call, defers=defers)
        if declined is not None:
            return declined
        is_not_done = is_proof(error, handled, call)
        if may_repeat:
            return repeatable_failure(error, is_not_done=is_not_done)
        if is_not_done:
            return Failure(errors.format_error(error), retryable=True, rejected=True)
        return Failure(errors.format_error(error), in_doubt=True)


def judge_declined(error: BaseException, call: Call | None, *, defers: bool = False) -> Failure | None:
    """Return the outcome of a function that was ended by an approval, or has itself declined the call, or else None."""
    # These are the exceptions with which a tool answers its framework, for example to make the model try again.
    answers = () if call is None else call.loop.answers
    refusals = (errors.AwaitingApproval, errors.ApprovalRejected, *answers)
    has_declined = all(isinstance(each, refusals) for each in errors.flatten_group(error))
    awaits_approval = call is not None and isinstance(call.rejection, errors.AwaitingApproval)
    has_written = call is not None and call.has_written
    has_stopped_itself = awaits_approval or defers or has_declined
    if has_stopped_itself and not has_written:
        # Nothing has happened, so the effect may be tried again.
        return Failure(errors.format_error(error), retryable=True, rejected=True)
    if call is not None and isinstance(error, answers) and not call.requests.has_unconfirmed_write:
        return Failure(errors.format_error(error))  # The function has acted, and this error is its result.
    return None


def repeatable_failure(error: BaseException, *, is_not_done: bool) -> Failure:
    """Return the outcome of a function that may be tried again even if it has acted."""
    text = errors.format_error(error)
    if not isinstance(error, Exception):  # a cancellation, KeyboardInterrupt or SystemExit
        text = mark_interrupted(text)
    return Failure(text, retryable=True, rejected=is_not_done)


def find_unconfirmed_write(call: Call | None) -> errors.Indefinite | None:
    """Return the error for a function that has returned without knowing the outcome of one of its requests."""
    if call is None or not call.requests.has_unconfirmed_write:
        return None
    if why := call.requests.explain_doubt():
        return errors.Indefinite(f"{call.name} returned, but {why}")
    message = f"{call.name} returned although one of its requests or emails has an unknown outcome"
    return errors.Indefinite(f"{message}, so it is in doubt. Make each write an effect of its own")


def is_proof(error: BaseException, handled: BaseException | None, call: Call | None) -> bool:
    """Return whether ``error`` proves that an effect did not happen. ``call`` has the effect's observed requests."""
    # NotDone is proof only for the innermost effect. An enclosing one may have acted before it.
    if isinstance(error, errors.NotDone) and not Mark.USED.is_on(error):
        Mark.USED.put_on(error)
        return True
    if call is not None and call.may_have_acted:
        return False
    retries_known = call is not None and call.requests.shows_tries
    return outcome_of(error, handled=handled, retries_known=retries_known, strict=True) == "not_done"
